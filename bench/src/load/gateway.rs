//! Generates JSON puts over HTTP/1.1, as sent by scripts and clients without gRPC.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::header::HOST;
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::time::Instant;

use super::access::Access;
use super::client::CallError;
use super::requests::{Shape, key};
use super::run::{LoadError, WindowEdge};
use super::window::{Window, WindowReport};

/// A put response contains only a header.
const RESPONSE_BYTES_MAX: usize = 4096;

/// Runs closed-loop clients. Each has its own connection and cycles through its share of the keys.
pub async fn put(
    server: SocketAddr,
    (clients, shape): (usize, Shape),
    times: (Duration, Duration),
    on_edge: impl FnMut(WindowEdge),
) -> Result<WindowReport, LoadError> {
    let window = Window::default();
    let client = |first: u64| {
        let keys = (first..).step_by(clients).map(move |number| number % shape.keys);
        let task = put_keys(server, keys, shape.value_bytes, window.clone());
        async { Ok(task.await?) }
    };
    let tasks = (0..clients as u64).map(client).collect();
    window.measure(tasks, times, on_edge).await
}

async fn put_keys(
    server: SocketAddr,
    mut keys: impl Iterator<Item = u64>,
    value_bytes: usize,
    window: Window,
) -> Result<(), CallError> {
    let socket = TokioIo::new(Access::default().connect(server).await?);
    let (mut sender, connection) = http1::handshake(socket).await.map_err(io::Error::other)?;
    tokio::spawn(connection);
    let value = BASE64_STANDARD.encode(vec![b'v'; value_bytes]);
    while let Some(number) = keys.next().filter(|_| !window.is_closed()) {
        let body = format!(r#"{{"key":"{}","value":"{value}"}}"#, BASE64_STANDARD.encode(key(number)));
        let request =
            Request::post("/v3/kv/put").header(HOST, "localhost").body(body).expect("URI and header are valid");
        let sent_at = Instant::now();
        sender.ready().await.map_err(io::Error::other)?;
        let response = sender.send_request(request).await.map_err(io::Error::other)?;
        if response.status() != StatusCode::OK {
            return Err(CallError::HttpStatus(response.status()));
        }
        Limited::new(response.into_body(), RESPONSE_BYTES_MAX)
            .collect()
            .await
            .map_err(|error| io::Error::other(error.to_string()))?;
        window.on_response(sent_at);
    }
    Ok(())
}
