//! gRPC on the ports of clients: from a request to the service that its path names, and back.
//!
//! Every put and every read takes this way. So it is one future for each request, and no router: the layers of one, each with allocations of its own, would cost more than what is done here.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Request, Response, Version};
use detcd_proto::etcdserverpb::RangeStreamResponse;
use detcd_proto::etcdserverpb::kv_server::Kv;
use detcd_server::header;
use detcd_server::respond::chunked_reply::AcceptsChunks;
use detcd_server::respond::reply_budget::SharedPermit;
use http_body_util::BodyExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::codegen::BoxFuture;
use tonic::server::NamedService;
use tower_service::Service;

use super::{chunked_body, compression, deadline, shortcut};
use crate::metrics::rpc::Rpcs;

type Called = BoxFuture<Response<tonic::body::Body>, Infallible>;

type AnyKv = dyn Kv<RangeStreamStream = ReceiverStream<Result<RangeStreamResponse, Status>>>;

/// The services of a member.
pub(crate) struct GrpcServices {
    services: Vec<Named>,
    /// Who takes [usual puts](shortcut).
    puts: Option<Box<AnyKv>>,
    rpcs: Arc<Rpcs>,
    /// Bytes of a message that they take.
    receive_max: usize,
}

struct Named {
    name: &'static str,
    call: Box<dyn Fn(Request<Body>) -> Called + Send + Sync>,
}

/// Whether this is a valid gRPC request. A browser page cannot send one to another origin.
pub(crate) fn is_grpc<B>(request: &Request<B>) -> bool {
    request.version() == Version::HTTP_2 && request.method() == http::Method::POST && has_type_of_grpc(request)
}

/// Whether the content type is `application/grpc`, alone or followed by `+` or `;`, as grpc-go requires.
pub(crate) fn has_type_of_grpc<B>(request: &Request<B>) -> bool {
    let rest = request.headers().get(CONTENT_TYPE).and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    matches!(rest, Some([] | [b'+' | b';', ..]))
}

impl GrpcServices {
    /// No services yet. Messages have up to `receive_max` bytes.
    pub(crate) const fn new(rpcs: Arc<Rpcs>, receive_max: usize) -> Self {
        Self { services: Vec::new(), puts: None, rpcs, receive_max }
    }

    /// The same with one more. The ones that are asked most come first.
    pub(crate) fn with<S>(mut self, service: S) -> Self
    where
        S: Service<Request<Body>, Response = Response<tonic::body::Body>, Error = Infallible, Future = Called>
            + NamedService
            + Clone
            + Send
            + Sync
            + 'static,
    {
        let call = Box::new(move |request| service.clone().call(request));
        self.services.push(Named { name: S::NAME, call });
        self
    }

    /// The same with a shortcut to the KV service among them.
    pub(crate) fn with_shortcut(self, kv: Box<AnyKv>) -> Self {
        Self { puts: Some(kv), ..self }
    }

    /// Bytes of a message that they take.
    pub(crate) const fn receive_max(&self) -> usize {
        self.receive_max
    }

    /// Whether this is a path of one of them.
    pub(crate) fn has(&self, path: &str) -> bool {
        self.find(path).is_some()
    }

    fn find(&self, path: &str) -> Option<&Named> {
        let (service, _) = path.strip_prefix('/')?.split_once('/')?;
        self.services.iter().find(|named| named.name == service)
    }

    /// Answers a request, and counts it.
    pub(crate) async fn answer(&self, mut request: Request<Body>) -> Response<Body> {
        let call = self.rpcs.begin(&mut request);
        request.extensions_mut().insert(AcceptsChunks);
        let is_packed = compression::unpack(&mut request, self.receive_max);
        // Borrowed and pinned: what is moved from one future into the next takes its room in both.
        let patience = header::find(request.headers(), deadline::HEADER).cloned();
        let answered = deadline::within(patience, pin!(self.call(&mut request))).await;
        let response = keep_room(chunked_body::in_pieces(answered));
        let response = if is_packed { compression::pack(response) } else { response };
        let response = etcds_size_error(response, self.receive_max);
        match call {
            Some(call) => call.answered(response),
            None => response,
        }
    }

    async fn call(&self, request: &mut Request<Body>) -> Response<Body> {
        if let Some(kv) = &self.puts
            && let Some(putting) = shortcut::take_put(request, self.receive_max).await.map(|put| kv.put(put))
        {
            return shortcut::respond(putting.await);
        }
        let path = request.uri().path();
        let Some(service) = self.find(path) else {
            let path = path.trim_start_matches('/');
            let service = path.rsplit_once('/').map_or("", |(service, _)| service);
            return Status::unimplemented(format!("unknown service {service}")).into_http();
        };
        match (service.call)(std::mem::take(request)).await {
            Ok(response) => response.map(Body::new),
            Err(never) => match never {},
        }
    }
}

/// Ties the room that a response holds to its body: it is free again when the client has taken the last byte, or is gone.
fn keep_room(mut response: Response<Body>) -> Response<Body> {
    let Some(kept) = response.extensions_mut().remove::<SharedPermit>() else { return response };
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            // Dropped with the body.
            let _ = &kept;
            frame
        }))
    })
}

/// Says what gRPC's Go server says of a message above the limit; tonic has words and a code of its own.
fn etcds_size_error(mut response: Response<Body>, receive_max: usize) -> Response<Body> {
    let headers = response.headers_mut();
    if header::find(headers, "grpc-status").is_some_and(|code| code == "11")
        && let Some(found) = headers.get("grpc-message").and_then(|text| size_found(text.to_str().ok()?))
    {
        let text = format!("grpc: received message larger than max ({found} vs. {receive_max})");
        headers.insert("grpc-status", HeaderValue::from_static("8"));
        headers.insert("grpc-message", HeaderValue::from_str(&text).expect("digits and plain words"));
    }
    response
}

/// The size in tonic's text, which comes percent-encoded.
fn size_found(text: &str) -> Option<u64> {
    let text = text.replace("%20", " ");
    let rest = text.strip_prefix("Error, decoded message length too large: found ")?;
    rest.split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use detcd_server::respond::reply_budget::ReplyBudget;

    use super::*;

    #[tokio::test]
    async fn room_is_held_until_the_body_is_taken() {
        let mut held = ReplyBudget::new(1 << 20, Duration::ZERO).enter();
        held.grow_to(1 << 19).await.expect("an empty room");
        let kept = held.keep().expect("it is not small");
        let seen = Arc::downgrade(&kept);
        let mut response = Response::new(Body::from("reply"));
        response.extensions_mut().insert(kept);
        let response = keep_room(response);
        assert_eq!(seen.strong_count(), 1);
        let bytes = response.into_body().collect().await.expect("a body in memory").to_bytes();
        assert_eq!((bytes.as_ref(), seen.strong_count()), (&b"reply"[..], 0));
        assert!(ReplyBudget::new(1 << 20, Duration::ZERO).enter().keep().is_none(), "small replies hold nothing");
    }

    #[tokio::test]
    async fn a_path_without_a_service_is_told_so() {
        let services = GrpcServices::new(Arc::new(Rpcs::new(false, Duration::MAX)), 1 << 20);
        for (path, text) in
            [("/a.B/C", "unknown%20service%20a.B"), ("/a", "unknown%20service%20"), ("/", "unknown%20service%20")]
        {
            let response = services.answer(Request::builder().uri(path).body(Body::empty()).unwrap()).await;
            assert_eq!(
                (&response.headers()["grpc-status"], &response.headers()["grpc-message"]),
                (&HeaderValue::from_static("12"), &HeaderValue::from_static(text)),
                "{path}"
            );
        }
    }
}
