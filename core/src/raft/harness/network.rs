//! The simulated network, which loses, delays, reorders and duplicates messages.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use bytes::Bytes;

use super::{Rng, STEPS_PER_TICK};
use crate::ids::MemberId;
use crate::raft::Message;

/// Further messages are lost.
const IN_FLIGHT_MAX: usize = 65_536;
/// Longer than an election timeout, so that messages arrive in later terms.
const LONG_DELAY_STEPS: u64 = 30 * STEPS_PER_TICK;

#[derive(Clone)]
pub(super) struct Packet {
    pub(super) from: MemberId,
    pub(super) to: MemberId,
    pub(super) message: Message,
    pub(super) snapshot_data: Option<Bytes>,
}

#[derive(Default)]
pub(super) struct Network {
    /// One side of the partition.
    pub(super) isolated: BTreeSet<MemberId>,
    pub(super) fault_percent: u8,
    /// With the step of arrival.
    in_flight: Vec<(u64, Packet)>,
}

impl Network {
    /// Returns `false` if the packet is lost.
    pub(super) fn send(&mut self, packet: Packet, now: u64, rng: &mut Rng) -> bool {
        let is_cut = self.isolated.contains(&packet.from) != self.isolated.contains(&packet.to);
        if is_cut || rng.chance(self.fault_percent) || IN_FLIGHT_MAX <= self.in_flight.len() {
            return false;
        }
        // A duplicate of a forwarded proposal would be appended twice.
        if rng.chance(self.fault_percent) && !matches!(packet.message, Message::Propose { .. }) {
            self.in_flight.push((now + rng.below(LONG_DELAY_STEPS), packet.clone()));
        }
        let delay_max = if rng.chance(self.fault_percent) { LONG_DELAY_STEPS } else { 1 };
        self.in_flight.push((now + rng.below(delay_max), packet));
        true
    }

    pub(super) fn take_arrived(&mut self, now: u64) -> Vec<Packet> {
        self.in_flight.extract_if(.., |(arrival, _)| *arrival <= now).map(|(_, packet)| packet).collect()
    }
}
