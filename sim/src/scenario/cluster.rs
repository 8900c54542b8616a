//! Options that are specific to cluster runs.

use detcd_io::copier::Format;
use detcd_io::entropy::Entropy;
use detcd_io::store::online_copy::ChunkLimits;

use crate::machine::store::ROW_BYTES;
use crate::random::{chance, pick, rng_for};
use crate::scenario::keyspace::LargeKeyspace;
use crate::scenario::options::{Kind, MemberOptions, Options, SWEEP_ROWS, WatchLoad, draw_overlay_max};

/// Numbers of entries kept in memory for slow followers. With the default, no run compacts any. The smaller values
/// force snapshots, but exceed the number of entries written while a snapshot is in transit.
const CATCH_UP_ENTRIES: [u64; 4] = [5_000, 5_000, 1_000, 200];
/// An entry count that no run reaches. No member then snapshots its Raft log, so none needs a snapshot from a peer.
const NO_SNAPSHOTS: u64 = 1_000_000;

/// Numbers of entries between two Raft log snapshots.
const SNAPSHOT_ENTRIES: [u64; 4] = [20, 100, 500, NO_SNAPSHOTS];
/// Election timeouts that can be mixed in one cluster. All yield the same minimum lease TTL, on which members must
/// agree.
const ELECTION_MILLIS: [u64; 4] = [800, 1_000, 1_000, 1_300];
/// A quota that no run reaches. It stands for no quota in a cluster where other members have one.
const NO_QUOTA: u64 = 1 << 40;

/// The cluster size and the faults injected between members.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ClusterOptions {
    /// The number of initial members.
    pub members: usize,
    /// Per-message faults during the fault injection phase.
    pub network_faults: NetworkFaults,
    /// Whether all messages bypass the streams, so that any of them may be lost, duplicated or reordered.
    pub sends_datagrams: bool,
    pub partitions: PartitionOptions,
    /// Mean interval between simultaneous crashes of most or all members. Zero disables them.
    pub blackout_millis: u64,
    /// Whether Raft pre-vote is enabled.
    pub pre_vote: bool,
    /// Mean interval between leadership transfer requests. Zero disables them.
    pub move_millis: u64,
    pub clocks: ClockFaults,
    pub membership_changes: MembershipChanges,
    /// If set, members have different settings, which are drawn from this seed.
    pub mixed_seed: Option<u64>,
    /// Whether each member has its own random set of automatic policies disabled.
    pub mixes_policies: bool,
    /// Whether one follower's disk stays slow after all other faults are healed.
    pub has_slow_follower: bool,
    /// The format of snapshots sent to members. With `None`, members with an even ID receive rows and the others bbolt
    /// files.
    pub snapshot_format: Option<Format>,
    /// Mean interval between corruptions of the stores of a minority. Zero disables them.
    pub store_fault_millis: u64,
}

/// Clock drift and wall clock jumps.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ClockFaults {
    /// Maximum deviation of a member's heartbeat interval, in per mille.
    pub drift: u64,
    /// Maximum wall clock offset when a member starts.
    pub jump_millis: u64,
}

impl ClockFaults {
    /// Accurate clocks.
    pub const NONE: Self = Self { drift: 0, jump_millis: 0 };

    fn draw(rng: &mut Entropy) -> Self {
        Self { drift: pick(rng, &[0, 0, 50]), jump_millis: pick(rng, &[0, 1_000, 3_600_000]) }
    }
}

/// Options for the operator's membership changes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct MembershipChanges {
    /// Mean interval between changes. Zero disables them.
    pub change_millis: u64,
    /// Per-mille chance that a second change is requested concurrently.
    pub concurrent: u64,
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
    pub duplicate: u64,
    /// Chance that a message is delayed so that later ones can overtake it.
    pub reorder: u64,
    /// Chance that a message arrives seconds late, if at all.
    pub stray: u64,
    /// Chance that a snapshot is truncated or corrupted.
    pub snapshot_corruption: u64,
    /// Whether messages to a paused member are buffered instead of dropped.
    pub buffers_while_paused: bool,
    /// Mean number of messages until a connection stalls or is reset. Zero disables that.
    pub messages_per_link_fault: u64,
    /// The bandwidth of each link, for Raft messages. Zero is unlimited.
    pub bytes_per_second: u64,
}

/// Options for network partitions.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PartitionOptions {
    /// Mean interval between partitions. Zero disables them.
    pub interval_millis: u64,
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
    pub const HEALTHY: Self = Self {
        delay_micros: (50, 800),
        loss: 0,
        duplicate: 0,
        reorder: 0,
        stray: 0,
        snapshot_corruption: 0,
        buffers_while_paused: true,
        messages_per_link_fault: 0,
        bytes_per_second: 0,
    };

    fn draw(rng: &mut Entropy) -> Self {
        Self {
            delay_micros: pick(rng, &[(50, 800), (50, 800), (500, 5_000), (5_000, 60_000)]),
            loss: pick(rng, &[0, 0, 5, 50, 200]),
            duplicate: pick(rng, &[0, 0, 10, 100]),
            reorder: pick(rng, &[0, 0, 20, 200]),
            stray: pick(rng, &[0, 0, 2, 20]),
            snapshot_corruption: pick(rng, &[0, 200]),
            buffers_while_paused: chance(rng, 500),
            messages_per_link_fault: pick(rng, &[0, 0, 0, 3_000]),
            bytes_per_second: pick(rng, &[0, 0, 0, 0, 1 << 20]),
        }
    }

    /// Whether no message is lost, or delayed long enough for a leader to notice.
    #[must_use]
    pub const fn is_healthy(&self) -> bool {
        self.loss == 0
            && self.messages_per_link_fault == 0
            && self.bytes_per_second == 0
            && self.stray == 0
            && self.delay_micros.1 <= 5_000
    }
}

impl PartitionOptions {
    /// No partitions.
    pub const NONE: Self = Self { interval_millis: 0, longest_millis: 0, at_leader: 0, flaps: 0, swizzles: 0 };

    fn draw(rng: &mut Entropy) -> Self {
        Self {
            interval_millis: pick(rng, &[0, 0, 2_000, 5_000, 15_000]),
            longest_millis: pick(rng, &[500, 3_000, 10_000]),
            at_leader: pick(rng, &[0, 500, 900]),
            flaps: pick(rng, &[0, 0, 300]),
            swizzles: 0,
        }
    }
}

impl MembershipChanges {
    /// No membership changes.
    pub const NONE: Self = Self { change_millis: 0, concurrent: 0, voters_min: 0, spares: 0 };

    pub(super) fn draw(rng: &mut Entropy) -> Self {
        Self {
            change_millis: pick(rng, &[500, 2_000, 5_000]),
            concurrent: pick(rng, &[0, 300]),
            voters_min: pick(rng, &[2, 2, 3]),
            spares: pick(rng, &[1, 2]),
        }
    }
}

impl ClusterOptions {
    /// A single member without faults.
    pub const SINGLE_MEMBER: Self = Self {
        members: 1,
        network_faults: NetworkFaults::HEALTHY,
        sends_datagrams: false,
        partitions: PartitionOptions::NONE,
        blackout_millis: 0,
        pre_vote: true,
        move_millis: 0,
        clocks: ClockFaults::NONE,
        membership_changes: MembershipChanges::NONE,
        mixed_seed: None,
        mixes_policies: false,
        has_slow_follower: false,
        snapshot_format: Some(Format::Rows),
        store_fault_millis: 0,
    };
}

impl ClusterOptions {
    /// The number of machines: the initial members plus the spares.
    #[must_use]
    pub const fn slot_count(&self) -> usize {
        self.members + self.membership_changes.spares
    }
}

/// Turns the options of a single-member run into those of a cluster run.
pub(crate) fn extend_to_cluster(options: &mut Options) {
    let mut rng = rng_for(options.seed, "cluster ");
    options.cluster = ClusterOptions {
        members: pick(&mut rng, &[3, 3, 3, 3, 3, 3, 5, 5, 1]),
        network_faults: NetworkFaults::draw(&mut rng),
        sends_datagrams: chance(&mut rng_for(options.seed, "datagram"), 600),
        partitions: PartitionOptions::draw(&mut rng),
        blackout_millis: pick(&mut rng, &[0, 0, 0, 8_000]),
        pre_vote: chance(&mut rng, 800),
        move_millis: pick(&mut rng, &[0, 0, 2_000, 6_000]),
        clocks: ClockFaults::draw(&mut rng),
        membership_changes: MembershipChanges::NONE,
        mixed_seed: None,
        mixes_policies: false,
        has_slow_follower: false,
        snapshot_format: pick(&mut rng_for(options.seed, "format"), &[Some(Format::Rows), Some(Format::Bbolt), None]),
        store_fault_millis: 0,
    };
    options.cluster.partitions.swizzles = pick(&mut rng_for(options.seed, "swizzle\0"), &[0, 0, 400]);
    if chance(&mut rng, 400) {
        options.cluster.membership_changes = MembershipChanges::draw(&mut rng);
    }
    options.member.snapshot_entries = pick(&mut rng, &SNAPSHOT_ENTRIES);
    options.member.catch_up_entries = pick(&mut rng, &CATCH_UP_ENTRIES);
    // Snapshots for peers must be produced fast enough.
    options.member.steps.copy = match options.load.maintenance_millis {
        0 => ChunkLimits::DEFAULT,
        _ => ChunkLimits { rows: options.member.steps.copy.rows.max(40), ..options.member.steps.copy },
    };
    options.load.clients = options.load.clients.max(4);
    options.load.timeout_millis = pick(&mut rng, &[10_000, 2_000, 2_000, 500]);
    // These faults are injected into each member separately.
    options.faults.crash_millis = pick(&mut rng, &[0, 0, 6_000, 15_000, 40_000]);
    options.faults.restart_millis = pick(&mut rng, &[0, 200, 2_000, 8_000]);
    options.faults.sync_failure_millis = pick(&mut rng, &[0, 0, 0, 30_000]);
    options.faults.disk_full_millis = pick(&mut rng, &[0, 0, 0, 30_000]);
    options.faults.slow.millis = pick(&mut rng, &[0, 0, 12_000]);
    options.faults.pause_millis = pick(&mut rng, &[0, 0, 8_000]);
    options.faults.only_leaders = chance(&mut rng, 300);
    let mut snapshot_rng = rng_for(options.seed, "stores");
    if chance(&mut snapshot_rng, 100) {
        // A member that is down for a few seconds needs a snapshot, and its machine crashes around the time it receives
        // one.
        (options.member.snapshot_entries, options.member.catch_up_entries) = (100, 200);
        (options.faults.crash_millis, options.faults.restart_millis) = (6_000, 8_000);
        options.faults.snapshot_crash_per_mille = pick(&mut snapshot_rng, &[300, 700]);
        options.cluster.members = options.cluster.members.max(3);
    }
    let mut lease_rng = rng_for(options.seed, "leases");
    match lease_rng.draw(1, 1_000) {
        _ if options.kind == Kind::Swarm => {}
        1..=60 => configure_lease_run(options, LeaderFault::Pause),
        61..=100 => configure_lease_run(options, LeaderFault::Transfer),
        _ => {}
    }
    // A slow follower requires that the other members always form a quorum, so that no commit waits for its disk, and
    // that the timeout of its own clients exceeds its latency.
    options.cluster.has_slow_follower = options.cluster.members >= 3
        && options.cluster.membership_changes == MembershipChanges::NONE
        && options.load.timeout_millis >= 2_000
        && chance(&mut rng_for(options.seed, "laggard\0"), 300);
    draw_store_faults(options);
    let mut mixed_rng = rng_for(options.seed, "mixture\0");
    if chance(&mut mixed_rng, 300) {
        options.cluster.mixed_seed = Some(mixed_rng.draw(0, u64::MAX));
    }
}

/// Turns the options of a cluster run into those of an `auto` run. Its load is light, because membership changes take
/// many seconds and few requests.
pub(crate) fn restrict_to_auto(options: &mut Options) {
    let mut rng = rng_for(options.seed, "auto");
    let Options { cluster, member, load, faults, .. } = options;
    cluster.members = pick(&mut rng, &[1, 3, 3, 3, 3, 5, 5]);
    let change_millis = pick(&mut rng, &[1_000, 2_500, 5_000]);
    let spares = 5 - cluster.members;
    cluster.membership_changes = MembershipChanges { change_millis, spares, ..MembershipChanges::NONE };
    (cluster.mixed_seed, cluster.has_slow_follower) = (None, false);
    (member.separate_wal_dir, member.quota_bytes, member.retention_seconds) = (false, 0, 0);
    member.segment_bytes = member.segment_bytes.min(64 << 10);
    member.catch_up_entries = pick(&mut rng, &[5_000, 30]);
    (load.clients, load.rate, load.keys, load.large_keyspace) = (4, 8, 10, None);
    (load.lease_clients, load.maintenance_millis, load.values.bytes_max, load.values.large_per_mille) = (0, 0, 200, 0);
    (faults.disk_full_millis, faults.wal_corruption_per_mille) = (0, 0);
    (options.watch, options.quiet_seconds) = (WatchLoad::none(), 3);
}

/// A corrupt member counts as failed, so these runs have a fixed membership in which a minority may fail.
fn draw_store_faults(options: &mut Options) {
    let mut rng = rng_for(options.seed, "sealed");
    let cluster = &mut options.cluster;
    let is_eligible = cluster.members >= 3 && cluster.membership_changes == MembershipChanges::NONE;
    if is_eligible && options.kind == Kind::Cluster && chance(&mut rng, 350) {
        cluster.store_fault_millis = pick(&mut rng, &[1_500, 4_000, 10_000]);
    }
}

/// The leader fault in a run that focuses on leases.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum LeaderFault {
    /// The leader pauses for seconds without noticing.
    Pause,
    /// Leadership is transferred, with no other fault.
    Transfer,
}

/// Configures a run of lease holders under leader changes. All other faults are disabled, so the oracles make no
/// allowance for them.
fn configure_lease_run(options: &mut Options, leader_fault: LeaderFault) {
    let buffers_while_paused = options.cluster.network_faults.buffers_while_paused;
    options.cluster.network_faults = NetworkFaults { buffers_while_paused, ..NetworkFaults::HEALTHY };
    options.cluster.partitions = PartitionOptions::NONE;
    options.cluster.clocks = ClockFaults::NONE;
    options.cluster.membership_changes = MembershipChanges::NONE;
    (options.cluster.blackout_millis, options.cluster.pre_vote) = (0, true);
    options.cluster.members = options.cluster.members.max(3);
    let faults = &mut options.faults;
    (faults.crash_millis, faults.sync_failure_millis, faults.disk_full_millis) = (0, 0, 0);
    (faults.slow.millis, faults.disk_millis) = (0, 0);
    options.load.lease_clients = 12;
    (faults.pause_millis, faults.only_leaders, options.cluster.move_millis) = match leader_fault {
        LeaderFault::Pause => (3_000, true, 0),
        // Transfers are rare, so that a lease is long overdue before a leader that is unaware of it expires it.
        LeaderFault::Transfer => (0, false, 15_000),
    };
}

impl Options {
    /// Returns a copy with the settings of the member at `slot`.
    #[must_use]
    pub fn for_member(&self, slot: usize) -> Self {
        let mut options = self.clone();
        if let Some(seed) = self.cluster.mixed_seed {
            options.member.mix(&mut Entropy::seeded(seed ^ slot as u64));
            if options.load.large_keyspace.is_some() {
                LargeKeyspace::raise_batch_sizes(&mut options.member);
            }
        }
        // Automatic membership sets a member's data aside with one rename, and so refuses --wal-dir.
        options.member.separate_wal_dir &= !self.features.auto_membership;
        options
    }
}

impl MemberOptions {
    /// Redraws all settings that may differ between members of one cluster.
    fn mix(&mut self, rng: &mut Entropy) {
        let random = Self::draw(rng);
        self.segment_bytes = random.segment_bytes;
        self.wals_max = random.wals_max;
        self.batch = random.batch;
        self.separate_wal_dir = random.separate_wal_dir;
        self.snapshot_entries = pick(rng, &SNAPSHOT_ENTRIES);
        self.catch_up_entries = pick(rng, &CATCH_UP_ENTRIES);
        self.election_millis = pick(rng, &ELECTION_MILLIS);
        self.steps.sweep_rows = pick(rng, &SWEEP_ROWS);
        self.steps.draw(rng);
        self.overlay_max = draw_overlay_max(rng);
        if self.quota_bytes > 0 {
            let extra_bytes = rng.draw(0, 300) * ROW_BYTES;
            self.quota_bytes = pick(rng, &[self.quota_bytes, self.quota_bytes + extra_bytes, NO_QUOTA]);
        }
    }
}
