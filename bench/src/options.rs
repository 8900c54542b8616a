//! The settings of a benchmark run, from the command line.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, value_parser};

use crate::cluster::Kind;

/// The size of a benchmark run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Size {
    Full,
    /// Every scenario in miniature, to check that it runs.
    Smoke,
}

#[derive(Clone, Debug, Args)]
pub struct Options {
    /// Path of the detcd binary.
    #[arg(long)]
    detcd: Option<PathBuf>,
    /// Path of the etcd binary.
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Path of the detcd-floor binary, the baseline server.
    #[arg(long)]
    floor: Option<PathBuf>,
    /// Number of times each measurement is repeated.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u16).range(1..))]
    pub rounds: u16,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u16).range(1..))]
    pub seconds: u16,
    /// Number of keys in the key space.
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u64).range(1..=1_000_000_000))]
    pub keys: u64,
    /// Maximum number of connections. Additional clients share them.
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u16).range(1..))]
    pub connections_max: u16,
    /// Parent of the servers' data directories. It must be on a real disk for the results to be meaningful.
    #[arg(long, default_value = "target/bench")]
    pub directory: PathBuf,
    /// Run only the scenarios whose name (as in `put 100` or `fanout, one prefix`) contains one of these substrings.
    #[arg(long, value_delimiter = ',')]
    pub rows: Vec<String>,
    /// Number of puts used to build each preloaded dataset.
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u64).range(100..=1_000_000_000))]
    pub dataset: u64,
    /// Requests per second in `wide watches at a fixed rate` (default 2000) and `cluster fixed rate` (default 10000).
    #[arg(long, value_parser = value_parser!(u64).range(1..=1_000_000))]
    pub rate: Option<u64>,
    /// Run one short round of every scenario in miniature, as a smoke test.
    #[arg(long)]
    smoke: bool,
}

impl Options {
    /// Replaces the sizes and durations if this is a smoke test.
    pub fn with_smoke_applied(self) -> Self {
        if self.smoke { Self { rounds: 1, seconds: 1, keys: 200, dataset: 2_000, ..self } } else { self }
    }

    pub fn size(&self) -> Size {
        self.scaled(Size::Full, Size::Smoke)
    }

    /// Returns `smoke` in a smoke test, and `full` otherwise.
    pub fn scaled<T>(&self, full: T, smoke: T) -> T {
        if self.smoke { smoke } else { full }
    }

    /// The server's binary, if the server takes part.
    pub fn program(&self, kind: Kind) -> Option<&Path> {
        match kind {
            Kind::Detcd => self.detcd.as_deref(),
            Kind::Etcd => self.etcd.as_deref(),
            Kind::Floor => self.floor.as_deref(),
        }
    }

    /// The servers that take part, and their binaries.
    pub fn programs(&self) -> Vec<(Kind, &Path)> {
        Kind::ALL.into_iter().filter_map(|kind| Some((kind, self.program(kind)?))).collect()
    }

    /// Time that the clients run before a measurement starts.
    pub fn warm_up(&self) -> Duration {
        Duration::from_millis(self.scaled(1_000, 200))
    }

    pub fn measured(&self) -> Duration {
        Duration::from_secs(self.seconds.into())
    }

    /// Whether `--rows` selects this name.
    pub fn is_selected(&self, name: &str) -> bool {
        self.rows.is_empty() || self.rows.iter().any(|pattern| name.contains(pattern.as_str()))
    }
}
