//! Progress oracle: once faults are healed, every request gets a response.
//!
//! The quiet period starts a while after a healed member serves again. From then on, no operation may be refused or
//! have an unknown outcome, unless it went to the member whose disk stays slow.

use std::time::Duration;

use super::compactions::Compactions;
use super::permissions::is_auth_error;
use super::quiet_period::QuietPeriod;
use super::{Invariant, Violation};
use crate::record::{CANCELLED, History, NO_SPACE, Outcome};
use crate::scenario::options::Options;

/// Checks the operations invoked during the quiet period. There must be at least one.
///
/// # Errors
/// An operation failed, or none got a response.
pub fn check(history: &History, quiet: &QuietPeriod) -> Result<(), Violation> {
    let mut completed = 0;
    for operation in quiet.operations(history) {
        match &operation.outcome {
            Outcome::Success(_) | Outcome::Rejected(..) => completed += 1,
            // The quota oracle checks these.
            Outcome::Uncertain(text) if text == NO_SPACE => {}
            // The memory oracle checks these.
            Outcome::Refused(text) | Outcome::Uncertain(text) if super::memory::is_too_large(text) => {}
            // The permissions oracle checks these.
            Outcome::Refused(text) if is_auth_error(text) => {}
            Outcome::Refused(text) | Outcome::Uncertain(text) if text != CANCELLED => {
                let message = format!("operation {} failed after faults were healed: {text}", operation.invoked);
                return Err(Violation::new(Invariant::Progress, message).with_operation(operation.invoked));
            }
            Outcome::Refused(_) | Outcome::Uncertain(_) => {}
        }
    }
    if completed == 0 {
        return Err(Violation::new(Invariant::Progress, "no request completed after faults were healed".to_owned()));
    }
    Ok(())
}

/// Checks that periodic auto-compaction, if enabled, removed old revisions.
///
/// # Errors
/// An old revision was not compacted.
pub fn check_auto_compaction(
    compactions: &Compactions,
    history: &History,
    healed: u64,
    options: &Options,
) -> Result<(), Violation> {
    let quiet_duration = Duration::from_secs(options.quiet_seconds);
    compactions
        .check_retention(history, healed, quiet_duration)
        .map_err(|message| Violation::new(Invariant::Progress, message))
}
