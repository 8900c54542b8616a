//! OpenTelemetry tracing of requests: sampling, span construction and export to the collector.
//!
//! Invariant: no request waits for the collector. Spans that it does not accept are dropped, and the count is logged.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::http::HeaderMap;
use bytes::Bytes;
use detcd_io::clock::Instant;
use detcd_io::entropy::Entropy;
use detcd_proto::otlp;
use detcd_proto::otlp::trace_service_client::TraceServiceClient;
use detcd_server::config::features::Tracing;
use detcd_server::log::repeats::Repeats;
use detcd_server::timeline::{Phase, Timeline};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tonic::Code;
use tonic::transport::Channel;

/// Limits on the traced requests that are queued, and that are exported in one batch.
const WAITING_MAX: usize = 4_096;
const BATCH_MAX: usize = 256;
/// How long spans accumulate between exports.
const PAUSE: Duration = Duration::from_millis(200);
const PATIENCE: Duration = Duration::from_secs(10);

/// The trace that a sampled request belongs to.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Sampled {
    trace: [u8; 16],
    /// The ID of the client's span.
    parent: Option<[u8; 8]>,
}

/// A completed sampled request.
#[derive(Debug)]
pub(crate) struct Traced {
    pub(crate) sampled: Sampled,
    pub(crate) path: &'static str,
    pub(crate) code: Code,
    pub(crate) time: Range<Instant>,
    pub(crate) timeline: Timeline,
}

/// Samples requests and queues them for the exporter.
#[derive(Debug)]
pub(crate) struct Tracer {
    per_million: u64,
    dice: Mutex<Entropy>,
    waiting: mpsc::Sender<Traced>,
    dropped: AtomicU64,
}

impl Tracer {
    /// Returns a tracer, and the future that exports its spans until `closed` is set.
    pub(crate) fn new(
        asked: &Tracing,
        collector: Channel,
        dice: Entropy,
        closed: watch::Receiver<bool>,
    ) -> (Arc<Self>, impl Future<Output = ()> + use<>) {
        let (waiting, queue) = mpsc::channel(WAITING_MAX);
        let tracer = Arc::new(Self {
            per_million: asked.per_million,
            dice: Mutex::new(dice),
            waiting,
            dropped: AtomicU64::new(0),
        });
        let mut attributes = vec![text("service.name", &asked.service)];
        attributes.extend((!asked.instance.is_empty()).then(|| text("service.instance.id", &asked.instance)));
        let exporter = Exporter {
            tracer: Arc::clone(&tracer),
            collector: TraceServiceClient::new(collector),
            resource: otlp::Resource { attributes },
        };
        (tracer, exporter.run(queue, closed))
    }

    /// As in etcd, a client that sends a trace context makes the sampling decision for its own requests.
    pub(crate) fn sample(&self, headers: &HeaderMap) -> Option<Sampled> {
        if let Some((sampled, is_wanted)) = headers.get("traceparent").and_then(|value| parent(value.to_str().ok()?)) {
            return is_wanted.then_some(sampled);
        }
        let mut dice = self.dice();
        (dice.draw(1, 1_000_000) <= self.per_million).then(|| Sampled { trace: dice.bytes(), parent: None })
    }

    pub(crate) fn record(&self, request: Traced) {
        if self.waiting.try_send(request).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn dice(&self) -> MutexGuard<'_, Entropy> {
        self.dice.lock().expect("a panic ends the process")
    }

    /// Builds a span for the request, with a child span for each phase.
    fn spans(&self, Traced { sampled, path, code, time, timeline }: Traced) -> Vec<otlp::Span> {
        let began =
            SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(time.start.elapsed());
        let nanos = |at: Instant| u64::try_from((began + (at - time.start)).as_nanos()).unwrap_or(u64::MAX);
        let span = |name: &str, time: &Range<Instant>, parent: &[u8]| otlp::Span {
            trace_id: Bytes::copy_from_slice(&sampled.trace),
            span_id: Bytes::copy_from_slice(&self.dice().bytes::<8>()),
            parent_span_id: Bytes::copy_from_slice(parent),
            name: name.to_owned(),
            kind: otlp::span::Kind::Internal.into(),
            start_time_unix_nano: nanos(time.start),
            end_time_unix_nano: nanos(time.end),
            ..otlp::Span::default()
        };
        let name = path.trim_start_matches('/');
        let (service, method) = name.split_once('/').expect("a path has a service and a method");
        let mut whole = span(name, &time, sampled.parent.as_ref().map_or(&[], |parent| parent));
        whole.set_kind(otlp::span::Kind::Server);
        let status = otlp::Value { string_value: None, int_value: Some(code as i64) };
        let status = otlp::Attribute { key: "rpc.grpc.status_code".to_owned(), value: Some(status) };
        whole.attributes =
            vec![text("rpc.system", "grpc"), text("rpc.service", service), text("rpc.method", method), status];
        whole.attributes.extend(timeline.client().map(|client| text("client.address", &client.ip().to_string())));
        // The other codes are client errors.
        if matches!(
            code,
            Code::Unknown
                | Code::DeadlineExceeded
                | Code::Unimplemented
                | Code::Internal
                | Code::Unavailable
                | Code::DataLoss
        ) {
            whole.status = Some(otlp::Status { message: format!("{code:?}"), code: otlp::status::Code::Error.into() });
        }
        let phases = timeline.phases(time.end).into_iter().filter(|(phase, _)| *phase != Phase::Other);
        let mut spans: Vec<_> = phases.map(|(phase, time)| span(phase.name(), &time, &whole.span_id)).collect();
        spans.push(whole);
        spans
    }
}

struct Exporter {
    tracer: Arc<Tracer>,
    collector: TraceServiceClient<Channel>,
    resource: otlp::Resource,
}

impl Exporter {
    async fn run(mut self, mut queue: mpsc::Receiver<Traced>, mut closed: watch::Receiver<bool>) {
        let (mut is_last, mut told, mut failure) = (false, Repeats::new(1), None);
        while !is_last {
            is_last = timeout(PAUSE, closed.wait_for(|closed| *closed)).await.is_ok();
            for _ in 0..queue.len().div_ceil(BATCH_MAX) {
                let mut batch = Vec::new();
                let count = queue.recv_many(&mut batch, BATCH_MAX).await;
                if let Err(error) = self.export(batch).await {
                    self.tracer.dropped.fetch_add(count as u64, Ordering::Relaxed);
                    failure = Some(error);
                    break;
                }
            }
            if self.tracer.dropped.load(Ordering::Relaxed) > 0 && told.may_tell(()) {
                let requests = self.tracer.dropped.swap(0, Ordering::Relaxed);
                let cause = failure.take().unwrap_or_else(|| "it is too slow".to_owned());
                let hint =
                    "see that it takes OTLP by gRPC at --distributed-tracing-address, or lower the sampling rate";
                tracing::warn!(requests, cause, hint, "the collector did not take all spans");
            }
        }
    }

    async fn export(&mut self, batch: Vec<Traced>) -> Result<(), String> {
        let spans = batch.into_iter().flat_map(|request| self.tracer.spans(request)).collect();
        let spans = otlp::ResourceSpans {
            resource: Some(self.resource.clone()),
            scope_spans: vec![otlp::ScopeSpans { spans }],
        };
        let answer =
            timeout(PATIENCE, self.collector.export(otlp::ExportRequest { resource_spans: vec![spans] })).await;
        let answer = answer.map_err(|_| "it does not answer")?.map_err(|status| status.message().to_owned())?;
        let rejected = answer.into_inner().partial_success.filter(|part| part.rejected_spans > 0);
        rejected.map_or(Ok(()), |part| Err(part.error_message))
    }
}

fn text(key: &str, value: &str) -> otlp::Attribute {
    otlp::Attribute {
        key: key.to_owned(),
        value: Some(otlp::Value { string_value: Some(value.to_owned()), int_value: None }),
    }
}

/// Parses a W3C Trace Context `traceparent` header into the trace and its sampled flag.
fn parent(header: &str) -> Option<(Sampled, bool)> {
    let mut parts = header.split('-');
    let mut next = |digits| u128::from_str_radix(parts.next().filter(|part| part.len() == digits)?, 16).ok();
    let (version, trace, span, flags) = (next(2)?, next(32)?, u64::try_from(next(16)?).ok()?, next(2)?);
    let sampled = Sampled { trace: trace.to_be_bytes(), parent: Some(span.to_be_bytes()) };
    (version != 0xff && trace != 0 && span != 0).then_some((sampled, flags & 1 == 1))
}
