//! Receives each gRPC message in full and charges it to the memory budget before a service decodes it.
//!
//! A message that is still arriving is charged in full, with low priority and under a timeout, so stalled clients
//! cannot block complete requests. Malformed or oversized messages are passed on for tonic to reject.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use axum::body::{Body, HttpBody as _};
use bytes::{Bytes, BytesMut};
use detcd_common::status;
use detcd_core::reply::Rejected;
use detcd_io::memory::{Charge, Consumer, MemoryBudget, Priority};
use detcd_services::request::refusal;
use detcd_services::respond::encoded::PREFIX_BYTES;
use futures_util::FutureExt as _;
use http_body::Frame;
use http_body_util::BodyExt as _;
use tonic::Status;

use super::compression;
use super::memory_queue::{Demand, MemoryQueues};
use super::txn_shape::TxnShape;
use crate::transport::upload::{REQUEST_BYTES, UploadTimer};

/// The memory of one operation of a transaction, in all its decoded forms.
const OPERATION_BYTES: usize = 768;
/// A transaction with at most this many operations is validated by its service, which runs the checks in etcd's order.
const CHEAP_OPERATIONS_MAX: usize = 1024;
/// The longest message that may use the share reserved for probes.
const PROBE_BYTES_MAX: usize = 256;
/// A longer stream message stays charged until its service reads the next one, which a client can delay.
const STREAM_MESSAGE_BYTES: usize = 4 << 10;
/// The most that gzip can expand a message.
const GZIP_RATIO_MAX: usize = 1032;

/// The limits that apply to all requests.
#[derive(Clone, Debug)]
pub struct Admission {
    pub memory: MemoryBudget,
    queues: Arc<MemoryQueues>,
    /// The largest accepted message, in bytes.
    pub receive_max: usize,
    pub txn_ops_max: usize,
}

/// Classifies methods by the memory cost of their requests.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum MethodKind {
    Txn,
    /// Other methods of the KV service, whose fields are slices of the message.
    Kv,
    Watch,
    KeepAlive,
    Probe,
    /// Waits for a lock or an election, for any length of time.
    Waiting,
    Other,
}

impl MethodKind {
    pub(super) fn of(path: &str) -> Self {
        match path {
            "/etcdserverpb.KV/Txn" => Self::Txn,
            _ if path.starts_with("/etcdserverpb.KV/") => Self::Kv,
            "/etcdserverpb.Watch/Watch" => Self::Watch,
            "/etcdserverpb.Lease/LeaseKeepAlive" => Self::KeepAlive,
            "/etcdserverpb.Maintenance/Status" | "/etcdserverpb.Maintenance/Alarm" => Self::Probe,
            _ if path.starts_with("/grpc.health.v1.Health/") => Self::Probe,
            "/v3lockpb.Lock/Lock" | "/v3electionpb.Election/Campaign" => Self::Waiting,
            _ => Self::Other,
        }
    }

    /// Whether the client sends a stream of messages.
    pub(super) const fn is_client_streaming(self) -> bool {
        matches!(self, Self::Watch | Self::KeepAlive)
    }

    const fn consumer(self, length: usize) -> Consumer {
        match self {
            Self::KeepAlive | Self::Probe if length <= PROBE_BYTES_MAX => Consumer::Probes,
            Self::Waiting => Consumer::Watchers,
            _ => Consumer::Requests,
        }
    }

    /// The memory of a request whose message has `length` bytes.
    pub(super) const fn cost(self, length: usize) -> usize {
        let factor = match self {
            // The message, and the Raft entry built from it.
            Self::Txn | Self::Kv => 2,
            // A list of empty strings takes twelve times its encoding.
            _ => 16,
        };
        REQUEST_BYTES.saturating_add(length.saturating_mul(factor))
    }
}

/// A message with its prefix, and its memory charge.
pub(super) struct Received {
    pub(super) bytes: Bytes,
    pub(super) charge: Charge,
}

/// Reads the messages of one request.
struct RequestReader<'a> {
    admission: &'a Admission,
    kind: MethodKind,
    body: &'a mut Body,
    /// Bytes received after the last message.
    unread: Bytes,
}

impl<'a> RequestReader<'a> {
    const fn new(admission: &'a Admission, kind: MethodKind, body: &'a mut Body) -> Self {
        Self { admission, kind, body, unread: Bytes::new() }
    }

    /// Returns the next message, or empty bytes at the end. Unless the method is client-streaming, anything after the
    /// first message is dropped.
    async fn next(&mut self) -> Result<Received, Status> {
        let mut has_ended = false;
        while self.unread.is_empty() && !has_ended {
            // A stream may be idle between messages for any length of time.
            let frame = if self.kind.is_client_streaming() {
                Some(self.body.frame().await)
            } else {
                self.body.frame().now_or_never()
            };
            match frame {
                Some(Some(frame)) => self.unread = data(frame)?,
                Some(None) => has_ended = true,
                None => break,
            }
        }
        let length = self.admission.expected_length(&self.unread);
        let is_complete = length <= self.unread.len() && (self.kind.is_client_streaming() || self.body.is_end_stream());
        let (bytes, charge) = match is_complete || has_ended {
            true => (self.unread.split_to(length.min(self.unread.len())), None),
            false => Box::pin(self.gather()).await?,
        };
        let small_max =
            if self.kind.is_client_streaming() { STREAM_MESSAGE_BYTES } else { STREAM_WINDOW_BYTES as usize };
        let priority = if bytes.len() <= small_max { Priority::High } else { Priority::Low };
        let charge = self.admission.charge_message(self.kind, charge, &bytes, priority).await?;
        Ok(Received { bytes, charge })
    }

    /// Collects a message that spans several frames.
    async fn gather(&mut self) -> Result<(Bytes, Option<Charge>), Status> {
        let mut message = BytesMut::new();
        let mut charge = None;
        let mut timer = None;
        loop {
            while let missing @ 1.. =
                self.admission.expected_length(&message).saturating_sub(message.len()).min(self.unread.len())
            {
                message.extend_from_slice(&self.unread.split_to(missing));
            }
            let is_complete = message.len() == self.admission.expected_length(&message);
            if is_complete && (self.kind.is_client_streaming() || self.admission.is_oversized(&message)) {
                break;
            }
            let frame = match self.body.frame().now_or_never() {
                Some(frame) => frame,
                None => {
                    charge = Some(self.admission.charge_message(self.kind, charge, &message, Priority::Low).await?);
                    message.reserve(self.admission.expected_length(&message) - message.len());
                    let timer = timer.get_or_insert_with(UploadTimer::start);
                    let body = &mut *self.body;
                    poll_fn(|context| match Pin::new(&mut *body).poll_frame(context) {
                        Poll::Pending => timer.poll(message.len(), context).map(Err),
                        Poll::Ready(frame) => Poll::Ready(Ok(frame)),
                    })
                    .await?
                }
            };
            let Some(frame) = frame else { break };
            self.unread = data(frame)?;
        }
        Ok((message.freeze(), charge))
    }
}

impl Admission {
    #[must_use]
    pub fn new(memory: MemoryBudget, receive_max: usize, txn_ops_max: usize) -> Self {
        Self { memory, queues: Arc::default(), receive_max, txn_ops_max }
    }

    /// Returns a request's uncompressed body, and the charge to hold until its response starts. The caller rejects
    /// malformed and oversized messages.
    ///
    /// # Errors
    /// The request stalls, or exceeds a limit.
    pub async fn admit(&self, mut request: http::Request<Body>) -> Result<(Body, Option<Charge>), Status> {
        let kind = MethodKind::of(request.uri().path());
        let is_compressed = compression::take_encoding(&mut request);
        let mut body = request.into_body();
        if kind.is_client_streaming() {
            return Ok((self.receive_stream(body, kind, is_compressed), None));
        }
        let Received { bytes, charge } = self.receive(&mut body, kind, is_compressed).await?;
        Ok((bytes.into(), Some(charge)))
    }

    /// Receives, decompresses and admits the single message of a request.
    pub(super) async fn receive(
        &self,
        body: &mut Body,
        kind: MethodKind,
        is_compressed: bool,
    ) -> Result<Received, Status> {
        let mut received = RequestReader::new(self, kind, body).next().await?;
        if is_compressed {
            let decompressed =
                Box::pin(compression::decompress(Body::from(received.bytes), self.receive_max).collect()).await;
            received.bytes = decompressed.map_err(|error| Status::from_error(error.into()))?.to_bytes();
            received.charge.shrink_to(kind.cost(received.bytes.len()));
        }
        if kind == MethodKind::Txn {
            self.admit_txn(&mut received).await?;
        }
        Ok(received)
    }

    /// Admits and decompresses the messages of a client-streaming request.
    pub(super) fn receive_stream(&self, body: Body, kind: MethodKind, is_compressed: bool) -> Body {
        let body = self.stream(kind, body);
        if is_compressed { compression::decompress(body, self.receive_max) } else { body }
    }

    fn is_oversized(&self, partial: &[u8]) -> bool {
        declared_length(partial).is_some_and(|length| self.receive_max < length)
    }

    /// The length, including the prefix, of the message that starts with `partial`. For an oversized message, only the
    /// prefix is needed.
    fn expected_length(&self, partial: &[u8]) -> usize {
        PREFIX_BYTES + declared_length(partial).filter(|_| !self.is_oversized(partial)).unwrap_or(0)
    }

    /// Grows `charge` to the cost of the message that starts with `partial`.
    async fn charge_message(
        &self,
        kind: MethodKind,
        charge: Option<Charge>,
        partial: &[u8],
        priority: Priority,
    ) -> Result<Charge, Status> {
        let Self { memory, receive_max, .. } = self;
        let length = self.expected_length(partial);
        let consumer = kind.consumer(length);
        // Until its prefix is complete, a message may have been misclassified as a probe.
        let charge = charge.filter(|charge| kind.cost(PREFIX_BYTES) < charge.bytes());
        let mut charge = charge.unwrap_or_else(|| memory.open(consumer));
        let is_compressed = partial.first_chunk::<PREFIX_BYTES>().is_some_and(|prefix| prefix[0] != 0);
        let length = if is_compressed { length.saturating_mul(GZIP_RATIO_MAX).min(*receive_max) } else { length };
        // The largest request must be admissible alongside some small ones.
        let cost = kind.cost(length).min(memory.limit(consumer) / 4 * 3);
        let additional = cost.saturating_sub(charge.bytes());
        if !charge.try_grow(additional, priority) {
            // Until its length is known, a message may be of any size.
            let is_length_known = declared_length(partial).is_some();
            let window = STREAM_WINDOW_BYTES as usize;
            let may_arrive = if is_length_known && !kind.is_client_streaming() {
                window.min(self.expected_length(partial))
            } else {
                window
            };
            let demand =
                Demand { consumer, priority, additional_bytes: additional, held_bytes: REQUEST_BYTES + may_arrive };
            Box::pin(self.wait_for_memory(&mut charge, demand)).await?;
        }
        Ok(charge)
    }

    async fn wait_for_memory(&self, charge: &mut Charge, demand: Demand) -> Result<(), Status> {
        if self.queues.grow(charge, demand).await {
            Ok(())
        } else {
            Err(refusal::over_budget(&self.memory, demand.consumer))
        }
    }

    /// Checks `--max-txn-ops` on an uncompressed transaction, and charges its decoded form.
    async fn admit_txn(&self, txn: &mut Received) -> Result<(), Status> {
        let shape = TxnShape::of(txn.bytes.get(PREFIX_BYTES..).unwrap_or_default());
        let is_cheap = shape.total <= CHEAP_OPERATIONS_MAX;
        if !is_cheap && self.txn_ops_max < shape.longest_path {
            return Err(status::status(status::rejected(Rejected::TooManyOps)));
        }
        let additional = shape.total * OPERATION_BYTES;
        let priority = if is_cheap { Priority::High } else { Priority::Low };
        if txn.charge.limit(priority) < txn.charge.bytes() + additional {
            self.memory.count_refusal(Consumer::Requests);
            return Err(Status::resource_exhausted(format!(
                "etcdserver: a transaction of {} operations exceeds the member's --memory-budget; split it",
                shape.total
            )));
        }
        if !txn.charge.try_grow(additional, priority) {
            // It does not queue, so every release wakes it. Counting a whole window keeps such requests few.
            let held_bytes = STREAM_WINDOW_BYTES as usize;
            let demand = Demand { consumer: Consumer::Requests, priority, additional_bytes: additional, held_bytes };
            Box::pin(self.wait_for_memory(&mut txn.charge, demand)).await?;
        }
        Ok(())
    }

    /// Wraps a request stream so that its messages are charged one at a time.
    fn stream(&self, kind: MethodKind, body: Body) -> Body {
        let state = (self.clone(), body, Bytes::new(), None::<Charge>);
        Body::from_stream(futures_util::stream::try_unfold(
            state,
            move |(admission, mut body, unread, charge)| async move {
                drop(charge);
                let mut reader = RequestReader { admission: &admission, kind, body: &mut body, unread };
                let Received { bytes, charge } = reader.next().await?;
                let unread = reader.unread;
                let charge = (STREAM_MESSAGE_BYTES < bytes.len()).then_some(charge);
                Ok::<_, Status>((!bytes.is_empty()).then_some((bytes, (admission, body, unread, charge))))
            },
        ))
    }
}

fn data(frame: Result<Frame<Bytes>, axum::Error>) -> Result<Bytes, Status> {
    Ok(frame.map_err(|error| Status::from_error(error.into()))?.into_data().unwrap_or_default())
}

fn declared_length(partial: &[u8]) -> Option<usize> {
    let [_, length @ ..] = *partial.first_chunk::<PREFIX_BYTES>()?;
    Some(u32::from_be_bytes(length) as usize)
}

/// The flow-control window of a stream: request bytes that were sent but not yet read.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 128 << 10;

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use detcd_io::memory::Shares;
    use futures_util::{StreamExt as _, stream};
    use tonic::Code;

    use super::*;

    const MIB: usize = 1 << 20;

    fn admission() -> Admission {
        let memory = MemoryBudget::new(Shares::default().with(Consumer::Requests, 8 * MIB));
        Admission::new(memory, 2 * MIB, 128)
    }

    fn message(length: usize) -> Vec<u8> {
        [&[0][..], &(length as u32).to_be_bytes(), &vec![7; length]].concat()
    }

    fn frames(bytes: &[u8], size: usize) -> impl futures_util::Stream<Item = Result<Bytes, Infallible>> + use<> {
        stream::iter(bytes.chunks(size).map(|frame| Ok(Bytes::copy_from_slice(frame))).collect::<Vec<_>>())
    }

    async fn read(admission: &Admission, mut body: Body) -> Result<Bytes, Code> {
        let received = RequestReader::new(admission, MethodKind::Kv, &mut body).next().await;
        received.map(|received| received.bytes).map_err(|status| status.code())
    }

    #[tokio::test]
    async fn messages_are_reassembled_from_any_frame_size() {
        let (admission, sent) = (admission(), [message(3), message(0), message(700), vec![0, 0]].concat());
        for size in [1, 4, 9, 10_000] {
            let body = || Body::from_stream(frames(&sent, size));
            assert_eq!(read(&admission, body()).await.unwrap(), message(3));
            assert_eq!(admission.stream(MethodKind::Watch, body()).collect().await.unwrap().to_bytes(), sent);
        }
        assert_eq!(admission.memory.used(Consumer::Requests), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_requests_time_out_and_leave_space_for_complete_ones() {
        let admission = admission();
        let stalled = || read(&admission, Body::from_stream(frames(&message(MIB)[..99], 99).chain(stream::pending())));
        let complete = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert!(6 * MIB < admission.memory.used(Consumer::Requests));
            read(&admission, message(100_000).into()).await.map(|bytes| bytes.len())
        };
        let (mut stalled, complete) =
            tokio::join!(futures_util::future::join_all([(); 5].map(|()| stalled())), complete);
        assert_eq!(complete, Ok(100_005));
        assert_eq!(stalled.split_off(3), vec![Err(Code::Unknown); 2], "over the memory budget");
        assert_eq!(stalled, vec![Err(Code::DeadlineExceeded); 3]);
        assert_eq!(admission.memory.used(Consumer::Requests), 0);
    }
}
