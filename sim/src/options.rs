//! Derives all options of a run from its seed.
//!
//! This is swarm testing: each run enables only some fault kinds and request kinds, so that rare combinations occur.
//! All values are integers, and the seed is the only input.

use std::time::Duration;

use detcd_core::mvcc::index::IndexLoader;
use detcd_io::entropy::Entropy;
use detcd_io::limits;
use detcd_io::memory::{Consumer, Shares};
use detcd_io::store::history::ChunkSize;
use detcd_io::store::online_copy::Chunk;
use detcd_io::store::overlay::OverlayMax;
use detcd_server::watch;
use detcd_server::watch::outbox::OutboxSize;

use crate::clients::keys::Crowd;
use crate::cluster::options::ClusterOptions;
use crate::machine::Crash;
use crate::store::ROW_BYTES;
use crate::users::UserOptions;

/// The kind of simulation run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Kind {
    /// Driver, Raft engine, WAL and store. Clients call the services in-process.
    Engine,
    /// The whole server, with generated gRPC clients over a simulated network.
    Server,
    /// Several members, each as in an engine run, connected by a faulty network.
    Cluster,
    /// A cluster of whole servers, with generated gRPC clients on a separate simulated network.
    Services,
    /// A cluster run with authentication enabled. Most clients have limited permissions.
    Users,
}

impl Kind {
    /// All kinds, cheapest first.
    pub const ALL: [Self; 5] = [Self::Engine, Self::Server, Self::Cluster, Self::Services, Self::Users];

    /// The name used on the command line and in the ledger.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Engine => "engine",
            Self::Server => "server",
            Self::Cluster => "cluster",
            Self::Services => "services",
            Self::Users => "users",
        }
    }

    /// Whether the run has several members.
    #[must_use]
    pub const fn is_of_several(self) -> bool {
        matches!(self, Self::Cluster | Self::Services | Self::Users)
    }

    /// Whether clients connect over a network.
    #[must_use]
    pub const fn has_network(self) -> bool {
        matches!(self, Self::Server | Self::Services)
    }

    /// Whether authentication is enabled.
    #[must_use]
    pub const fn has_users(self) -> bool {
        matches!(self, Self::Users)
    }

    /// Looks up a kind by name.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.word() == word)
    }
}

/// Client timeout in single-member runs. Longer than the member's own timeout for a proposal.
pub const PATIENCE_MILLIS: u64 = 10_000;
/// etcd's default election timeout.
pub const ELECTION_MILLIS: u64 = 1_000;
/// Share of runs without a quota that use thousands of keys. Kept low because such runs are slow.
const CROWDS: u64 = 40;
/// Choices for the number of rows that a compaction sweep removes per step.
pub(crate) const SWEEP_ROWS: [u64; 4] = [1_000, 1_000, 20, 3];
/// Approximate upper bound on the pages of one list.
const PAGES: i64 = 20;
/// The longest progress notification interval that a client may rely on.
const TRUSTED_MILLIS: u64 = 1_000;
/// The maximum pause of a watch client that simulates being stuck.
const STUCK_MILLIS: u64 = 30_000;

/// The complete configuration of a run.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Options {
    /// Which layers sit between the clients and the member.
    pub kind: Kind,
    /// The seed that these options were drawn from. It also seeds the run's RNGs.
    pub seed: u64,
    /// Length of the fault injection phase, in virtual seconds.
    pub trouble_seconds: u64,
    /// Virtual seconds of load after all faults are healed.
    pub calm_seconds: u64,
    pub member: MemberOptions,
    /// The KV workload.
    pub load: Load,
    /// The watch workload.
    pub watch: WatchLoad,
    /// Faults injected into each machine.
    pub faults: Faults,
    /// Cluster size, and faults between members.
    pub cluster: ClusterOptions,
    /// Number of clients that contend for the same lock.
    pub lockers: u64,
}

/// The configuration of a member.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct MemberOptions {
    /// Size at which a WAL segment is rotated.
    pub segment_bytes: u64,
    /// Applied entries between two Raft snapshots.
    pub snapshot_entries: u64,
    /// Entries kept in memory for slow followers.
    pub catch_up_entries: u64,
    /// Number of WAL segments to retain.
    pub wals_max: u64,
    /// When applied changes are committed to the store.
    pub batch: Batch,
    /// The election timeout.
    pub election_millis: u64,
    /// Whether the WAL has a dedicated directory.
    pub log_apart: bool,
    /// Limits on the work done per step.
    pub steps: Steps,
    /// The store's quota. Zero selects etcd's default, which no run reaches.
    pub quota_bytes: u64,
    /// Limit on changes that are applied but not yet durable.
    pub overlay_max: OverlayMax,
    /// Retention of the leader's periodic auto-compaction. Zero disables it.
    pub retention_seconds: u64,
}

/// Limits on the work that a task does before it yields.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Steps {
    /// Chunk size for copying the store.
    pub copy: Chunk,
    /// Rows removed by a compaction sweep.
    pub sweep_rows: u64,
    /// Keys visited while applying a command.
    pub apply_keys: usize,
    /// Rows loaded into the key index at startup.
    pub gathered_rows: usize,
}

impl Steps {
    /// The limits of a member with the default configuration.
    pub const USUAL: Self = Self {
        copy: Chunk::USUAL,
        sweep_rows: 1_000,
        apply_keys: limits::APPLY_KEYS_PER_TURN,
        gathered_rows: IndexLoader::ROWS_MAX,
    };

    /// Draws the limits for applying commands and for loading the key index.
    pub(crate) fn draw(&mut self, dice: &mut Entropy) {
        self.apply_keys = pick(dice, &[Self::USUAL.apply_keys, Self::USUAL.apply_keys, 3, 30]);
        self.gathered_rows = pick(dice, &[Self::USUAL.gathered_rows, 200, 20, 3]);
    }
}

/// When applied changes are committed to the store.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Batch {
    /// The longest time that a change waits for its commit.
    pub millis: u64,
    /// Number of changes that triggers an immediate commit.
    pub operations: u64,
}

/// The KV workload.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Load {
    pub clients: u64,
    /// Operations per virtual second, across all clients.
    pub rate: u64,
    /// Number of keys that the clients share.
    pub keys: u64,
    /// Settings for bulk operations, in runs with thousands of keys.
    pub crowd: Option<Crowd>,
    pub values: Values,
    /// Relative frequency of each request kind.
    pub weights: Weights,
    /// Share of operations that the client cancels shortly after sending.
    pub impatience: u64,
    /// How long a client waits for a response.
    pub patience_millis: u64,
    /// Number of additional clients that hold leases.
    pub holders: u64,
    /// Share of transactions that delete an open-ended key range and also put a key in that range.
    pub rewrites: u64,
    /// Mean interval between defragmentations or snapshots. Zero disables them.
    pub upkeep_millis: u64,
    /// Share of operations that are invalid requests.
    pub unlawful: u64,
}

/// The size distribution of values.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Values {
    /// Maximum size of an ordinary value.
    pub bytes_max: u64,
    /// Share of puts whose value size targets a limit: the chunk, message or request size, or beyond.
    pub large: u64,
}

/// Relative frequency of each request kind.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Weights {
    pub put: u64,
    pub range: u64,
    /// Streamed ranges.
    pub stream: u64,
    pub delete: u64,
    pub txn: u64,
    pub hash: u64,
    pub compact: u64,
}

/// The watch workload.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct WatchLoad {
    pub clients: u64,
    /// Watchers per client.
    pub watchers: u64,
    /// Flow control window: how many unread messages may be sent to a client.
    pub appetite: u64,
    /// Share of messages after which a client pauses.
    pub pauses: u64,
    /// Maximum length of a pause.
    pub pause_millis: u64,
    /// Maximum number of messages that a client reads before it opens a new stream.
    pub responses_max: u64,
    /// Interval between progress notifications.
    pub progress_millis: u64,
    /// Whether the first client never pauses.
    pub has_prompt: bool,
    /// Whether clients rely on periodic progress notifications and never send progress requests.
    pub trusts: bool,
    /// Page size in keys. If set, every second client lists the range that it watches, as Kubernetes clients do.
    pub page: Option<i64>,
    /// The member's resource limits for watches.
    pub limits: watch::Limits,
}

/// Faults injected into a machine.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Faults {
    /// Mean interval between crashes. Zero disables them.
    pub crash_millis: u64,
    /// The enabled crash kinds. A graceful stop counts as one.
    pub crashes: Vec<Crash>,
    /// Maximum delay before a crashed member restarts.
    pub restart_millis: u64,
    /// Maximum latency of a call on a healthy disk.
    pub disk_millis: u64,
    /// Mean interval between failed syncs. Zero disables them.
    pub sync_millis: u64,
    /// Mean interval between periods with a full disk. Zero disables them.
    pub full_millis: u64,
    /// Periods with a slow disk.
    pub slow: Slow,
    /// Mean interval between pauses of the member's process. Zero disables them.
    pub pause_millis: u64,
    /// Share of starts after which the member crashes as soon as a peer sends it a snapshot.
    pub at_stores: u64,
    /// Whether faults target only the leader.
    pub only_leaders: bool,
    /// Share of starts before which the WAL is corrupted.
    pub rot: u64,
}

/// Periods with a slow disk.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Slow {
    /// Mean interval between slow periods. Zero disables them.
    pub millis: u64,
    /// Maximum latency of a write.
    pub call_millis: u64,
    /// Maximum latency of a commit, in periods where only the store is slow.
    pub commit_millis: u64,
}

impl Options {
    /// Draws a standard run: 60 virtual seconds at 200 operations per second, plus two seconds to settle between the
    /// fault phase and the quiet phase.
    #[must_use]
    pub fn draw(kind: Kind, seed: u64) -> Self {
        let mut dice = dice_of(seed, "detcd");
        let mut options = Self {
            kind,
            seed,
            trouble_seconds: 50,
            calm_seconds: 10,
            member: MemberOptions::draw(&mut dice),
            load: Load::draw(&mut dice, seed),
            watch: WatchLoad::draw(&mut dice_of(seed, "watch")),
            faults: Faults::draw(&mut dice, kind, seed),
            cluster: ClusterOptions::ONE,
            lockers: 0,
        };
        options.load.holders = pick(&mut dice, &[0, 2, 4]);
        options.faults.pause_millis = pick(&mut dice, &[0, 0, 6_000]);
        options.draw_bounds();
        options.draw_quota();
        if kind.is_of_several() {
            crate::cluster::options::widen(&mut options);
        }
        if options.member.quota_bytes > 0 {
            // A full disk causes the same error as an exceeded quota, so the two could not be told apart.
            options.faults.full_millis = 0;
        } else {
            options.draw_sizes();
        }
        options.draw_watch();
        // The quota is checked against what clients request directly, so runs with a quota have no lock clients.
        if kind == Kind::Services && options.member.quota_bytes == 0 {
            options.lockers = pick(&mut dice_of(seed, "locks\0"), &[0, 0, 3, 5]);
        }
        options
    }

    /// Returns the shares of the memory budget. Small shares leave watch events in the store and make large responses
    /// fail.
    #[must_use]
    pub fn memory_shares(&self) -> Shares {
        let (mut dice, limits) = (dice_of(self.seed, "memory"), self.watch.limits);
        let ample = 4 * limits.outbox.bytes.max(limits.chunk.bytes);
        let shares = Shares::default().with(Consumer::WatchEvents, pick(&mut dice, &[ample, ample, 1_000]));
        // Clients that list their keys or fill a quota need large responses.
        let may_refuse = self.kind == Kind::Engine && self.member.quota_bytes == 0 && self.watch.page.is_none();
        if may_refuse && chance(&mut dice, 300) { shares.with(Consumer::Responses, 3_000) } else { shares }
    }

    /// Draws the limits on buffer sizes and on work per step.
    fn draw_bounds(&mut self) {
        let mut dice = dice_of(self.seed, "bound");
        self.member.overlay_max = draw_overlay_max(&mut dice);
        self.member.steps.sweep_rows = pick(&mut dice, &SWEEP_ROWS);
        self.faults.slow.commit_millis = pick(&mut dice, &[0, 1_500, 5_000]);
        self.watch.limits.fragment_bytes = pick(&mut dice, &[None, Some(150), Some(300), Some(2_000)]);
        let mut dice = dice_of(self.seed, "upkeep");
        self.load.upkeep_millis = pick(&mut dice, &[0, 0, 0, 1_500, 6_000]);
        self.member.steps.copy = Chunk { rows: pick(&mut dice, &[3, 40, 1_000]), bytes: 20_000 };
        self.member.steps.draw(&mut dice_of(self.seed, "steps"));
        self.member.catch_up_entries = pick(&mut dice_of(self.seed, "catch\0"), &[5_000, 5_000, 1_000, 200, 1]);
        self.member.retention_seconds = pick(&mut dice_of(self.seed, "retain"), &[0, 0, 0, 0, 0, 0, 2, 5]);
    }

    fn draw_quota(&mut self) {
        let mut dice = dice_of(self.seed, "quota");
        if chance(&mut dice, 250) {
            // Chosen so that a short value can reach the quota exactly: the store grows by whole rows, and a put is
            // charged 259 bytes plus its value.
            let (rows, value) = (dice.draw(150, 1_200), dice.draw(4, 16));
            self.member.quota_bytes = rows * ROW_BYTES + 259 + value;
            self.load.weights.compact = pick(&mut dice, &[0, 0, 1]);
        }
    }

    /// Draws either thousands of keys or large values. Neither suits a quota, which is sized in rows. They are never
    /// combined, because lists over a large keyspace are already long.
    fn draw_sizes(&mut self) {
        let mut dice = dice_of(self.seed, "crowds");
        if !self.kind.has_users() && chance(&mut dice, CROWDS) {
            Crowd::draw(self, &mut dice);
        } else {
            self.load.values.large = pick(&mut dice_of(self.seed, "large\0"), &[0, 0, 0, 0, 0, 5]);
        }
    }

    /// Draws the behaviours that only some watch clients have.
    fn draw_watch(&mut self) {
        let (seed, watch) = (self.seed, &mut self.watch);
        let page = pick(&mut dice_of(seed, "lists"), &[None, None, Some(2), Some(7)]);
        watch.page = page.map(|page: i64| page.max(self.load.keys.cast_signed() / PAGES));
        watch.trusts = watch.progress_millis <= TRUSTED_MILLIS && chance(&mut dice_of(seed, "trust"), 400);
        watch.has_prompt = watch.clients > 1 && chance(&mut dice_of(seed, "prompt"), 500);
    }
}

impl Options {
    /// Returns the users of the run, if authentication is enabled.
    #[must_use]
    pub fn users(&self) -> Option<UserOptions> {
        self.kind.has_users().then(|| UserOptions::draw(self.seed))
    }

    /// Whether a client or a member may compact during the run.
    #[must_use]
    pub const fn compacts(&self) -> bool {
        self.load.weights.compact > 0 || self.member.quota_bytes > 0 || self.member.retention_seconds > 0
    }
}

/// Returns the RNG for one decision in the run of `seed`.
///
/// Each decision has its own RNG, so adding one does not change the others. Some labels end in a NUL byte so that
/// existing seeds keep their meaning.
pub(crate) fn dice_of(seed: u64, what: &str) -> Entropy {
    Entropy::seeded(seed ^ what.bytes().fold(0, |word, byte| word << 8 | u64::from(byte)))
}

/// Picks a uniformly random element.
pub(crate) fn pick<T: Copy>(dice: &mut Entropy, from: &[T]) -> T {
    let last = from.len() as u64 - 1;
    from[dice.draw(0, last) as usize]
}

/// Returns true with the given probability per mille.
pub(crate) fn chance(dice: &mut Entropy, in_thousand: u64) -> bool {
    dice.draw(1, 1000) <= in_thousand
}

/// Draws the limit on changes that are applied but not yet durable. Most runs get the default.
pub(crate) fn draw_overlay_max(dice: &mut Entropy) -> OverlayMax {
    if !chance(dice, 300) {
        return OverlayMax::default();
    }
    OverlayMax { operations: pick(dice, &[1, 10, 50]), bytes: pick(dice, &[100, 5_000]) }
}

impl MemberOptions {
    pub(crate) fn draw(dice: &mut Entropy) -> Self {
        Self {
            segment_bytes: pick(dice, &[4 << 10, 16 << 10, 64 << 10, 256 << 10, 1 << 20]),
            snapshot_entries: pick(dice, &[20, 100, 500, 3_000]),
            catch_up_entries: 5_000,
            wals_max: dice.draw(2, 5),
            batch: Batch { millis: pick(dice, &[5, 20, 100, 400]), operations: pick(dice, &[10, 200, 10_000]) },
            election_millis: ELECTION_MILLIS,
            log_apart: chance(dice, 300),
            steps: Steps::USUAL,
            quota_bytes: 0,
            overlay_max: OverlayMax::default(),
            retention_seconds: 0,
        }
    }
}

impl Load {
    fn draw(dice: &mut Entropy, seed: u64) -> Self {
        let mut weight = |usual: u64| if chance(dice, 200) { 0 } else { usual };
        let weights = Weights {
            put: 30 + weight(20),
            range: weight(20),
            stream: weight(4),
            delete: weight(8),
            txn: weight(20),
            hash: weight(1),
            compact: pick(dice, &[0, 1, 1, 4]),
        };
        Self {
            clients: dice.draw(2, 12),
            rate: 200,
            keys: pick(dice, &[3, 10, 40]),
            crowd: None,
            values: Values { bytes_max: pick(dice, &[16, 200, 1_000, 5_000]), large: 0 },
            weights,
            impatience: pick(dice, &[0, 5, 50]),
            patience_millis: PATIENCE_MILLIS,
            holders: 0,
            rewrites: pick(&mut dice_of(seed, "rewrite\0"), &[0, 0, 0, 50, 200]),
            upkeep_millis: 0,
            unlawful: pick(&mut dice_of(seed, "unlawf"), &[0, 0, 0, 10, 30]),
        }
    }
}

impl WatchLoad {
    fn draw(dice: &mut Entropy) -> Self {
        let limits = watch::Limits {
            recent_bytes: pick(dice, &[0, 3_000, 100_000, 32 << 20]),
            outbox: OutboxSize {
                bytes: pick(dice, &[1_000, 20_000, 4 << 20]),
                messages: pick(dice, &[1, 4, 64, 1_024]),
            },
            chunk: ChunkSize { rows: pick(dice, &[1, 7, 1_000]), bytes: pick(dice, &[500, 20_000, 1 << 20]) },
            fragment_bytes: None,
        };
        let mut load = Self {
            clients: dice.draw(0, 3),
            watchers: dice.draw(1, 5),
            appetite: pick(dice, &[1, 4, 100]),
            pauses: pick(dice, &[0, 5, 50]),
            pause_millis: pick(dice, &[50, 1_000, 5_000, STUCK_MILLIS]),
            responses_max: pick(dice, &[200, 1_000, 20_000]),
            progress_millis: pick(dice, &[100, 1_000, 10_000]),
            has_prompt: false,
            trusts: false,
            page: None,
            limits,
        };
        if load.pause_millis == STUCK_MILLIS {
            // A stuck client has a large backlog, and every chunk is re-read for the events that did not fit.
            let OutboxSize { bytes, messages } = load.limits.outbox;
            load.limits.outbox = OutboxSize { bytes: bytes.max(20_000), messages: messages.max(64) };
        }
        // Keep chunks close to the outbox size. Otherwise a run would spend most of its time re-reading them.
        let (outbox, chunk) = (load.limits.outbox, load.limits.chunk);
        load.limits.chunk =
            ChunkSize { rows: chunk.rows.min(8 * outbox.messages), bytes: chunk.bytes.min(4 * outbox.bytes) };
        load
    }

    /// Share of messages, per mille, after which this client pauses.
    #[must_use]
    pub const fn pauses_of(&self, client: u64) -> u64 {
        if self.has_prompt && client == 0 { 0 } else { self.pauses }
    }

    /// A workload without watch clients.
    #[must_use]
    pub fn nobody() -> Self {
        Self { clients: 0, ..Self::draw(&mut Entropy::seeded(0)) }
    }
}

impl Faults {
    /// Maximum duration of a call that started before the faults were healed. A sync takes four times as long as other
    /// calls.
    #[must_use]
    pub fn slowest_call(&self) -> Duration {
        let sync = if self.slow.millis > 0 { 4 * self.slow.call_millis } else { 0 };
        Duration::from_millis(sync.max(self.slow.commit_millis))
    }

    fn draw(dice: &mut Entropy, kind: Kind, seed: u64) -> Self {
        let mut crashes = match dice.draw(0, 3) {
            0 => vec![Crash::Kill],
            1 => vec![Crash::PowerCut],
            _ => vec![Crash::Kill, Crash::PowerCut],
        };
        if kind != Kind::Engine && chance(&mut dice_of(seed, "stops\0"), 400) {
            crashes.push(Crash::Stop);
        }
        let mut faults = Self {
            crash_millis: pick(dice, &[0, 1_500, 4_000, 12_000]),
            crashes,
            restart_millis: pick(dice, &[0, 200, 2_000]),
            disk_millis: pick(dice, &[0, 0, 1, 5]),
            sync_millis: pick(dice, &[0, 0, 10_000, 30_000]),
            full_millis: pick(dice, &[0, 0, 0, 15_000]),
            slow: Slow { millis: pick(dice, &[0, 0, 8_000]), call_millis: pick(dice, &[5, 50, 300]), commit_millis: 0 },
            pause_millis: 0,
            at_stores: 0,
            only_leaders: false,
            rot: pick(&mut dice_of(seed, "rotten"), &[0, 0, 0, 0, 100, 400]),
        };
        if chance(&mut dice_of(seed, "stuck\0"), 100) {
            // Longer than the shortest lease TTL.
            faults.slow.call_millis = 1_000;
        }
        faults
    }
}
