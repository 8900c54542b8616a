//! Corrupts the stores of a minority of members throughout the fault phase, during whatever else they are doing.

use std::time::Duration;

use madsim::time::Instant;

use crate::check::replay::{applied_index, snapshot_index};
use crate::machine::Machine;
use crate::machine::store_corruption::StoreCorrupter;
use crate::random::{chance, rng_for};
use crate::scenario::options::Options;

/// The longest pause within a burst of faults. A burst hits a member while it stops or has just been repaired.
const BURST_MILLIS_MAX: u64 = 300;

/// Runs until `deadline`.
pub(super) async fn run(options: Options, machines: Vec<Machine>, deadline: Instant) {
    let mut rng = rng_for(options.seed, "bitrot");
    let members = options.cluster.members as u64;
    let first = rng.draw(0, members - 1);
    let corrupter = |offset| {
        let slot = (first + offset) % members;
        (
            slot as usize,
            StoreCorrupter::new(machines[slot as usize].clone(), rng_for(options.seed ^ slot << 56, "pages")),
        )
    };
    let has_operator = options.cluster.membership_changes.change_millis > 0;
    // Membership changes may leave as few as two voters, of which one must have a good copy.
    let count = if has_operator { 1 } else { (members - 1) / 2 };
    let mut victims: Vec<_> = (0..count).map(corrupter).collect();
    while let Some(last) = victims.len().checked_sub(1) {
        let millis_max = if chance(&mut rng, 300) { BURST_MILLIS_MAX } else { 2 * options.cluster.store_fault_millis };
        let due = Instant::now() + Duration::from_millis(rng.draw(1, millis_max));
        if deadline <= due {
            return;
        }
        tokio::time::sleep_until(due).await;
        let (slot, victim) = &mut victims[rng.draw(0, last as u64) as usize];
        // The only other copy may have been lost with its volume.
        if (has_operator || options.features.auto_membership) && !has_other_copy(&machines, *slot, None) {
            machines[*slot].lock().trace.log(|| "store fault skipped: no other copy".to_owned());
        } else {
            victim.inject();
        }
    }
}

/// Whether `slot` has the only store from which a corrupt member can be repaired.
pub(super) fn is_needed_for_repair(machines: &[Machine], slot: usize) -> bool {
    (0..machines.len()).any(|other| {
        other != slot && !machines[other].is_store_intact() && !has_other_copy(machines, other, Some(slot))
    })
}

/// Whether a machine other than `lost` has a store from which the WAL of `slot` can continue.
fn has_other_copy(machines: &[Machine], slot: usize, lost: Option<usize>) -> bool {
    let base = snapshot_index(&machines[slot]);
    (0..machines.len()).any(|other| other != slot && Some(other) != lost && base <= applied_index(&machines[other]))
}
