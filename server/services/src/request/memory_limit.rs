//! Refuses writes that would take the process to its memory limit. [`detcd_core::memory::pressure`] has the rules.

use detcd_core::command::{Command, DeleteRangeRequest};
use detcd_core::ids::LeaseId;
use detcd_core::memory::pressure::{Keyspace, Level, Refusal};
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

pub(crate) fn check_write<B: Backend>(store: &Store<B>, command: &Command) -> Result<(), Status> {
    process::usage().admit(command, &Local(store)).map_err(status)
}

/// For a new lease, watch stream or watcher.
pub(crate) fn check_growth() -> Result<(), Status> {
    if process::usage().has_reached(Level::NoGrowth) { Err(status(Refusal::Growth)) } else { Ok(()) }
}

fn status(refusal: Refusal) -> Status {
    let remedy = match refusal {
        Refusal::Growth => "delete keys and compact".to_owned(),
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
