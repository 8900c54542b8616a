//! Measures the request table: for every round, row and server, starts a fresh process and runs the load.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use nix::errno::Errno;

use crate::cluster::server::{Kind, Server, ServerError};
use crate::load::{KeyOrder, LoadError, Pace, Plan, Report, Shape, Span, WindowEdge, Workload, run};
use crate::report::stats::{Spread, ratios};
use crate::scenario::rows::{Figure, Row, Size, rows};

pub const VALUE_BYTES: usize = 256;
/// Number of clients that preload the keys for rows that need them.
const PRELOAD_CLIENTS: usize = 100;

/// Benchmark options.
#[derive(Clone, Debug)]
pub struct Options {
    /// The servers and their binaries, in the order they first run.
    pub programs: Vec<(Kind, PathBuf)>,
    /// Parent of the servers' data directories. Its file system affects the results.
    pub directory: PathBuf,
    /// Selects the full or the smoke-test set of rows.
    pub size: Size,
    /// Run only rows whose name and client count (`put 100`) contain one of these substrings. Empty selects all.
    pub rows: Vec<String>,
    pub rounds: usize,
    /// Time the clients run before the measurement starts.
    pub warm_up: Duration,
    /// Length of the measurement window.
    pub measured: Duration,
    /// Size of the key space.
    pub keys: u64,
    /// Clients beyond this number share connections.
    pub connections_max: usize,
    /// Number of puts used to build each preloaded dataset.
    pub dataset: u64,
    /// Requests per second in the scenarios with `fixed rate` in their name, instead of their defaults.
    pub rate: Option<u64>,
}

impl Options {
    /// Whether the row or scenario with this name is selected.
    pub fn is_selected(&self, name: &str) -> bool {
        self.rows.is_empty() || self.rows.iter().any(|pattern| name.contains(pattern.as_str()))
    }
}

/// The reason a measurement failed.
#[derive(Debug, thiserror::Error)]
pub enum MeasureError {
    /// The server failed to start.
    #[error(transparent)]
    Server(#[from] ServerError),
    /// A run failed.
    #[error("{kind}, {row} with {clients} clients: {error}")]
    Load {
        kind: Kind,
        /// The row's name.
        row: String,
        clients: usize,
        error: LoadError,
    },
    /// The server's CPU clock could not be read, because the process has exited.
    #[error("failed to read the CPU clock of {kind}: {error}")]
    Clock { kind: Kind, error: Errno },
}

/// One server's results for one row and round.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Cell {
    /// Successful requests per second.
    pub per_second: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub p999_ms: f64,
    /// Server CPU time per request, in microseconds.
    pub cpu_us: f64,
}

impl Cell {
    fn new(report: &Report, cpu: Duration) -> Self {
        let millis = |quantile| report.latency.quantile(quantile).as_secs_f64() * 1e3;
        Self {
            per_second: report.per_second(),
            p50_ms: millis(0.5),
            p99_ms: millis(0.99),
            p999_ms: millis(0.999),
            cpu_us: cpu.as_secs_f64() * 1e6 / report.requests() as f64,
        }
    }

    pub fn figure(&self, figure: Figure) -> f64 {
        match figure {
            Figure::Throughput => self.per_second,
            Figure::P50 => self.p50_ms,
            Figure::P99 => self.p99_ms,
            Figure::P999 => self.p999_ms,
            Figure::Cpu => self.cpu_us,
        }
    }
}

/// All results of one row.
#[derive(Clone, Debug)]
pub struct RowResult {
    pub row: Row,
    /// One cell per round, by server. A server that does not support the row has no entry.
    pub cells: BTreeMap<Kind, Vec<Cell>>,
}

impl RowResult {
    /// The spread of one server's figure across rounds.
    pub fn spread(&self, kind: Kind, figure: Figure) -> Option<Spread> {
        Spread::of(&self.values(kind, figure))
    }

    /// The spread of the per-round ratio of detcd's figure to that of `against`.
    pub fn ratio(&self, against: Kind, figure: Figure) -> Option<Spread> {
        Spread::of(&ratios(&self.values(Kind::Detcd, figure), &self.values(against, figure)))
    }

    fn values(&self, kind: Kind, figure: Figure) -> Vec<f64> {
        self.cells.get(&kind).into_iter().flatten().map(|cell| cell.figure(figure)).collect()
    }
}

/// Measures all selected rows. Calls `on_cell` after each cell.
pub async fn measure(
    options: &Options,
    mut on_cell: impl FnMut(Row, Kind, &Cell),
) -> Result<Vec<RowResult>, MeasureError> {
    let mut rows = rows(options.size);
    rows.retain(|row| options.is_selected(&format!("{} {}", row.name(), row.clients)));
    let mut table: Vec<RowResult> = rows.into_iter().map(|row| RowResult { row, cells: BTreeMap::new() }).collect();
    for round in 0..options.rounds {
        for (index, result) in table.iter_mut().enumerate() {
            let row = result.row;
            for (kind, program) in rotated(&options.programs, round + index) {
                if !row.is_supported_by(*kind) {
                    continue;
                }
                if options.size == Size::Full {
                    // Flush now, so that the previous server's writeback does not disturb this measurement.
                    nix::unistd::sync();
                }
                let server = Server::start(*kind, program, &options.directory).await?;
                let cell = measure_cell(options, row, *kind, &server).await?;
                on_cell(row, *kind, &cell);
                result.cells.entry(*kind).or_default().push(cell);
            }
        }
    }
    Ok(table)
}

/// The servers rotated by `offset`, so that each one gets to run first.
pub(crate) fn rotated<T>(servers: &[T], offset: usize) -> impl Iterator<Item = &T> {
    servers.iter().cycle().skip(offset % servers.len().max(1)).take(servers.len())
}

async fn measure_cell(options: &Options, row: Row, kind: Kind, server: &Server) -> Result<Cell, MeasureError> {
    let on_error = |error| MeasureError::Load { kind, row: row.name(), clients: row.clients, error };
    let on_clock_error = |error| MeasureError::Clock { kind, error };
    if row.needs_keys() {
        run(&preload_plan(options, server), |_| ()).await.map_err(on_error)?;
    }
    let clock = server.cpu_clock().map_err(on_clock_error)?;
    let (mut cpu_before, mut cpu_after) = (Ok(Duration::ZERO), Ok(Duration::ZERO));
    let read_clock = |edge| match edge {
        WindowEdge::Opened => cpu_before = clock.now(),
        WindowEdge::Closed => cpu_after = clock.now(),
    };
    let report = run(&row_plan(options, row, server), read_clock).await.map_err(on_error)?;
    let cpu = cpu_after.map_err(on_clock_error)?.saturating_sub(cpu_before.map_err(on_clock_error)?);
    Ok(Cell::new(&report, cpu))
}

fn row_plan(options: &Options, row: Row, server: &Server) -> Plan {
    Plan {
        servers: [server.address(); 3],
        clients: row.clients,
        connections: row.clients.min(options.connections_max),
        shape: Shape {
            workload: row.workload,
            key_order: KeyOrder::Random,
            keys: options.keys,
            value_bytes: VALUE_BYTES,
            seed: row.clients as u64,
        },
        span: Span::Window { warm_up: options.warm_up, measured: options.measured },
        pace: Pace::ClosedLoop,
        refusals_allowed: 0,
    }
}

/// Puts every key once.
fn preload_plan(options: &Options, server: &Server) -> Plan {
    let row = Row { workload: Workload::Put, clients: PRELOAD_CLIENTS };
    let plan = row_plan(options, row, server);
    let shape = Shape { key_order: KeyOrder::Sequential, ..plan.shape };
    Plan { shape, span: Span::Count(options.keys), ..plan }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::Latency;

    fn cell(per_second: f64, cpu_us: f64) -> Cell {
        Cell { per_second, p50_ms: 1.0, p99_ms: 2.0, p999_ms: 3.0, cpu_us }
    }

    #[test]
    fn rotation_lets_every_server_run_first() {
        let order = |offset| rotated(&["a", "b", "c"], offset).copied().collect::<Vec<_>>();
        assert_eq!(order(0), ["a", "b", "c"]);
        assert_eq!(order(1), ["b", "c", "a"]);
        assert_eq!(order(2), ["c", "a", "b"]);
        assert_eq!(order(3), order(0));
        assert_eq!(rotated(&[] as &[u8], 5).count(), 0);
    }

    #[test]
    fn cell_divides_cpu_time_by_request_count() {
        let mut by_rpc = <[Latency; 3]>::default();
        (0..200).for_each(|_| by_rpc[0].record(Duration::from_millis(4)));
        let report = Report::new(Duration::from_secs(2), by_rpc, 200, 0);
        let cell = Cell::new(&report, Duration::from_millis(10));
        assert_eq!((cell.per_second, cell.cpu_us), (100.0, 50.0));
        assert!((cell.figure(Figure::P99) - 4.0).abs() < 0.01);
    }

    #[test]
    fn ratio_is_median_of_per_round_ratios() {
        let row = Row { workload: Workload::Put, clients: 1 };
        let detcd = vec![cell(10.0, 5.0), cell(30.0, 5.0), cell(20.0, 5.0)];
        let etcd = vec![cell(10.0, 10.0), cell(10.0, 20.0), cell(5.0, 50.0)];
        let result = RowResult { row, cells: BTreeMap::from([(Kind::Detcd, detcd), (Kind::Etcd, etcd)]) };
        let expected = Spread { median: 3.0, min: 1.0, max: 4.0 };
        assert_eq!(result.ratio(Kind::Etcd, Figure::Throughput), Some(expected));
        let spread = result.spread(Kind::Etcd, Figure::Cpu).expect("three rounds");
        assert_eq!(spread, Spread { median: 20.0, min: 10.0, max: 50.0 });
        assert_eq!(result.ratio(Kind::Floor, Figure::Cpu), None);
    }
}
