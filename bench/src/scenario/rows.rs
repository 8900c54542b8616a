//! The rows and columns of the request table, and detcd's performance goals.

use crate::cluster::server::Kind;
use crate::load::Workload;

/// A workload and client count at which the servers are compared.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Row {
    pub workload: Workload,
    /// Number of concurrent clients.
    pub clients: usize,
}

/// A typical mix of reads and writes.
const MIXED: Workload = Workload::Mixed { reads_percent: 90 };

impl Row {
    /// The workload's name in the table.
    pub fn name(self) -> String {
        match self.workload {
            Workload::Put | Workload::TimestampedPut => "put".to_owned(),
            Workload::LinearizableRange => "range, linearizable".to_owned(),
            Workload::SerializableRange => "range, serializable".to_owned(),
            Workload::Txn => "txn".to_owned(),
            Workload::Mixed { reads_percent } => format!("mixed {reads_percent}/{}", 100 - reads_percent),
        }
    }

    /// Whether the server supports the workload. The baseline server implements only puts.
    pub fn is_supported_by(self, kind: Kind) -> bool {
        kind != Kind::Floor || self.workload == Workload::Put
    }

    /// Whether the keys must be preloaded.
    pub fn needs_keys(self) -> bool {
        self.workload != Workload::Put
    }
}

/// The size of a benchmark run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Size {
    Full,
    /// One row of each kind, as a smoke test.
    Smoke,
}

/// The rows of the table.
pub fn rows(size: Size) -> Vec<Row> {
    let row = |workload, clients| Row { workload, clients };
    match size {
        Size::Full => vec![
            row(Workload::Put, 1),
            row(Workload::Put, 100),
            row(Workload::Put, 1000),
            row(Workload::LinearizableRange, 1),
            row(Workload::LinearizableRange, 100),
            row(Workload::LinearizableRange, 1000),
            row(Workload::SerializableRange, 100),
            row(Workload::Txn, 100),
            row(MIXED, 100),
        ],
        Size::Smoke => vec![
            row(Workload::Put, 1),
            row(Workload::Put, 100),
            row(Workload::LinearizableRange, 100),
            row(Workload::SerializableRange, 10),
            row(Workload::Txn, 10),
            row(MIXED, 10),
        ],
    }
}

/// A measured quantity: one column of the table.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Figure {
    /// Successful requests per second.
    Throughput,
    /// Median latency.
    P50,
    /// 99th percentile latency.
    P99,
    /// 99.9th percentile latency.
    P999,
    /// Server CPU time per request.
    Cpu,
}

impl Figure {
    /// All figures, in column order.
    pub const ALL: [Self; 5] = [Self::Throughput, Self::P50, Self::P99, Self::P999, Self::Cpu];

    /// The heading of the column.
    pub fn heading(self) -> &'static str {
        match self {
            Self::Throughput => "requests/s",
            Self::P50 => "p50 ms",
            Self::P99 => "p99 ms",
            Self::P999 => "p99.9 ms",
            Self::Cpu => "CPU µs/request",
        }
    }

    /// Formats a value of this figure for the table.
    pub fn format(self, value: f64) -> String {
        match self {
            Self::Throughput => format!("{value:.0}"),
            Self::P50 | Self::P99 | Self::P999 => format!("{value:.2}"),
            Self::Cpu => format!("{value:.1}"),
        }
    }
}

/// An inclusive limit on detcd's figure, or on its ratio to another server's.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Bound {
    AtMost(f64),
    AtLeast(f64),
}

impl Bound {
    pub fn is_met_by(self, ratio: f64) -> bool {
        match self {
            Self::AtMost(limit) => ratio <= limit,
            Self::AtLeast(limit) => limit <= ratio,
        }
    }
}

/// A performance goal: a bound on the ratio of detcd's figure to another server's, in one row.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Goal {
    pub row: Row,
    pub figure: Figure,
    /// The server that detcd is compared with.
    pub against: Kind,
    pub bound: Bound,
}

pub fn goals() -> Vec<Goal> {
    let put = |clients| Row { workload: Workload::Put, clients };
    let range = |clients| Row { workload: Workload::LinearizableRange, clients };
    let goal = |row, figure, against, bound| Goal { row, figure, against, bound };
    vec![
        goal(put(1), Figure::Cpu, Kind::Etcd, Bound::AtMost(0.33)),
        goal(put(100), Figure::Cpu, Kind::Etcd, Bound::AtMost(0.35)),
        goal(put(1000), Figure::Cpu, Kind::Etcd, Bound::AtMost(0.4)),
        goal(put(1000), Figure::Throughput, Kind::Etcd, Bound::AtLeast(2.0)),
        goal(put(1000), Figure::Throughput, Kind::Floor, Bound::AtLeast(0.75)),
        goal(put(100), Figure::P99, Kind::Etcd, Bound::AtMost(0.5)),
        goal(put(1000), Figure::P99, Kind::Etcd, Bound::AtMost(0.5)),
        goal(put(1), Figure::P50, Kind::Etcd, Bound::AtMost(0.7)),
        goal(range(1), Figure::Cpu, Kind::Etcd, Bound::AtMost(0.5)),
        goal(range(100), Figure::Cpu, Kind::Etcd, Bound::AtMost(0.5)),
        goal(range(1000), Figure::Cpu, Kind::Etcd, Bound::AtMost(0.5)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_goal_refers_to_a_measurable_row() {
        let rows = rows(Size::Full);
        for goal in goals() {
            assert!(rows.contains(&goal.row), "{goal:?}");
            assert!(goal.row.is_supported_by(goal.against), "{goal:?}");
        }
    }

    #[test]
    fn smoke_run_covers_every_workload() {
        let smoke: Vec<String> = rows(Size::Smoke).into_iter().map(Row::name).collect();
        for row in rows(Size::Full) {
            assert!(smoke.contains(&row.name()), "{row:?}");
        }
    }

    #[test]
    fn bound_is_inclusive() {
        assert!(Bound::AtMost(0.4).is_met_by(0.4));
        assert!(!Bound::AtMost(0.4).is_met_by(0.41));
        assert!(Bound::AtLeast(2.0).is_met_by(2.0));
        assert!(!Bound::AtLeast(2.0).is_met_by(1.99));
    }
}
