//! Progress oracle: once faults are healed, every request gets a response.
//!
//! The quiet period starts a while after a healed member serves again. From then on, no operation may be refused or
//! have an unknown outcome, unless it went to the member whose disk stays slow.

use std::time::Duration;

use super::compactions::Compactions;
use super::quiet_period::QuietPeriod;
use super::rights::is_refusal;
use super::{Promise, Violation};
use crate::clients::GIVEN_UP;
use crate::options::Options;
use crate::record::{History, NO_SPACE, Outcome};

/// Checks the operations invoked during the quiet period. There must be at least one.
///
/// # Errors
/// An operation failed, or none got a response.
pub fn check(history: &History, calm: &QuietPeriod) -> Result<(), Violation> {
    let mut answered = 0;
    for operation in calm.operations(history) {
        match &operation.outcome {
            Outcome::Answered(_) | Outcome::Rejected(..) => answered += 1,
            // The quota oracle checks these.
            Outcome::Uncertain(text) if text == NO_SPACE => {}
            // The memory oracle checks these.
            Outcome::Refused(text) | Outcome::Uncertain(text) if super::memory::is_too_large(text) => {}
            // The permissions oracle checks these.
            Outcome::Refused(text) if is_refusal(text) => {}
            Outcome::Refused(text) | Outcome::Uncertain(text) if text != GIVEN_UP => {
                let what = format!("operation {} after the end of all trouble: {text}", operation.invoked);
                return Err(Violation::new(Promise::Progress, what).by(operation.invoked));
            }
            Outcome::Refused(_) | Outcome::Uncertain(_) => {}
        }
    }
    if answered == 0 {
        return Err(Violation::new(Promise::Progress, "nothing was answered after the end of all trouble".to_owned()));
    }
    Ok(())
}

/// Checks that periodic auto-compaction, if enabled, removed old revisions.
///
/// # Errors
/// An old revision was not compacted.
pub fn let_go(
    compactions: &Compactions,
    history: &History,
    (healed, options): (u64, &Options),
) -> Result<(), Violation> {
    let calm = Duration::from_secs(options.calm_seconds);
    compactions.check_end(history, healed, calm).map_err(|what| Violation::new(Promise::Progress, what))
}
