//! Refuses writes that would take the process to its memory limit. [`detcd_core::memory::pressure`] has the rules.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use detcd_core::command::{Command, DeleteRangeRequest};
use detcd_core::ids::LeaseId;
use detcd_core::memory::pressure::{Keyspace, Level, Refusal, Usage};
use detcd_core::mvcc::KeyRange;
use detcd_core::mvcc::{ReadPoint, Scan, View as _};
use detcd_io::memory::process;
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use tonic::Status;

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

/// Held until a write is applied.
pub(crate) struct Admitted {
    cost: usize,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        if 0 < self.cost {
            IN_FLIGHT.fetch_sub(self.cost, Ordering::Relaxed);
        }
    }
}

/// Waits if only other deletes are in the way.
pub(crate) async fn admit_write<B: Backend>(store: &Store<B>, command: &Command) -> Result<Admitted, Status> {
    let mut attempts = 0;
    loop {
        let usage = process::usage();
        if usage == Usage::UNLIMITED {
            return Ok(Admitted { cost: 0 });
        }
        let in_flight = IN_FLIGHT.load(Ordering::Relaxed);
        match usage.admit(command, &Local(store), in_flight) {
            Ok(cost) => {
                if cost == 0
                    || IN_FLIGHT
                        .compare_exchange(in_flight, in_flight + cost, Ordering::Relaxed, Ordering::Relaxed)
                        .is_ok()
                {
                    return Ok(Admitted { cost });
                }
            }
            Err(Refusal::LargeDelete { .. }) if 0 < in_flight && attempts < ATTEMPTS_MAX => {
                attempts += 1;
                Box::pin(tokio::time::sleep(RETRY_DELAY)).await;
            }
            Err(refusal) => return Err(status(refusal)),
        }
    }
}

/// For a new lease, watch stream or watcher.
pub(crate) fn check_growth() -> Result<(), Status> {
    if process::usage().has_reached(Level::NoGrowth) { Err(status(Refusal::Growth)) } else { Ok(()) }
}

fn status(refusal: Refusal) -> Status {
    let remedy = match refusal {
        Refusal::Growth => "delete keys or leases and compact".to_owned(),
        Refusal::NeedsCompaction => "compact before you delete more keys".to_owned(),
        Refusal::LargeDelete { keys_max } => format!("delete at most {keys_max} keys at a time and compact in between"),
        Refusal::LargeLease => "attach fewer keys to one lease".to_owned(),
    };
    Status::resource_exhausted(format!("etcdserver: not enough memory; {remedy}, or raise the members' memory limit"))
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
