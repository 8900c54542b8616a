//! Background loads that run alongside a benchmark: compaction, defragmentation, snapshots, stuck watchers and others.
//!
//! Each starts on request. A finite one runs once and reports its duration, because repeating it would put more load on
//! a faster server. Large ranges are the exception: they repeat at a fixed interval.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use detcd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use detcd_proto::etcdserverpb::request_op::Request;
use detcd_proto::etcdserverpb::{
    AuthenticateRequest, CompactionRequest, DefragmentRequest, RangeRequest, RequestOp, SnapshotRequest,
    SnapshotResponse, TxnRequest,
};
use prost::encoding::{DecodeContext, decode_key, skip_field};
use prost::{DecodeError, Message};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::background::{BackgroundWork, Ready};
use super::client::{Caller, Response};
use super::framing::Refusal;
use super::requests::{KEY_PREFIX, KEY_PREFIX_END, WrongReply};
use super::run::LoadError;
use super::stream::StreamItem;
use super::tenants::flood;
use super::users::{AUTHENTICATE, USER};
use super::watchers::{WATCH, create_request, next_response};

pub(crate) const COMPACT: &str = "/etcdserverpb.KV/Compact";
pub(crate) const TXN: &str = "/etcdserverpb.KV/Txn";
pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";
const DEFRAGMENT: &str = "/etcdserverpb.Maintenance/Defragment";
const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
/// Protobuf field number of `RangeResponse.kvs`.
const KVS_FIELD: u32 = 2;
/// gRPC status code.
const UNIMPLEMENTED: u32 = 12;
/// Timeout for a login attempt with a wrong password.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between large ranges.
const RANGE_INTERVAL: Duration = Duration::from_secs(1);

/// A load that runs alongside the measured requests.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum BackgroundLoad {
    /// A physical compaction at `revision`. Completes when the superseded revisions have been removed.
    Compaction {
        revision: i64,
    },
    Defragmentation,
    /// A snapshot download.
    Snapshot,
    /// Watchers of all keys that never read, each on its own connection.
    StuckWatchers {
        watchers: usize,
    },
    /// A watcher of all keys that starts at a past revision.
    LateWatcher {
        /// The start revision.
        from: i64,
        /// The watcher stops once it has caught up to this revision.
        upto: i64,
    },
    /// One large range request per second.
    LargeRange {
        /// Keys per request.
        keys: i64,
    },
    /// One range request over all keys.
    WholeRange {
        /// Minimum response size: the total size of the values.
        bytes_min: u64,
        /// Whether the range is sorted by mod revision and wrapped in a transaction.
        is_sorted_in_txn: bool,
    },
    /// A [tenant](super::tenants) that writes as fast as it can.
    NoisyTenant {
        clients: usize,
    },
    /// Failed logins as the user created by [`super::users`].
    WrongPasswords {
        per_second: u32,
    },
}

impl BackgroundLoad {
    /// Whether the load completes without being stopped.
    pub fn is_finite(self) -> bool {
        !matches!(
            self,
            Self::StuckWatchers { .. }
                | Self::LargeRange { .. }
                | Self::WrongPasswords { .. }
                | Self::NoisyTenant { .. }
        )
    }
}

/// Runs a background load on a dedicated thread.
#[derive(Debug)]
pub struct BackgroundRunner {
    thread: BackgroundWork,
    start_signal: Arc<Notify>,
    durations: Arc<Durations>,
}

type Durations = Mutex<Vec<Duration>>;

impl BackgroundRunner {
    /// Prepares the load. Except for stuck watchers, it then waits for `begin`.
    pub async fn start(server: SocketAddr, load: BackgroundLoad) -> Result<Self, LoadError> {
        let (start_signal, durations) = (Arc::new(Notify::new()), Arc::new(Durations::default()));
        let (thread_signal, thread_durations) = (Arc::clone(&start_signal), Arc::clone(&durations));
        let thread =
            BackgroundWork::start(move |ready| run_load(server, load, ready, thread_signal, thread_durations)).await?;
        Ok(Self { thread, start_signal, durations })
    }

    /// Starts the prepared load.
    pub fn begin(&self) {
        self.start_signal.notify_one();
    }

    /// Whether the load has completed or failed.
    pub fn is_finished(&self) -> bool {
        self.thread.is_finished() || !self.durations.lock().expect("lock is not poisoned").is_empty()
    }

    /// Stops the load and returns the duration of each completed operation.
    pub fn stop(self) -> Result<Vec<Duration>, LoadError> {
        self.thread.stop()?;
        let mut durations = self.durations.lock().expect("lock is not poisoned");
        Ok(std::mem::take(&mut durations))
    }
}

async fn run_load(
    server: SocketAddr,
    load: BackgroundLoad,
    ready: Ready,
    start_signal: Arc<Notify>,
    durations: Arc<Durations>,
) -> Result<(), LoadError> {
    if let BackgroundLoad::StuckWatchers { watchers } = load {
        let mut stuck_calls = Vec::with_capacity(watchers);
        for _ in 0..watchers {
            let mut caller = Caller::connect_narrow(server).await?;
            let mut call = caller.open(WATCH).await?;
            call.send(&create_request(KEY_PREFIX.into(), KEY_PREFIX_END.into(), 0))?;
            if !next_response(&mut call).await?.created {
                return Err(LoadError::Aborted("failed to create a watcher".to_owned()));
            }
            stuck_calls.push(call);
        }
        ready.notify();
        return std::future::pending().await;
    }
    let mut caller = Caller::connect(server).await?;
    ready.notify();
    start_signal.notified().await;
    if let BackgroundLoad::WrongPasswords { per_second } = load {
        return send_wrong_passwords(&caller, per_second).await;
    }
    if let BackgroundLoad::NoisyTenant { clients } = load {
        return flood(&caller, clients).await;
    }
    let mut ticker = interval(RANGE_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        if let BackgroundLoad::LargeRange { .. } = load {
            ticker.tick().await;
        }
        let started = Instant::now();
        run_once(&mut caller, load).await?;
        durations.lock().expect("lock is not poisoned").push(started.elapsed());
        if load.is_finite() {
            return std::future::pending().await;
        }
    }
}

async fn run_once(caller: &mut Caller, load: BackgroundLoad) -> Result<(), LoadError> {
    match load {
        BackgroundLoad::Compaction { revision } => {
            into_message(caller.unary(COMPACT, &CompactionRequest { revision, physical: true }).await?).map(drop)
        }
        BackgroundLoad::Defragmentation => {
            into_message(caller.unary(DEFRAGMENT, &DefragmentRequest {}).await?).map(drop)
        }
        BackgroundLoad::Snapshot => download_snapshot(caller).await,
        BackgroundLoad::LateWatcher { from, upto } => {
            let mut call = caller.open(WATCH).await?;
            call.send(&create_request(KEY_PREFIX.into(), KEY_PREFIX_END.into(), from))?;
            loop {
                let events = next_response(&mut call).await?.events;
                let last = events.last().and_then(|event| event.kv.as_ref()).map_or(0, |pair| pair.mod_revision);
                if upto <= last {
                    return Ok(());
                }
            }
        }
        BackgroundLoad::WholeRange { bytes_min, is_sorted_in_txn } => {
            read_all(caller, bytes_min, is_sorted_in_txn).await
        }
        BackgroundLoad::LargeRange { keys } => {
            let (key, range_end) = (KEY_PREFIX.into(), KEY_PREFIX_END.into());
            let request = RangeRequest { key, range_end, limit: keys, ..RangeRequest::default() };
            let message = into_message(caller.unary(RANGE, &request).await?)?;
            let found = count_kvs(message).map_err(WrongReply::from)?;
            if found as i64 == keys { Ok(()) } else { Err(WrongReply::NotFound { found, value_bytes: 0 }.into()) }
        }
        BackgroundLoad::StuckWatchers { .. }
        | BackgroundLoad::WrongPasswords { .. }
        | BackgroundLoad::NoisyTenant { .. } => {
            unreachable!("these loads are not single requests")
        }
    }
}

async fn read_all(caller: &mut Caller, bytes_min: u64, is_sorted_in_txn: bool) -> Result<(), LoadError> {
    let mut range =
        RangeRequest { key: KEY_PREFIX.into(), range_end: KEY_PREFIX_END.into(), ..RangeRequest::default() };
    let mut call = caller.open(if is_sorted_in_txn { TXN } else { RANGE }).await?;
    if is_sorted_in_txn {
        range.set_sort_target(SortTarget::Mod);
        range.set_sort_order(SortOrder::Descend);
        let success = vec![RequestOp { request: Some(Request::RequestRange(range)) }];
        call.send(&TxnRequest { success, ..TxnRequest::default() })?;
    } else {
        call.send(&range)?;
    }
    call.close()?;
    match call.drain().await? {
        (_, Some(refusal)) => Err(refusal_to_error(refusal)),
        (bytes, None) if bytes < bytes_min => Err(LoadError::Aborted(format!("range truncated at {bytes} bytes"))),
        (_, None) => Ok(()),
    }
}

/// Sends wrong passwords at a fixed rate, without waiting for the responses.
async fn send_wrong_passwords(caller: &Caller, per_second: u32) -> Result<(), LoadError> {
    let mut ticker = interval(Duration::from_secs(1) / per_second);
    let mut attempts = JoinSet::new();
    for number in 0_u64.. {
        ticker.tick().await;
        let mut caller = caller.clone();
        let request = AuthenticateRequest { name: USER.to_owned(), password: format!("guess {number}") };
        attempts.spawn(async move { timeout(LOGIN_TIMEOUT, caller.unary(AUTHENTICATE, &request)).await });
        while let Some(joined) = attempts.try_join_next() {
            // Ignore attempts that timed out.
            let Ok(response) = joined? else { continue };
            if let Response::Message(_) = response? {
                return Err(LoadError::Aborted("a wrong password was accepted".to_owned()));
            }
        }
    }
    Ok(())
}

/// Counts the key-value pairs in a range response without decoding them. Decoding would take more time on the shared
/// CPUs than the server needs to produce the response.
fn count_kvs(mut message: Bytes) -> Result<usize, DecodeError> {
    let mut count = 0;
    while !message.is_empty() {
        let (field, wire) = decode_key(&mut message)?;
        skip_field(wire, field, &mut message, DecodeContext::default())?;
        count += usize::from(field == KVS_FIELD);
    }
    Ok(count)
}

pub(crate) async fn download_snapshot(caller: &mut Caller) -> Result<(), LoadError> {
    let mut call = caller.open(SNAPSHOT).await?;
    call.send(&SnapshotRequest {})?;
    call.close()?;
    let (mut bytes, mut remaining) = (0, 0);
    loop {
        match call.next().await? {
            StreamItem::Message(message) => {
                let chunk = SnapshotResponse::decode(message).map_err(WrongReply::from)?;
                bytes += chunk.blob.len() as u64;
                remaining = chunk.remaining_bytes;
            }
            StreamItem::Ended(Some(refusal)) => return Err(refusal_to_error(refusal)),
            StreamItem::Ended(None) if 0 < bytes && remaining == 0 => return Ok(()),
            StreamItem::Ended(None) => {
                return Err(LoadError::Aborted(format!("snapshot truncated at {bytes} bytes, {remaining} remaining")));
            }
        }
    }
}

pub(crate) fn into_message(response: Response) -> Result<Bytes, LoadError> {
    match response {
        Response::Message(message) => Ok(message),
        Response::Refused(refusal) => Err(refusal_to_error(refusal)),
    }
}

pub(crate) fn refusal_to_error(refusal: Refusal) -> LoadError {
    match refusal.code {
        UNIMPLEMENTED => LoadError::Unimplemented(refusal),
        _ => LoadError::Refused { count: 1, refusal },
    }
}

#[cfg(test)]
mod tests {
    use detcd_proto::etcdserverpb::{RangeResponse, ResponseHeader};
    use detcd_proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn count_kvs_ignores_other_fields() {
        let header = Some(ResponseHeader { revision: 7, ..ResponseHeader::default() });
        let response = RangeResponse { header, kvs: vec![KeyValue::default(); 3], more: true, count: 9 };
        let message = Bytes::from(response.encode_to_vec());
        assert_eq!(count_kvs(message.clone()), Ok(3));
        assert!(count_kvs(message.slice(..message.len() - 1)).is_err());
    }
}
