//! Counters and histograms that the services update, for metrics.

use std::sync::atomic::AtomicU64;

use detcd_io::stats::{self, Histogram, OutcomeHistograms, ops};

use crate::peers::promotions::Promotions;
use crate::stats::findings::Findings;
use crate::stats::refusals::Refusals;
use crate::stats::writers::Writers;

/// Metrics that the services update.
#[derive(Debug)]
pub struct ServiceCounters {
    pub proposals_failed: AtomicU64,
    /// Failed linearizable reads.
    pub reads_failed: AtomicU64,
    /// The latency of proposed requests from proposal to reply, by [`ops::Op`].
    pub requests: Box<[OutcomeHistograms]>,
    /// Range latency, including the ReadIndex wait.
    pub ranges: OutcomeHistograms,
    /// Read-only transaction latency, excluding the ReadIndex wait.
    pub read_txns: OutcomeHistograms,
    pub maintenance: MaintenanceTimes,
    pub(crate) writers: Writers,
    pub promotions: Promotions,
    /// Failed logins and denied requests.
    pub refusals: Refusals,
    /// The findings of the corruption checks.
    pub corruption: Findings,
    /// How many members' leases, users or roles differ from this leader's.
    pub metadata_mismatches: AtomicU64,
}

impl Default for ServiceCounters {
    fn default() -> Self {
        let counter = || AtomicU64::new(0);
        Self {
            proposals_failed: counter(),
            reads_failed: counter(),
            requests: ops::NAMES.iter().map(|_| OutcomeHistograms::new(stats::DISK)).collect(),
            ranges: OutcomeHistograms::new(stats::DISK),
            read_txns: OutcomeHistograms::new(stats::DISK),
            maintenance: MaintenanceTimes {
                hashes: Histogram::new(stats::HASH),
                key_hashes: Histogram::new(stats::HASH),
                snapshots: Histogram::new(stats::SNAPSHOT),
            },
            writers: Writers::default(),
            promotions: Promotions::default(),
            refusals: Refusals::default(),
            corruption: Findings::default(),
            metadata_mismatches: counter(),
        }
    }
}

/// Latency histograms of the Maintenance service.
#[derive(Debug)]
pub struct MaintenanceTimes {
    /// Hash requests.
    pub hashes: Histogram,
    /// HashKV requests.
    pub key_hashes: Histogram,
    /// Snapshot requests, until the last chunk is sent.
    pub snapshots: Histogram,
}
