//! Serves peer connections over HTTP/1 only. Slow headers and stalled readers time out, and the number of connections
//! is limited.

use std::io;
use std::pin::pin;

use axum::Router;
use axum::body::Body;
use axum::http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tower_service::Service as _;

use super::client::BUFFER_BYTES;
use super::routes::Cut;
use super::streams_task::StreamsTask;
use super::times;
use super::write_timeout::WriteTimeout;
use crate::http::paths::{self, Port};
use crate::transport::connection_limit::{Listener, Place};
use crate::transport::sockets::Accepted;

/// Serves a listener until `closed` resolves, then drains its connections.
pub(crate) async fn serve<F>(listener: Listener, router: Router, closed: impl Fn() -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let one = |socket, place| one((socket, place), router.clone(), closed());
    let mut connections = listener.serve(closed(), one).await;
    let _ = timeout(times::LAST_FLUSH, async { while connections.join_next().await.is_some() {} }).await;
}

/// Serves a connection on this task, and moves it to the streams task if it turns out to carry a stream.
async fn one((accepted, _place): (Accepted, Place), router: Router, closed: impl Future<Output = ()> + Send + 'static) {
    let (moves, mut moved) = mpsc::channel(1);
    let mut talking = Box::pin(talk(accepted, (router, moves), closed));
    tokio::select! {
        biased;
        () = &mut talking => {}
        Some(streams) = moved.recv() => streams.run(talking).await,
    }
}

async fn talk(
    accepted: Accepted,
    (router, moves): (Router, mpsc::Sender<StreamsTask>),
    closed: impl Future<Output = ()>,
) {
    let mut closed = pin!(closed);
    let opened = tokio::select! {
        biased;
        () = &mut closed => return,
        opened = accepted.open() => opened,
    };
    let Some(socket) = opened else { return };
    let service = service_fn(move |request: Request<Incoming>| answer(router.clone(), request, moves.clone()));
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(times::read())
        .title_case_headers(true)
        .max_buf_size(BUFFER_BYTES)
        .serve_connection(TokioIo::new(WriteTimeout::new(socket, times::write())), service);
    tokio::pin!(connection);
    tokio::select! {
        ended = connection.as_mut() => {
            if let Err(error) = ended {
                tracing::debug!(%error, "a member's connection ended");
            }
            return;
        }
        () = closed => connection.as_mut().graceful_shutdown(),
    }
    let _ = timeout(times::LAST_FLUSH, connection).await;
}

/// Handles one request. An error closes the connection.
async fn answer(
    mut router: Router,
    request: Request<Incoming>,
    moves: mpsc::Sender<StreamsTask>,
) -> io::Result<Response<Body>> {
    if let Some(answer) = paths::answer(&request, Port::Peer) {
        return Ok(answer);
    }
    let mut response = match router.call(request.map(Body::new)).await {
        Ok(response) => response,
        Err(never) => match never {},
    };
    if response.extensions().get::<Cut>().is_some() {
        return Err(io::ErrorKind::ConnectionAborted.into());
    }
    if let Some(streams) = response.extensions_mut().remove() {
        // The connection may already have moved for an earlier stream.
        let _ = moves.try_send(streams);
    }
    Ok(response)
}
