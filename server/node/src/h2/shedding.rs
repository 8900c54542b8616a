//! Rejects the requests that are shed on their headers. They skip the memory budget and the gRPC metrics.
//!
//! In h2 and hyper, a rejection costs two fifths of a put. So most are answered here, before h2 reads their frames.
//!
//! Gain: in `make overload-drill`, a member at twice its CPU's capacity serves about three times as many requests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Request, Response};
use detcd_common::status;
use detcd_io::handle::ProposeError;
use detcd_services::request::shedder::{Head, Method, RenewedTtl, Shedder};
use detcd_services::request::timeout;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::metadata::GRPC_CONTENT_TYPE;

use super::header_table::HeaderTable;
use crate::h2::frames::{DATA, END_HEADERS, END_STREAM, FrameHead, HEADERS, RST_STREAM, WINDOW_UPDATE, frame};
use crate::h2::write_buffer::BufferedSocket;

#[cfg(test)]
mod tests;

const KEEP_ALIVE_PATH: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const WATCH_PATH: &str = "/etcdserverpb.Watch/Watch";
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// A trailers-only response that does not touch the dynamic table. It starts with status 200 and the content type.
const REJECTION: &[u8] =
    b"\x88\x0f\x10\x10application/grpc\0\x0bgrpc-status\x012\0\x0cgrpc-message\x1detcdserver: too many requests";
const NO_ERROR: [u8; 4] = [0; 4];
/// Shed streams on which more data may arrive.
const STREAMS_MAX: usize = 1_024;

/// Rejected requests that wait for their body. Each holds up to 16 KiB of headers outside the memory budget.
static DRAINS: Semaphore = Semaphore::const_new(STREAMS_MAX);

/// One connection's policy and output.
pub(crate) trait Host: Send {
    /// A cheap check that precedes [`Self::sheds`].
    fn may_shed(&self) -> bool;
    fn sheds(&self, method: Method, timeout: Option<Duration>) -> bool;
    /// Also gets the number of requests and data bytes that were dropped.
    fn send(&self, frames: &[u8], requests: u32, bytes: u32);
}

#[derive(Clone)]
pub(crate) struct ClientConnection {
    pub(crate) shedder: Arc<Shedder>,
    pub(crate) address: SocketAddr,
    pub(crate) socket: BufferedSocket,
    renewed_ttl: RenewedTtl,
}

impl ClientConnection {
    pub(crate) fn new(shedder: Arc<Shedder>, address: SocketAddr, socket: BufferedSocket) -> Self {
        Self { shedder, address, socket, renewed_ttl: RenewedTtl::default() }
    }

    /// Decides on a request that h2 has read. If it is served, it learns how long it has waited.
    pub(crate) fn sheds_request(&self, request: &mut Request<Incoming>) -> bool {
        if request.uri().path() == KEEP_ALIVE_PATH {
            request.extensions_mut().insert(self.renewed_ttl.clone());
        }
        if request.uri().path() == WATCH_PATH {
            request.extensions_mut().insert(self.socket.input_backlog());
        }
        let Some(method) = self.may_shed().then(|| Method::of(request.uri().path().as_bytes())).flatten() else {
            return false;
        };
        self.socket.unread().map(|unread| request.extensions_mut().insert(unread));
        self.sheds(method, timeout::of(request.headers()))
    }
}

impl Host for ClientConnection {
    fn may_shed(&self) -> bool {
        self.shedder.has_waiting_writes() || self.socket.unread().is_some()
    }

    fn sheds(&self, method: Method, timeout: Option<Duration>) -> bool {
        self.shedder.sheds(self.address, &self.renewed_ttl, Head { method, timeout, unread: self.socket.unread() })
    }

    fn send(&self, frames: &[u8], requests: u32, bytes: u32) {
        self.socket.discount(requests.into(), bytes.into());
        self.socket.insert_frames(frames);
    }
}

/// A header block is malformed or spans frames, while h2's table differs from the client's.
pub(super) struct Untranslatable;

pub(crate) struct FrameShedder {
    host: Box<dyn Host>,
    /// `None` after a block that could not be followed.
    table: Option<HeaderTable>,
    /// Whether each shed stream has its response. That waits for the first data, which usually ends the stream.
    streams: BTreeMap<u32, bool>,
    last_passed: u32,
    last_shed: u32,
    dropped_requests: u32,
    dropped_data_bytes: u32,
    output: Vec<u8>,
}

impl FrameShedder {
    pub(crate) fn new(host: impl Host + 'static) -> Self {
        let (streams, last_passed, last_shed, dropped_requests, dropped_data_bytes, output) = Default::default();
        let table = Some(HeaderTable::default());
        Self {
            host: Box::new(host),
            table,
            streams,
            last_passed,
            last_shed,
            dropped_requests,
            dropped_data_bytes,
            output,
        }
    }

    /// Returns what h2 gets in place of the frame, if that differs.
    pub(super) fn on_headers(&mut self, frame: FrameHead, bytes: &[u8]) -> Result<Option<Vec<u8>>, Untranslatable> {
        let is_new = self.last_passed.max(self.last_shed) < frame.stream && frame.flags & END_STREAM == 0;
        let may_shed = is_new && self.host.may_shed() && self.make_space();
        let mut translated = None;
        if let Some(table) = &mut self.table {
            let needs_translation = table.needs_translation();
            match table.read(bytes, may_shed).filter(|_| frame.flags & END_HEADERS != 0) {
                None if needs_translation => return Err(Untranslatable),
                None => self.table = None,
                Some(head) => {
                    let method = head.method.filter(|_| may_shed && !head.must_pass);
                    if method.is_some_and(|method| self.host.sheds(method, head.timeout())) {
                        table.withhold(&head);
                        (self.last_shed, self.dropped_requests) = (frame.stream, self.dropped_requests + 1);
                        self.streams.insert(frame.stream, false);
                        return Ok(Some(Vec::new()));
                    }
                    translated = head.translated;
                }
            }
        }
        self.last_passed = self.last_passed.max(frame.stream);
        Ok(translated)
    }

    /// A client does not say when it stops sending on a stream that was reset. h2 handles any later frame.
    fn make_space(&mut self) -> bool {
        self.streams.len() < STREAMS_MAX
            || self.streams.first_entry().is_some_and(|oldest| *oldest.get() && oldest.remove())
    }

    /// Whether to withhold a frame other than HEADERS.
    pub(super) fn drops(&mut self, head: FrameHead) -> bool {
        let FrameHead { length, kind, flags, stream } = head;
        let state = self.streams.get_mut(&stream);
        // h2 ignores a frame of a stream that it takes for closed, but not of one that it takes for idle.
        if state.is_none() && !(self.last_passed + 1..=self.last_shed).contains(&stream) {
            return false;
        }
        let has_ended = kind == RST_STREAM || kind == DATA && flags & END_STREAM != 0;
        if kind == DATA {
            self.dropped_data_bytes = self.dropped_data_bytes.saturating_add(length as u32);
            if state.is_some_and(|is_answered| !std::mem::replace(is_answered, true)) {
                self.output.extend(frame(HEADERS, END_HEADERS | END_STREAM, stream, REJECTION));
                if !has_ended {
                    // Stops the upload (RFC 9113, section 8.1).
                    self.output.extend(frame(RST_STREAM, 0, stream, &NO_ERROR));
                }
            }
        }
        if has_ended {
            self.streams.remove(&stream);
        }
        true
    }

    /// Sends the responses to one read, and returns its share of the connection's flow-control window.
    pub(super) fn flush(&mut self) {
        let (requests, bytes) =
            (std::mem::take(&mut self.dropped_requests), std::mem::take(&mut self.dropped_data_bytes));
        if 0 < bytes {
            self.output.extend(frame(WINDOW_UPDATE, 0, 0, &bytes.to_be_bytes()));
        }
        if 0 < requests || !self.output.is_empty() {
            self.host.send(&std::mem::take(&mut self.output), requests, bytes);
        }
    }
}

/// Rejects a request that h2 has read. The body is discarded first: h2 would otherwise reset the stream, and
/// again for each late frame.
pub(crate) async fn reject(mut body: impl hyper::body::Body + Unpin) -> Response<Body> {
    if let Ok(_permit) = DRAINS.try_acquire() {
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, async { while let Some(Ok(_)) = body.frame().await {} }).await;
    }
    let (code, message) = status::propose_error(ProposeError::TooManyRequests);
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    headers.insert(Status::GRPC_STATUS, (code as i32).into());
    headers.insert(Status::GRPC_MESSAGE, HeaderValue::from_static(message));
    response
}
