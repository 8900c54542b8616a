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
use super::routes::AbortConnection;
use super::streams_task::StreamsTask;
use super::timeouts;
use super::write_timeout::WriteTimeout;
use crate::http::paths::{self, Port};
use crate::transport::connection_limit::{ConnectionSlot, Listener};
use crate::transport::dialer::ROUTE_CHECK;
use crate::transport::sockets::Accepted;

/// Serves a listener until `closed` resolves, then drains its connections.
pub(crate) async fn serve<F>(listener: Listener, router: Router, closed: impl Fn() -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let handle_connection = |socket, permit| serve_connection(socket, permit, router.clone(), closed());
    let mut connections = listener.serve(closed(), handle_connection).await;
    let _ = timeout(timeouts::FINAL_FLUSH, async { while connections.join_next().await.is_some() {} }).await;
}

/// Serves a connection on this task, and moves it to the streams task if it turns out to carry a stream.
async fn serve_connection(
    accepted: Accepted,
    _permit: ConnectionSlot,
    router: Router,
    closed: impl Future<Output = ()> + Send + 'static,
) {
    let (move_sender, mut move_receiver) = mpsc::channel(1);
    let mut connection = Box::pin(run_http(accepted, router, move_sender, closed));
    tokio::select! {
        biased;
        () = &mut connection => {}
        Some(streams) = move_receiver.recv() => streams.run(connection).await,
    }
}

async fn run_http(
    accepted: Accepted,
    router: Router,
    move_sender: mpsc::Sender<StreamsTask>,
    closed: impl Future<Output = ()>,
) {
    let mut closed = pin!(closed);
    let handshake = tokio::select! {
        biased;
        () = &mut closed => return,
        handshake = accepted.open() => handshake,
    };
    let Some(socket) = handshake else { return };
    let service =
        service_fn(move |request: Request<Incoming>| handle_request(router.clone(), request, move_sender.clone()));
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(timeouts::read())
        .title_case_headers(true)
        .max_buf_size(BUFFER_BYTES)
        .serve_connection(TokioIo::new(WriteTimeout::new(socket, timeouts::write())), service);
    tokio::pin!(connection);
    tokio::select! {
        result = connection.as_mut() => {
            if let Err(error) = result {
                tracing::debug!(%error, "peer connection closed with an error");
            }
            return;
        }
        () = closed => connection.as_mut().graceful_shutdown(),
    }
    let _ = timeout(timeouts::FINAL_FLUSH, connection).await;
}

/// Handles one request. An error closes the connection.
async fn handle_request(
    mut router: Router,
    request: Request<Incoming>,
    move_sender: mpsc::Sender<StreamsTask>,
) -> io::Result<Response<Body>> {
    if let Some(response) = paths::early_response(&request, Port::Peer) {
        return Ok(response);
    }
    if request.headers().contains_key(ROUTE_CHECK) {
        return Ok(Response::default());
    }
    let mut response = match router.call(request.map(Body::new)).await {
        Ok(response) => response,
        Err(never) => match never {},
    };
    if response.extensions().get::<AbortConnection>().is_some() {
        return Err(io::ErrorKind::ConnectionAborted.into());
    }
    if let Some(streams) = response.extensions_mut().remove() {
        // The connection may already have moved for an earlier stream.
        let _ = move_sender.try_send(streams);
    }
    Ok(response)
}
