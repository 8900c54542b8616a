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
use super::client::{Answer, Caller};
use super::framing::Refusal;
use super::requests::{KEY_PREFIX, KEY_PREFIX_END, WrongReply};
use super::run::LoadError;
use super::stream::Next;
use super::tenants::flood;
use super::users::{AUTHENTICATE, USER};
use super::watchers::{WATCH, create, next};

const COMPACT: &str = "/etcdserverpb.KV/Compact";
const TXN: &str = "/etcdserverpb.KV/Txn";
const RANGE: &str = "/etcdserverpb.KV/Range";
const DEFRAGMENT: &str = "/etcdserverpb.Maintenance/Defragment";
const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
/// Protobuf field number of `RangeResponse.kvs`.
const PAIRS_FIELD: u32 = 2;
/// gRPC status code.
const UNIMPLEMENTED: u32 = 12;
/// Timeout for a login attempt with a wrong password.
const GUESS_PATIENCE: Duration = Duration::from_secs(5);
/// Interval between large ranges.
const RANGE_INTERVAL: Duration = Duration::from_secs(1);

/// A load that runs alongside the measured requests.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Disturbance {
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
        bytes_least: u64,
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

impl Disturbance {
    /// Whether the load completes without being stopped.
    pub fn ends(self) -> bool {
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
pub struct Disturber {
    thread: BackgroundWork,
    go: Arc<Notify>,
    took: Arc<Took>,
}

type Took = Mutex<Vec<Duration>>;

impl Disturber {
    /// Prepares the load. Except for stuck watchers, it then waits for `begin`.
    pub async fn start(server: SocketAddr, disturbance: Disturbance) -> Result<Self, LoadError> {
        let (go, took) = (Arc::new(Notify::new()), Arc::new(Took::default()));
        let (going, taking) = (Arc::clone(&go), Arc::clone(&took));
        let thread = BackgroundWork::start(move |ready| disturb(server, disturbance, ready, going, taking)).await?;
        Ok(Self { thread, go, took })
    }

    /// Starts the prepared load.
    pub fn begin(&self) {
        self.go.notify_one();
    }

    /// Whether the load has completed or failed.
    pub fn is_over(&self) -> bool {
        self.thread.has_ended() || !self.took.lock().expect("adding does not panic").is_empty()
    }

    /// Stops the load and returns the duration of each completed operation.
    pub fn stop(self) -> Result<Vec<Duration>, LoadError> {
        self.thread.stop()?;
        let mut took = self.took.lock().expect("adding does not panic");
        Ok(std::mem::take(&mut took))
    }
}

async fn disturb(
    server: SocketAddr,
    disturbance: Disturbance,
    ready: Ready,
    go: Arc<Notify>,
    took: Arc<Took>,
) -> Result<(), LoadError> {
    if let Disturbance::StuckWatchers { watchers } = disturbance {
        let mut stuck = Vec::with_capacity(watchers);
        for _ in 0..watchers {
            let mut caller = Caller::connect_narrow(server).await?;
            let mut call = caller.open(WATCH).await?;
            call.send(&create(KEY_PREFIX.into(), KEY_PREFIX_END.into(), 0))?;
            if !next(&mut call).await?.created {
                return Err(LoadError::Ended("a watcher was not created".to_owned()));
            }
            stuck.push(call);
        }
        ready.tell();
        return std::future::pending().await;
    }
    let mut caller = Caller::connect(server).await?;
    ready.tell();
    go.notified().await;
    if let Disturbance::WrongPasswords { per_second } = disturbance {
        return guess(&caller, per_second).await;
    }
    if let Disturbance::NoisyTenant { clients } = disturbance {
        return flood(&caller, clients).await;
    }
    let mut due = interval(RANGE_INTERVAL);
    due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        if let Disturbance::LargeRange { .. } = disturbance {
            due.tick().await;
        }
        let began = Instant::now();
        once(&mut caller, disturbance).await?;
        took.lock().expect("adding does not panic").push(began.elapsed());
        if disturbance.ends() {
            return std::future::pending().await;
        }
    }
}

async fn once(caller: &mut Caller, disturbance: Disturbance) -> Result<(), LoadError> {
    match disturbance {
        Disturbance::Compaction { revision } => {
            expect(caller.ask(COMPACT, &CompactionRequest { revision, physical: true }).await?).map(drop)
        }
        Disturbance::Defragmentation => expect(caller.ask(DEFRAGMENT, &DefragmentRequest {}).await?).map(drop),
        Disturbance::Snapshot => download(caller).await,
        Disturbance::LateWatcher { from, upto } => {
            let mut call = caller.open(WATCH).await?;
            call.send(&create(KEY_PREFIX.into(), KEY_PREFIX_END.into(), from))?;
            loop {
                let events = next(&mut call).await?.events;
                let last = events.last().and_then(|event| event.kv.as_ref()).map_or(0, |pair| pair.mod_revision);
                if upto <= last {
                    return Ok(());
                }
            }
        }
        Disturbance::WholeRange { bytes_least, is_sorted_in_txn } => {
            read_all(caller, bytes_least, is_sorted_in_txn).await
        }
        Disturbance::LargeRange { keys } => {
            let (key, range_end) = (KEY_PREFIX.into(), KEY_PREFIX_END.into());
            let request = RangeRequest { key, range_end, limit: keys, ..RangeRequest::default() };
            let message = expect(caller.ask(RANGE, &request).await?)?;
            let found = count_pairs(message).map_err(WrongReply::from)?;
            if found as i64 == keys { Ok(()) } else { Err(WrongReply::NotFound { found, value_bytes: 0 }.into()) }
        }
        Disturbance::StuckWatchers { .. } | Disturbance::WrongPasswords { .. } | Disturbance::NoisyTenant { .. } => {
            unreachable!("they are no single requests")
        }
    }
}

async fn read_all(caller: &mut Caller, bytes_least: u64, is_sorted_in_txn: bool) -> Result<(), LoadError> {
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
    match call.pass_over().await? {
        (_, Some(refusal)) => Err(refused(refusal)),
        (bytes, None) if bytes < bytes_least => Err(LoadError::Ended(format!("a range after {bytes} bytes"))),
        (_, None) => Ok(()),
    }
}

/// Sends wrong passwords at a fixed rate, without waiting for the responses.
async fn guess(caller: &Caller, per_second: u32) -> Result<(), LoadError> {
    let mut due = interval(Duration::from_secs(1) / per_second);
    let mut guesses = JoinSet::new();
    for number in 0_u64.. {
        due.tick().await;
        let mut caller = caller.clone();
        let request = AuthenticateRequest { name: USER.to_owned(), password: format!("guess {number}") };
        guesses.spawn(async move { timeout(GUESS_PATIENCE, caller.ask(AUTHENTICATE, &request)).await });
        while let Some(answered) = guesses.try_join_next() {
            // Ignore attempts that timed out.
            let Ok(answer) = answered? else { continue };
            if let Answer::Message(_) = answer? {
                return Err(LoadError::Ended("a wrong password was taken".to_owned()));
            }
        }
    }
    Ok(())
}

/// Counts the key-value pairs in a range response without decoding them. Decoding would take more time on the shared
/// CPUs than the server needs to produce the response.
fn count_pairs(mut message: Bytes) -> Result<usize, DecodeError> {
    let mut pairs = 0;
    while !message.is_empty() {
        let (field, wire) = decode_key(&mut message)?;
        skip_field(wire, field, &mut message, DecodeContext::default())?;
        pairs += usize::from(field == PAIRS_FIELD);
    }
    Ok(pairs)
}

async fn download(caller: &mut Caller) -> Result<(), LoadError> {
    let mut call = caller.open(SNAPSHOT).await?;
    call.send(&SnapshotRequest {})?;
    call.close()?;
    let (mut bytes, mut remaining) = (0, 0);
    loop {
        match call.next().await? {
            Next::Message(message) => {
                let piece = SnapshotResponse::decode(message).map_err(WrongReply::from)?;
                bytes += piece.blob.len() as u64;
                remaining = piece.remaining_bytes;
            }
            Next::Ended(Some(refusal)) => return Err(refused(refusal)),
            Next::Ended(None) if 0 < bytes && remaining == 0 => return Ok(()),
            Next::Ended(None) => {
                return Err(LoadError::Ended(format!("a snapshot after {bytes} bytes, {remaining} before its end")));
            }
        }
    }
}

fn expect(answer: Answer) -> Result<Bytes, LoadError> {
    match answer {
        Answer::Message(message) => Ok(message),
        Answer::Refused(refusal) => Err(refused(refusal)),
    }
}

fn refused(refusal: Refusal) -> LoadError {
    match refusal.code {
        UNIMPLEMENTED => LoadError::NotServed(refusal),
        _ => LoadError::Refused { count: 1, refusal },
    }
}

#[cfg(test)]
mod tests {
    use detcd_proto::etcdserverpb::{RangeResponse, ResponseHeader};
    use detcd_proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn pairs_are_counted_and_nothing_else() {
        let header = Some(ResponseHeader { revision: 7, ..ResponseHeader::default() });
        let response = RangeResponse { header, kvs: vec![KeyValue::default(); 3], more: true, count: 9 };
        let message = Bytes::from(response.encode_to_vec());
        assert_eq!(count_pairs(message.clone()), Ok(3));
        assert!(count_pairs(message.slice(..message.len() - 1)).is_err());
    }
}
