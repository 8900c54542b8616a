//! Refuses writes that would take the process to its memory limit. [`detcd_core::memory::pressure`] has the rules.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use detcd_core::apply::permit::Action;
use detcd_core::command::{Command, DeleteRangeRequest};
use detcd_core::ids::LeaseId;
use detcd_core::memory::pressure::{Keyspace, Refusal, Usage};
use detcd_core::mvcc::KeyRange;
use detcd_core::mvcc::{ReadPoint, Scan, View as _};
use detcd_io::memory::process;
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use tokio::sync::oneshot;
use tonic::Status;

use crate::auth::Authorizer;
use crate::context::ServerContext;
use crate::read_index::read_barrier;
use crate::request::caller::Caller;
use crate::request::memory_limit::status;
use crate::task;

/// How many keys of a range show its typical key length.
const SAMPLE_KEYS: usize = 16;
/// Deleted keys may precede them.
const SAMPLE_VISITS_MAX: usize = 1024;

/// How often a delete checks whether the others are done.
const RETRY_DELAY: Duration = Duration::from_millis(25);
/// A write waits for at most this many such delays.
const ATTEMPTS_MAX: usize = 200;

/// The cost of the range deletes that the measured memory may not show yet. Like that, it belongs to the process.
static IN_FLIGHT: AtomicUsize = AtomicUsize::new(0);

/// A write's part of [`IN_FLIGHT`].
struct Reserved {
    cost: usize,
}

impl Drop for Reserved {
    fn drop(&mut self) {
        IN_FLIGHT.fetch_sub(self.cost, Ordering::Relaxed);
    }
}

/// A write that may be proposed.
pub(crate) struct Admitted(Option<oneshot::Sender<()>>);

impl Admitted {
    pub(crate) fn on_applied(self) {
        if let Some(applied) = self.0 {
            let _ = applied.send(());
        }
    }
}

pub(crate) async fn admit_write<B: Backend>(
    member: &ServerContext<B>,
    caller: &Caller,
    command: &Command,
) -> Result<Admitted, Status> {
    let usage = process::usage();
    let cost = if usage == Usage::UNLIMITED { Ok(0) } else { usage.admit(command, &Local(member.store()), 0) };
    if cost == Ok(0) {
        return Ok(Admitted(None));
    }
    // Boxed, so that it does not enlarge the future of every write.
    Box::pin(async {
        // As in etcd, apply denies this write. A reservation for it would delay other clients.
        if cost.is_ok() && !Authorizer::new(member).is_permitted(caller, Action::Apply(command)).await {
            return Ok(Admitted(None));
        }
        // A refusal reveals which keys exist.
        authorize(member, caller, command).await?;
        let reserved = reserve(member.store(), command).await.map_err(status)?;
        let (sender, applied) = oneshot::channel();
        task::spawn(hold(member.clone(), reserved, applied));
        Ok(Admitted(Some(sender)))
    })
    .await
}

async fn authorize<B: Backend>(member: &ServerContext<B>, caller: &Caller, command: &Command) -> Result<(), Status> {
    let authorizer = Authorizer::new(member);
    if !authorizer.is_permitted(caller, Action::Apply(command)).await {
        // A follower may not have applied a new permission yet.
        read_barrier(member, caller).await?;
        let _permit = authorizer.permit(caller, Action::Apply(command)).await?;
    }
    Ok(())
}

/// Waits if only other deletes are in the way.
async fn reserve<B: Backend>(store: &Store<B>, command: &Command) -> Result<Reserved, Refusal> {
    let mut attempts = 0;
    loop {
        let in_flight = IN_FLIGHT.load(Ordering::Relaxed);
        match process::usage().admit(command, &Local(store), in_flight) {
            Ok(cost) => {
                if IN_FLIGHT.compare_exchange(in_flight, in_flight + cost, Ordering::Relaxed, Ordering::Relaxed).is_ok()
                {
                    return Ok(Reserved { cost });
                }
            }
            Err(Refusal::LargeDelete { .. }) if 0 < in_flight && attempts < ATTEMPTS_MAX => {
                attempts += 1;
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(refusal) => return Err(refusal),
        }
    }
}

/// A write that was canceled or has timed out can still be applied, so it keeps its reservation until Raft has had time
/// to commit it, and this member has caught up.
async fn hold<B: Backend>(member: ServerContext<B>, _reserved: Reserved, applied: oneshot::Receiver<()>) {
    if applied.await.is_ok() {
        return;
    }
    while tokio::time::timeout(member.limits().timeout, member.driver().stopped()).await.is_err()
        && read_barrier(&member, &Caller::MEMBER).await.is_err()
    {}
}

struct Local<'a, B>(&'a Store<B>);

impl<B: Backend> Keyspace for Local<'_, B> {
    fn has_key(&self, key: &[u8]) -> bool {
        let view = self.0.view();
        view.key_at(key, ReadPoint::now(&view).at).is_some()
    }

    fn members(&self) -> usize {
        self.0.membership().iter().len()
    }

    fn tombstones(&self) -> usize {
        self.0.deleted_keys()
    }

    fn keys_of_lease(&self, lease: LeaseId) -> usize {
        self.0.lease_key_count(lease)
    }

    fn measure(&self, delete: &DeleteRangeRequest) -> (usize, usize) {
        let view = self.0.view();
        let range = KeyRange::parse(&delete.key, &delete.range_end);
        let scan = Scan {
            range: &range,
            at: ReadPoint::now(&view).at,
            after: None,
            keys_max: SAMPLE_KEYS,
            visits_max: SAMPLE_VISITS_MAX,
        };
        let sample = view.keys(&scan);
        let lengths = sample.keys.iter().map(|found| &found.key).chain(&sample.resume).map(|key| key.len());
        let key_bytes = lengths.clone().sum::<usize>() / lengths.count().max(1);
        (view.count(&Scan { visits_max: usize::MAX, ..scan }).count, key_bytes)
    }
}
