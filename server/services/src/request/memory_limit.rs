//! Refusals near the memory limit of the process.

use detcd_core::memory::pressure::{Level, Refusal};
use detcd_io::marks::Mark;
use detcd_io::memory::process;
use tonic::Status;

/// For a new lease, watch stream or watcher.
pub(crate) fn check_growth() -> Result<(), Status> {
    if process::usage().has_reached(Level::NoGrowth) { Err(status(Refusal::Growth)) } else { Ok(()) }
}

pub(crate) fn status(refusal: Refusal) -> Status {
    Mark::RefusedNearMemoryLimit.hit();
    let remedy = match refusal {
        Refusal::Growth => "delete keys or leases and compact".to_owned(),
        Refusal::NeedsCompaction => "compact before you delete more keys".to_owned(),
        Refusal::LargeDelete { keys_max } => format!("delete at most {keys_max} keys at a time and compact in between"),
        Refusal::LargeLease => "attach fewer keys to one lease".to_owned(),
    };
    Status::resource_exhausted(format!("etcdserver: not enough memory; {remedy}, or raise the members' memory limit"))
}
