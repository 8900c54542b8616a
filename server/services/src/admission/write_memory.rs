//! Refuses writes that would take the process to its memory limit. [`detcd_core::memory::pressure`] has the rules.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use detcd_core::command::{Command, DeleteRangeRequest};
use detcd_core::ids::LeaseId;
use detcd_core::memory::pressure::{Keyspace, Shortage, Usage};
use detcd_core::mvcc::KeyRange;
use detcd_core::mvcc::{ReadPoint, Scan, View as _};
use detcd_io::clock::Instant;
use detcd_io::memory::process;
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use tonic::Status;

use crate::context::ServerContext;
use crate::permit::Reservation;
use crate::request::refusal::near_memory_limit;

/// How many keys of a range show its typical key length.
const SAMPLE_KEYS: usize = 16;
/// Deleted keys may precede them.
const SAMPLE_VISITS_MAX: usize = 1024;

/// How often a delete checks whether the others are done.
const RETRY_DELAY: Duration = Duration::from_millis(25);
const WAIT_MAX: Duration = Duration::from_secs(5);

/// A write's part of the cost of its member's range deletes in flight.
struct Reserved {
    in_flight: Arc<AtomicUsize>,
    cost: usize,
}

impl Drop for Reserved {
    fn drop(&mut self) {
        self.in_flight.fetch_sub(self.cost, Ordering::Relaxed);
    }
}

/// The memory that a write's range deletes need, if no other is in flight.
pub(super) fn cost<B: Backend>(store: &Store<B>, command: &Command) -> Result<usize, Shortage> {
    let usage = process::usage();
    if usage == Usage::UNLIMITED { Ok(0) } else { usage.admit(command, &Local(store), 0) }
}

/// Reserves the memory of an authorized write, and waits if only other deletes are in the way.
pub(super) async fn reserve<B: Backend>(
    member: &ServerContext<B>,
    command: &Command,
) -> Result<Option<Reservation>, Status> {
    let deadline = Instant::now() + WAIT_MAX;
    let deletes = &member.admission().delete_bytes;
    loop {
        let usage = process::usage();
        if usage == Usage::UNLIMITED {
            return Ok(None);
        }
        let in_flight = deletes.load(Ordering::Relaxed);
        match usage.admit(command, &Local(member.store()), in_flight) {
            Ok(0) => return Ok(None),
            Ok(cost) => {
                if deletes.compare_exchange(in_flight, in_flight + cost, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
                    return Ok(Some(Box::new(Reserved { in_flight: Arc::clone(deletes), cost })));
                }
            }
            Err(Shortage::LargeDelete { .. }) if 0 < in_flight && Instant::now() < deadline => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(shortage) => return Err(near_memory_limit(member.driver().memory(), shortage)),
        }
    }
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

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use detcd_core::command::PutRequest;
    use detcd_io::store::leases::LeaseSettings;
    use detcd_io::store::memory::MemoryBackend;

    use super::*;

    thread_local! {
        /// The monitor serves the whole process, and the other tests need unlimited memory.
        static USAGE: Cell<Usage> = const { Cell::new(Usage::UNLIMITED) };
    }

    #[tokio::test]
    async fn new_key_is_refused_near_the_memory_limit() {
        let settings = LeaseSettings::new(Duration::from_millis(100), 10);
        let store = Store::load(MemoryBackend::default(), settings).await.expect("an empty store loads");
        process::install(|_| USAGE.get());
        let put = Command::Put(PutRequest { key: "new".into(), ..PutRequest::default() });
        let costs = [69, 70].map(|percent| {
            USAGE.set(Usage { used: percent * 1_000_000, limit: 100_000_000 });
            cost(&store, &put)
        });
        assert_eq!(costs, [Ok(0), Err(Shortage::Growth)]);
    }
}
