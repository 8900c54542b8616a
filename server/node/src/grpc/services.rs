//! Dispatches gRPC requests on the client ports to the service that their path names.
//!
//! This is the hot path of every put and read. It uses one future per request and no router, because a router's layers,
//! each with its own allocations, would cost more than the work done here.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Request, Response, Version};
use bytes::Bytes;
use detcd_io::memory::MemoryBudget;
use detcd_proto::etcdserverpb::RangeStreamResponse;
use detcd_proto::etcdserverpb::kv_server::Kv;
use detcd_services::request::diversion::Diverter;
use detcd_services::request::header;
use detcd_services::request::shedder::Shedder;
use detcd_services::respond::chunked_reply::AcceptsChunks;
use detcd_services::respond::reply_budget::SharedPermit;
use http_body_util::BodyExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::codegen::BoxFuture;
use tonic::server::NamedService;
use tower_service::Service;

use super::request_reader::{Admission, MethodKind, Received};
use super::{chunked_body, compression, deadline, shortcut};
use crate::telemetry::metrics::rpc::Rpcs;

/// The longest watch response that is compressed. Watch responses are streamed and not charged as a whole.
const WATCH_COMPRESSED_BYTES_MAX: usize = 256 << 10;

type ResponseFuture = BoxFuture<Response<tonic::body::Body>, Infallible>;

type DynKv = dyn Kv<RangeStreamStream = ReceiverStream<Result<RangeStreamResponse, Status>>>;

/// The gRPC services of a member.
pub(crate) struct GrpcServices {
    services: Vec<RegisteredService>,
    /// The service that handles calls on the [fast path](shortcut).
    fast_path_kv: Option<Box<DynKv>>,
    rpcs: Arc<Rpcs>,
    admission: Admission,
    pub(super) diverter: Option<Arc<Diverter>>,
    pub(super) shedder: Option<Arc<Shedder>>,
}

struct RegisteredService {
    name: &'static str,
    call: Box<dyn Fn(Request<Body>) -> ResponseFuture + Send + Sync>,
}

/// Whether this is a valid gRPC request. A browser page cannot send one to another origin.
pub fn is_grpc<B>(request: &Request<B>) -> bool {
    request.version() == Version::HTTP_2 && request.method() == http::Method::POST && has_grpc_content_type(request)
}

/// Whether the content type is `application/grpc`, alone or followed by `+` or `;`, as grpc-go requires.
pub(crate) fn has_grpc_content_type<B>(request: &Request<B>) -> bool {
    let rest = request.headers().get(CONTENT_TYPE).and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    matches!(rest, Some([] | [b'+' | b';', ..]))
}

impl GrpcServices {
    /// Creates an empty set of services that accepts messages of up to `receive_max` bytes.
    pub(crate) fn new(rpcs: Arc<Rpcs>, receive_max: usize) -> Self {
        let admission = Admission::new(MemoryBudget::default(), receive_max, usize::MAX);
        Self { services: Vec::new(), fast_path_kv: None, rpcs, admission, diverter: None, shedder: None }
    }

    /// Applies a member's memory budget and its `--max-txn-ops`.
    pub(crate) fn with_limits(self, memory: MemoryBudget, txn_ops_max: usize) -> Self {
        Self { admission: Admission::new(memory, self.receive_max(), txn_ops_max), ..self }
    }

    pub(crate) fn with_policies(self, diverter: Arc<Diverter>, shedder: Arc<Shedder>) -> Self {
        Self { diverter: Some(diverter), shedder: Some(shedder), ..self }
    }

    /// The memory budget that requests are charged to.
    pub(crate) const fn memory(&self) -> &MemoryBudget {
        &self.admission.memory
    }

    /// Adds a service. Lookup is linear, so add the most frequently used services first.
    pub(crate) fn with_service<S>(mut self, service: S) -> Self
    where
        S: Service<Request<Body>, Response = Response<tonic::body::Body>, Error = Infallible, Future = ResponseFuture>
            + NamedService
            + Clone
            + Send
            + Sync
            + 'static,
    {
        let call = Box::new(move |request| service.clone().call(request));
        self.services.push(RegisteredService { name: S::NAME, call });
        self
    }

    /// Enables the fast path to the KV service.
    pub(crate) fn with_fast_path(self, kv: Box<DynKv>) -> Self {
        Self { fast_path_kv: Some(kv), ..self }
    }

    /// The largest accepted message, in bytes.
    pub(crate) const fn receive_max(&self) -> usize {
        self.admission.receive_max
    }

    /// Whether `path` belongs to one of the services.
    pub(crate) fn has_path(&self, path: &str) -> bool {
        self.find(path).is_some()
    }

    fn find(&self, path: &str) -> Option<&RegisteredService> {
        let (service, _) = path.strip_prefix('/')?.split_once('/')?;
        self.services.iter().find(|registered| registered.name == service)
    }

    /// Handles a request and records its metrics.
    pub(crate) async fn handle(&self, mut request: Request<Body>) -> Response<Body> {
        let call = self.rpcs.begin(&mut request);
        request.extensions_mut().insert(AcceptsChunks);
        let is_compressed = compression::take_encoding(&mut request);
        let kind = MethodKind::of(request.uri().path());
        // Borrowed and pinned, because a value moved from one future into another takes space in both.
        let timeout = header::find(request.headers(), deadline::HEADER).cloned();
        let response = deadline::with_deadline(timeout, pin!(self.call(&mut request, kind, is_compressed))).await;
        let response = attach_charge(chunked_body::with_encoded_body(response));
        let compressed_max = if kind == MethodKind::Watch { WATCH_COMPRESSED_BYTES_MAX } else { usize::MAX };
        let response = if is_compressed { compression::compress(response, compressed_max) } else { response };
        let response = translate_size_error(response, self.receive_max());
        match call {
            Some(call) => call.on_response(response),
            None => response,
        }
    }

    async fn call(&self, request: &mut Request<Body>, kind: MethodKind, is_compressed: bool) -> Response<Body> {
        let path = request.uri().path();
        let Some(service) = self.find(path) else {
            let path = path.trim_start_matches('/');
            let service = path.rsplit_once('/').map_or("", |(service, _)| service);
            return Status::unimplemented(format!("unknown service {service}")).into_http();
        };
        // Held until the response starts.
        let mut _charge = None;
        if kind.is_client_streaming() {
            *request.body_mut() =
                self.admission.receive_stream(std::mem::take(request.body_mut()), kind, is_compressed);
        } else {
            let Received { bytes, charge } = match self.admission.receive(request.body_mut(), kind, is_compressed).await
            {
                Ok(received) => received,
                Err(status) => return status.into_http(),
            };
            _charge = Some(charge);
            if let Some(kv) = &self.fast_path_kv {
                if let Some(call) = shortcut::take("/etcdserverpb.KV/Put", request, &bytes).map(|put| kv.put(put)) {
                    return shortcut::respond(call.await);
                }
                if let Some(call) = shortcut::take("/etcdserverpb.KV/Range", request, &bytes).map(|get| kv.range(get)) {
                    return shortcut::respond(call.await);
                }
            }
            *request.body_mut() = Body::from(bytes);
        }
        match (service.call)(std::mem::take(request)).await {
            Ok(response) => response.map(Body::new),
            Err(never) => match never {},
        }
    }
}

/// Ties a response's charge to its frames, which HTTP/2 may queue long after the body has ended.
fn attach_charge(mut response: Response<Body>) -> Response<Body> {
    struct ChargedFrame {
        data: Bytes,
        _permit: SharedPermit,
    }

    impl AsRef<[u8]> for ChargedFrame {
        fn as_ref(&self) -> &[u8] {
            &self.data
        }
    }

    let Some(permit) = response.extensions_mut().remove::<SharedPermit>() else { return response };
    let charged = move |data| Bytes::from_owner(ChargedFrame { data, _permit: Arc::clone(&permit) });
    response.map(|body| Body::new(body.map_frame(move |frame| frame.map_data(&charged))))
}

/// Rewrites tonic's error for an oversized message to grpc-go's code and message.
fn translate_size_error(mut response: Response<Body>, receive_max: usize) -> Response<Body> {
    let headers = response.headers_mut();
    if header::find(headers, "grpc-status").is_some_and(|code| code == "11")
        && let Some(size) = headers.get("grpc-message").and_then(|text| parse_reported_size(text.to_str().ok()?))
    {
        let text = format!("grpc: received message larger than max ({size} vs. {receive_max})");
        headers.insert("grpc-status", HeaderValue::from_static("8"));
        headers.insert("grpc-message", HeaderValue::from_str(&text).expect("the message is ASCII"));
    }
    response
}

/// Extracts the size from tonic's percent-encoded error message.
fn parse_reported_size(text: &str) -> Option<u64> {
    let text = text.replace("%20", " ");
    let rest = text.strip_prefix("Error, decoded message length too large: found ")?;
    rest.split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use detcd_io::memory::Consumer;

    use super::*;

    #[tokio::test]
    async fn response_stays_charged_until_its_last_frame_is_sent() {
        let memory = MemoryBudget::default();
        let mut response = Response::new(Body::from("reply"));
        response.extensions_mut().insert(SharedPermit::new(memory.try_charge(Consumer::Responses, 5).unwrap().into()));
        let frame = attach_charge(response).into_body().frame().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!((frame.as_ref(), memory.used(Consumer::Responses)), (&b"reply"[..], 5));
        drop(frame);
        assert_eq!(memory.used(Consumer::Responses), 0);
    }

    #[tokio::test]
    async fn unknown_service_returns_unimplemented() {
        let services = GrpcServices::new(Arc::new(Rpcs::new(false, Duration::MAX)), 1 << 20);
        for (path, text) in
            [("/a.B/C", "unknown%20service%20a.B"), ("/a", "unknown%20service%20"), ("/", "unknown%20service%20")]
        {
            let response = services.handle(Request::builder().uri(path).body(Body::empty()).unwrap()).await;
            assert_eq!(
                (&response.headers()["grpc-status"], &response.headers()["grpc-message"]),
                (&HeaderValue::from_static("12"), &HeaderValue::from_static(text)),
                "{path}"
            );
        }
    }
}
