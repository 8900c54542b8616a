//! Options that are specific to cluster runs.

use detcd_io::copier::Format;
use detcd_io::entropy::Entropy;
use detcd_io::store::online_copy::Chunk;

use crate::clients::keys::Crowd;
use crate::options::{MemberOptions, Options, SWEEP_ROWS, chance, dice_of, draw_overlay_max, pick};
use crate::store::ROW_BYTES;

/// Numbers of entries kept in memory for slow followers. With the default, no run compacts any. The smaller values
/// force snapshots, but exceed the number of entries written while a snapshot is in transit.
const CATCH_UP: [u64; 4] = [5_000, 5_000, 1_000, 200];
/// An entry count that no run reaches. No member then snapshots its Raft log, so none needs a snapshot from a peer.
const NO_SNAPSHOTS: u64 = 1_000_000;

/// Numbers of entries between two Raft log snapshots.
const SNAPSHOT: [u64; 4] = [20, 100, 500, NO_SNAPSHOTS];
/// Election timeouts that can be mixed in one cluster. All yield the same minimum lease TTL, on which members must
/// agree.
const ELECTION: [u64; 4] = [800, 1_000, 1_000, 1_300];
/// A quota that no run reaches. It stands for no quota in a cluster where other members have one.
const NO_QUOTA: u64 = 1 << 40;

/// The cluster size and the faults injected between members.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ClusterOptions {
    /// The number of initial members.
    pub members: usize,
    /// Per-message faults during the fault injection phase.
    pub weather: NetworkFaults,
    pub storms: PartitionOptions,
    /// Mean interval between simultaneous crashes of most or all members. Zero disables them.
    pub blackout_millis: u64,
    /// Whether Raft pre-vote is enabled.
    pub pre_vote: bool,
    /// Mean interval between leadership transfer requests. Zero disables them.
    pub move_millis: u64,
    pub clocks: Clocks,
    pub operations: Operations,
    /// If set, members have different settings, which are drawn from this seed.
    pub mixed: Option<u64>,
    /// Whether one follower's disk stays slow after all other faults are healed.
    pub has_laggard: bool,
    /// The format of snapshots sent to members. With `None`, members with an even ID receive rows and the others bbolt
    /// files.
    pub snapshot_format: Option<Format>,
}

/// Clock drift and wall clock jumps.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Clocks {
    /// Maximum deviation of a member's heartbeat interval, in per mille.
    pub drift: u64,
    /// Maximum wall clock offset when a member starts.
    pub jump_millis: u64,
}

impl Clocks {
    /// Accurate clocks.
    pub const RIGHT: Self = Self { drift: 0, jump_millis: 0 };

    fn draw(dice: &mut Entropy) -> Self {
        Self { drift: pick(dice, &[0, 0, 50]), jump_millis: pick(dice, &[0, 1_000, 3_600_000]) }
    }
}

/// Options for the operator's membership changes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Operations {
    /// Mean interval between changes. Zero disables them.
    pub change_millis: u64,
    /// Per-mille chance that a second change is requested concurrently.
    pub at_once: u64,
    /// Minimum number of voters left after a removal. Must be at least two: if the remaining one of two voters never
    /// learns that the other's removal is committed, it waits for that voter forever.
    pub voters_min: usize,
    /// The number of spare machines for joining members.
    pub spares: usize,
}

/// Faults that can affect any message. Chances are in per mille.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct NetworkFaults {
    /// Minimum and maximum latency.
    pub delay_micros: (u64, u64),
    /// Chance that a message is dropped.
    pub loss: u64,
    /// Chance that a message is delivered twice.
    pub repeat: u64,
    /// Chance that a message is delayed so that later ones can overtake it.
    pub reorder: u64,
    /// Chance that a message arrives seconds late, if at all.
    pub stray: u64,
    /// Chance that a snapshot is truncated or corrupted.
    pub spoil: u64,
    /// Whether messages to a paused member are buffered instead of dropped.
    pub holds_paused: bool,
}

/// Options for network partitions.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PartitionOptions {
    /// Mean interval between partitions. Zero disables them.
    pub cut_millis: u64,
    /// Maximum duration of a partition.
    pub longest_millis: u64,
    /// Per-mille chance that a partition targets the leader.
    pub at_leader: u64,
    /// Per-mille chance that a partition flaps several times per second.
    pub flaps: u64,
    /// Per-mille chance that a partition isolates members one at a time and reconnects them in a different order.
    pub swizzles: u64,
}

impl NetworkFaults {
    /// Messages arrive promptly, exactly once and in order.
    pub const FAIR: Self =
        Self { delay_micros: (50, 800), loss: 0, repeat: 0, reorder: 0, stray: 0, spoil: 0, holds_paused: true };

    fn draw(dice: &mut Entropy) -> Self {
        Self {
            delay_micros: pick(dice, &[(50, 800), (50, 800), (500, 5_000), (5_000, 60_000)]),
            loss: pick(dice, &[0, 0, 5, 50, 200]),
            repeat: pick(dice, &[0, 0, 10, 100]),
            reorder: pick(dice, &[0, 0, 20, 200]),
            stray: pick(dice, &[0, 0, 2, 20]),
            spoil: pick(dice, &[0, 200]),
            holds_paused: chance(dice, 500),
        }
    }

    /// Whether no message is lost, or delayed long enough for a leader to notice.
    #[must_use]
    pub const fn is_fair(&self) -> bool {
        self.loss == 0 && self.stray == 0 && self.delay_micros.1 <= 5_000
    }
}

impl PartitionOptions {
    /// No partitions.
    pub const NONE: Self = Self { cut_millis: 0, longest_millis: 0, at_leader: 0, flaps: 0, swizzles: 0 };

    fn draw(dice: &mut Entropy) -> Self {
        Self {
            cut_millis: pick(dice, &[0, 0, 2_000, 5_000, 15_000]),
            longest_millis: pick(dice, &[500, 3_000, 10_000]),
            at_leader: pick(dice, &[0, 500, 900]),
            flaps: pick(dice, &[0, 0, 300]),
            swizzles: 0,
        }
    }
}

impl Operations {
    /// No membership changes.
    pub const NONE: Self = Self { change_millis: 0, at_once: 0, voters_min: 0, spares: 0 };

    fn draw(dice: &mut Entropy) -> Self {
        Self {
            change_millis: pick(dice, &[500, 2_000, 5_000]),
            at_once: pick(dice, &[0, 300]),
            voters_min: pick(dice, &[2, 2, 3]),
            spares: pick(dice, &[1, 2]),
        }
    }
}

impl ClusterOptions {
    /// A single member without faults.
    pub const ONE: Self = Self {
        members: 1,
        weather: NetworkFaults::FAIR,
        storms: PartitionOptions::NONE,
        blackout_millis: 0,
        pre_vote: true,
        move_millis: 0,
        clocks: Clocks::RIGHT,
        operations: Operations::NONE,
        mixed: None,
        has_laggard: false,
        snapshot_format: Some(Format::Rows),
    };
}

impl ClusterOptions {
    /// The number of machines: the initial members plus the spares.
    #[must_use]
    pub const fn places(&self) -> usize {
        self.members + self.operations.spares
    }
}

/// Turns the options of a single-member run into those of a cluster run.
pub(crate) fn widen(options: &mut Options) {
    let mut dice = dice_of(options.seed, "cluster ");
    options.cluster = ClusterOptions {
        members: pick(&mut dice, &[3, 3, 3, 3, 3, 3, 5, 5, 1]),
        weather: NetworkFaults::draw(&mut dice),
        storms: PartitionOptions::draw(&mut dice),
        blackout_millis: pick(&mut dice, &[0, 0, 0, 8_000]),
        pre_vote: chance(&mut dice, 800),
        move_millis: pick(&mut dice, &[0, 0, 2_000, 6_000]),
        clocks: Clocks::draw(&mut dice),
        operations: Operations::NONE,
        mixed: None,
        has_laggard: false,
        snapshot_format: pick(&mut dice_of(options.seed, "format"), &[Some(Format::Rows), Some(Format::Bbolt), None]),
    };
    options.cluster.storms.swizzles = pick(&mut dice_of(options.seed, "swizzle\0"), &[0, 0, 400]);
    if chance(&mut dice, 400) {
        options.cluster.operations = Operations::draw(&mut dice);
    }
    options.member.snapshot_entries = pick(&mut dice, &SNAPSHOT);
    options.member.catch_up_entries = pick(&mut dice, &CATCH_UP);
    // Snapshots for peers must be produced fast enough.
    options.member.steps.copy = match options.load.upkeep_millis {
        0 => Chunk::USUAL,
        _ => Chunk { rows: options.member.steps.copy.rows.max(40), ..options.member.steps.copy },
    };
    options.load.clients = options.load.clients.max(4);
    options.load.patience_millis = pick(&mut dice, &[10_000, 2_000, 2_000, 500]);
    // These faults are injected into each member separately.
    options.faults.crash_millis = pick(&mut dice, &[0, 0, 6_000, 15_000, 40_000]);
    options.faults.restart_millis = pick(&mut dice, &[0, 200, 2_000, 8_000]);
    options.faults.sync_millis = pick(&mut dice, &[0, 0, 0, 30_000]);
    options.faults.full_millis = pick(&mut dice, &[0, 0, 0, 30_000]);
    options.faults.slow.millis = pick(&mut dice, &[0, 0, 12_000]);
    options.faults.pause_millis = pick(&mut dice, &[0, 0, 8_000]);
    options.faults.only_leaders = chance(&mut dice, 300);
    let mut dice_of_stores = dice_of(options.seed, "stores");
    if chance(&mut dice_of_stores, 100) {
        // A member that is down for a few seconds needs a snapshot, and its machine crashes around the time it receives
        // one.
        (options.member.snapshot_entries, options.member.catch_up_entries) = (100, 200);
        (options.faults.crash_millis, options.faults.restart_millis) = (6_000, 8_000);
        options.faults.at_stores = pick(&mut dice_of_stores, &[300, 700]);
        options.cluster.members = options.cluster.members.max(3);
    }
    let mut dice_of_leases = dice_of(options.seed, "leases");
    match dice_of_leases.draw(1, 1_000) {
        1..=60 => holders_under(options, Leaders::Pause),
        61..=100 => holders_under(options, Leaders::Move),
        _ => {}
    }
    // A slow follower requires that the other members always form a quorum, so that no commit waits for its disk, and
    // that the timeout of its own clients exceeds its latency.
    options.cluster.has_laggard = options.cluster.members >= 3
        && options.cluster.operations == Operations::NONE
        && options.load.patience_millis >= 2_000
        && chance(&mut dice_of(options.seed, "laggard\0"), 300);
    let mut dice_of_mixture = dice_of(options.seed, "mixture\0");
    if chance(&mut dice_of_mixture, 300) {
        options.cluster.mixed = Some(dice_of_mixture.draw(0, u64::MAX));
    }
}

/// The leader fault in a run that focuses on leases.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Leaders {
    /// The leader pauses for seconds without noticing.
    Pause,
    /// Leadership is transferred, with no other fault.
    Move,
}

/// Configures a run of lease holders under leader changes. All other faults are disabled, so the oracles make no
/// allowance for them.
fn holders_under(options: &mut Options, leaders: Leaders) {
    let holds_paused = options.cluster.weather.holds_paused;
    options.cluster.weather = NetworkFaults { holds_paused, ..NetworkFaults::FAIR };
    options.cluster.storms = PartitionOptions::NONE;
    options.cluster.clocks = Clocks::RIGHT;
    options.cluster.operations = Operations::NONE;
    (options.cluster.blackout_millis, options.cluster.pre_vote) = (0, true);
    options.cluster.members = options.cluster.members.max(3);
    let faults = &mut options.faults;
    (faults.crash_millis, faults.sync_millis, faults.full_millis) = (0, 0, 0);
    (faults.slow.millis, faults.disk_millis) = (0, 0);
    options.load.holders = 12;
    (faults.pause_millis, faults.only_leaders, options.cluster.move_millis) = match leaders {
        Leaders::Pause => (3_000, true, 0),
        // Transfers are rare, so that a lease is long overdue before a leader that is unaware of it expires it.
        Leaders::Move => (0, false, 15_000),
    };
}

impl Options {
    /// Returns a copy with the settings of the member at `place`.
    #[must_use]
    pub fn of_member(&self, place: usize) -> Self {
        let mut own = self.clone();
        if let Some(seed) = self.cluster.mixed {
            own.member.mix(&mut Entropy::seeded(seed ^ place as u64));
            if own.load.crowd.is_some() {
                Crowd::bear(&mut own.member);
            }
        }
        own
    }
}

impl MemberOptions {
    /// Redraws all settings that may differ between members of one cluster.
    fn mix(&mut self, dice: &mut Entropy) {
        let drawn = Self::draw(dice);
        self.segment_bytes = drawn.segment_bytes;
        self.wals_max = drawn.wals_max;
        self.batch = drawn.batch;
        self.log_apart = drawn.log_apart;
        self.snapshot_entries = pick(dice, &SNAPSHOT);
        self.catch_up_entries = pick(dice, &CATCH_UP);
        self.election_millis = pick(dice, &ELECTION);
        self.steps.sweep_rows = pick(dice, &SWEEP_ROWS);
        self.steps.draw(dice);
        self.overlay_max = draw_overlay_max(dice);
        if self.quota_bytes > 0 {
            let more = dice.draw(0, 300) * ROW_BYTES;
            self.quota_bytes = pick(dice, &[self.quota_bytes, self.quota_bytes + more, NO_QUOTA]);
        }
    }
}
