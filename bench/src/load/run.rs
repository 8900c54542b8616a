//! Runs a load: a number of clients over shared connections, at a given pace, for a given span.
//!
//! In a closed loop, each client sends its next request as soon as it gets a response, which measures peak throughput.
//! At a scheduled pace, each operation has a start time and its latency counts from there. A server that stalls for a
//! second is then charged for every request due in that second (no coordinated omission).
//!
//! A request counts if its response arrives inside the measurement window. A run fails if the server dies, returns more
//! errors than allowed, or sends wrong replies.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::access::Access;
use super::client::{CallError, Caller, Response};
use super::framing::Refusal;
use super::report::{Latency, Report};
use super::requests::{KEYS_MAX, Requests, Rpc, Shape, WrongReply};

/// Number of histograms the clients share: few enough to stay in the CPU cache, enough to keep contention low.
const SHARDS: usize = 4;
/// A run fails if no response arrives for this long.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(15);
const CLIENTS_MAX: usize = 100_000;
const VALUE_BYTES_MAX: usize = 1 << 20;

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// Client addresses, assigned to connections round-robin. A single server is listed three times.
    pub servers: [SocketAddr; 3],
    /// Number of clients. Each has at most one request in flight.
    pub clients: usize,
    /// Number of TCP connections that the clients are spread over.
    pub connections: usize,
    pub shape: Shape,
    pub span: Span,
    pub pace: Pace,
    /// Number of error statuses tolerated before the run fails.
    pub refusals_allowed: u64,
}

/// The length of a run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Span {
    /// A warm-up followed by a measurement window.
    Window { warm_up: Duration, measured: Duration },
    /// A fixed number of operations, all measured.
    Count(u64),
}

/// The rate at which clients send requests.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Pace {
    /// Each client sends its next request as soon as it gets a response.
    ClosedLoop,
    /// A fixed total rate across all clients.
    Scheduled { per_second: u64 },
}

/// The start or end of the measurement window.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WindowEdge {
    /// The window is about to open.
    Opened,
    /// The window has just closed.
    Closed,
}

/// The reason a run failed.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The plan is invalid.
    #[error("{0}")]
    Plan(&'static str),
    /// The connection could not be opened, or broke.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The reply is wrong for the request.
    #[error(transparent)]
    WrongReply(#[from] WrongReply),
    /// The server returned more error statuses than allowed.
    #[error("{count} requests were refused, the last with {refusal}")]
    Refused {
        /// Number of error statuses so far.
        count: u64,
        /// The most recent one.
        refusal: Refusal,
    },
    /// No response arrived within the stall timeout.
    #[error("no response received for {} seconds", STALL_TIMEOUT.as_secs())]
    Stalled,
    /// No request succeeded in the measurement window.
    #[error("no request succeeded in the measurement window")]
    NoResponses,
    /// The server does not implement the method.
    #[error("not implemented: {0}")]
    Unimplemented(Refusal),
    /// A stream ended early, or another step had an unexpected result.
    #[error("run aborted: {0}")]
    Aborted(String),
    /// The number of events received does not match the number of puts.
    #[error("received {received} events, expected {expected}")]
    EventCount { received: u64, expected: u64 },
    /// A background thread or its runtime could not be started.
    #[error("failed to start a background thread: {0}")]
    Thread(std::io::Error),
    /// A client task panicked or was cancelled.
    #[error("client task failed: {0}")]
    Client(#[from] JoinError),
}

/// Runs the plan with anonymous plaintext clients. `on_edge` is called when the measurement window opens and closes, so
/// the caller can read other clocks.
pub async fn run(plan: &Plan, on_edge: impl FnMut(WindowEdge)) -> Result<Report, LoadError> {
    run_as(plan, &Access::default(), on_edge).await
}

/// Runs the plan with the given TLS settings and token.
pub async fn run_as(plan: &Plan, access: &Access, mut on_edge: impl FnMut(WindowEdge)) -> Result<Report, LoadError> {
    plan.validate()?;
    let callers = connect(plan, access).await?;
    let state = Arc::new(RunState::new(plan));
    let mut clients = JoinSet::new();
    if let Span::Count(_) = plan.span {
        on_edge(WindowEdge::Opened);
        state.enter(Phase::Measured);
    }
    let mut opened_at = Instant::now();
    for client in 0..plan.clients {
        let caller = callers[client % callers.len()].clone();
        clients.spawn(run_client(caller, Arc::clone(&state), client % SHARDS));
    }

    if let Span::Window { warm_up, measured } = plan.span {
        run_for(&mut clients, warm_up).await?;
        on_edge(WindowEdge::Opened);
        opened_at = Instant::now();
        state.enter(Phase::Measured);
        run_for(&mut clients, measured).await?;
        // One slow fsync can outlast a short window, which then stays open until the first response.
        while !state.has_measured.load(Ordering::Relaxed) && opened_at.elapsed() < STALL_TIMEOUT {
            run_for(&mut clients, measured / 10).await?;
        }
        state.enter(Phase::Closed);
        let elapsed = opened_at.elapsed();
        on_edge(WindowEdge::Closed);
        finish(&mut clients, &state).await?;
        return state.report(elapsed);
    }
    finish(&mut clients, &state).await?;
    let elapsed = opened_at.elapsed();
    on_edge(WindowEdge::Closed);
    state.report(elapsed)
}

impl Plan {
    fn validate(&self) -> Result<(), LoadError> {
        if !(1..=CLIENTS_MAX).contains(&self.clients) {
            return Err(LoadError::Plan("the number of clients must be between 1 and 100000"));
        }
        if !(1..=self.clients).contains(&self.connections) {
            return Err(LoadError::Plan("the number of connections must be between 1 and the number of clients"));
        }
        if !(1..=KEYS_MAX).contains(&self.shape.keys) {
            return Err(LoadError::Plan("the number of keys must be between 1 and 10000000000"));
        }
        if VALUE_BYTES_MAX < self.shape.value_bytes {
            return Err(LoadError::Plan("values must not exceed 1 MiB"));
        }
        if self.pace == (Pace::Scheduled { per_second: 0 }) {
            return Err(LoadError::Plan("a scheduled pace must be at least one operation per second"));
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Phase {
    WarmUp,
    Measured,
    Closed,
}

/// State shared by the clients of a run.
struct RunState {
    requests: Requests,
    pace: Pace,
    /// Exclusive upper bound of operation numbers.
    ops_max: u64,
    refusals_allowed: u64,
    /// The start time of operation 0 at a scheduled pace.
    epoch: Instant,
    next_op: AtomicU64,
    completed: AtomicU64,
    refused: AtomicU64,
    /// Whether a request has succeeded inside the window.
    has_measured: AtomicBool,
    phase: AtomicU8,
    /// When the window closes, wakes clients that are waiting for their scheduled start.
    closed: watch::Sender<bool>,
    latencies: [Mutex<[Latency; Rpc::ALL.len()]>; SHARDS],
}

impl RunState {
    fn new(plan: &Plan) -> Self {
        Self {
            requests: Requests::new(plan.shape),
            pace: plan.pace,
            ops_max: match plan.span {
                Span::Window { .. } => u64::MAX,
                Span::Count(ops) => ops,
            },
            refusals_allowed: plan.refusals_allowed,
            epoch: Instant::now(),
            next_op: AtomicU64::new(0),
            completed: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            has_measured: AtomicBool::new(false),
            phase: AtomicU8::new(Phase::WarmUp as u8),
            closed: watch::Sender::new(false),
            latencies: Default::default(),
        }
    }

    fn enter(&self, phase: Phase) {
        self.phase.store(phase as u8, Ordering::Release);
        self.closed.send_replace(phase == Phase::Closed);
    }

    fn is_in(&self, phase: Phase) -> bool {
        self.phase.load(Ordering::Acquire) == phase as u8
    }

    /// Claims the next operation number, or returns `None` when the run is over.
    fn take_op(&self) -> Option<u64> {
        if self.is_in(Phase::Closed) {
            return None;
        }
        let op = self.next_op.fetch_add(1, Ordering::Relaxed);
        (op < self.ops_max).then_some(op)
    }

    /// Waits for the operation's scheduled start and returns the instant from which its latency counts.
    ///
    /// That is the scheduled start if the client was still busy then, because the server caused the delay. It is the
    /// current time if only the timer was late. Returns `None` if the window closes first.
    async fn wait_for_start(&self, op: u64, closed: &mut watch::Receiver<bool>) -> Option<Instant> {
        let Pace::Scheduled { per_second } = self.pace else { return Some(Instant::now()) };
        let offset_nanos = u128::from(op) * 1_000_000_000 / u128::from(per_second);
        let due = self.epoch + Duration::from_nanos(u64::try_from(offset_nanos).ok()?);
        if due <= Instant::now() {
            return Some(due);
        }
        tokio::select! {
            () = sleep_until(due) => Some(Instant::now()),
            () = until_closed(closed) => None,
        }
    }

    fn on_message(&self, shard: usize, rpc: Rpc, latency: Duration) {
        self.completed.fetch_add(1, Ordering::Relaxed);
        if self.is_in(Phase::Measured) {
            self.latencies[shard].lock().expect("lock is not poisoned")[rpc as usize].record(latency);
            self.has_measured.store(true, Ordering::Relaxed);
        }
    }

    fn on_refused(&self, refusal: Refusal) -> Result<(), LoadError> {
        self.completed.fetch_add(1, Ordering::Relaxed);
        let count = self.refused.fetch_add(1, Ordering::Relaxed) + 1;
        if self.refusals_allowed < count { Err(LoadError::Refused { count, refusal }) } else { Ok(()) }
    }

    fn report(&self, elapsed: Duration) -> Result<Report, LoadError> {
        let mut by_rpc = <[Latency; Rpc::ALL.len()]>::default();
        for shard in &self.latencies {
            let shard = shard.lock().expect("lock is not poisoned");
            by_rpc.iter_mut().zip(shard.iter()).for_each(|(total, part)| total.merge(part));
        }
        let (completed, refused) = (self.completed.load(Ordering::Relaxed), self.refused.load(Ordering::Relaxed));
        let report = Report::new(elapsed, by_rpc, completed, refused);
        if report.requests() == 0 { Err(LoadError::NoResponses) } else { Ok(report) }
    }
}

/// Opens the connections sequentially.
async fn connect(plan: &Plan, access: &Access) -> Result<Vec<Caller>, CallError> {
    let mut callers = Vec::with_capacity(plan.connections);
    for server in plan.servers.into_iter().cycle().take(plan.connections) {
        callers.push(Caller::connect_as(server, access).await?);
    }
    Ok(callers)
}

/// One client's request loop. Only the first response of each method is verified.
async fn run_client(mut caller: Caller, state: Arc<RunState>, shard: usize) -> Result<(), LoadError> {
    let mut closed = state.closed.subscribe();
    let mut verified: Vec<Rpc> = Vec::new();
    while let Some(op) = state.take_op() {
        let Some(started) = state.wait_for_start(op, &mut closed).await else { break };
        let request = state.requests.generate(op);
        let rpc = request.rpc;
        let response = caller.call(request).await?;
        let latency = started.elapsed();
        match response {
            Response::Refused(refusal) => state.on_refused(refusal)?,
            Response::Message(message) => {
                state.on_message(shard, rpc, latency);
                if !verified.contains(&rpc) {
                    state.requests.verify(rpc, message)?;
                    verified.push(rpc);
                }
            }
        }
    }
    Ok(())
}

async fn until_closed(closed: &mut watch::Receiver<bool>) {
    while !*closed.borrow_and_update() {
        // The sender is part of the shared state that the waiting client holds.
        closed.changed().await.expect("the sender outlives the clients");
    }
}

type Clients = JoinSet<Result<(), LoadError>>;

/// Lets the clients run for `time`. Returns early on the first failure.
async fn run_for(clients: &mut Clients, time: Duration) -> Result<(), LoadError> {
    tokio::select! {
        () = sleep(time) => Ok(()),
        result = join_all(clients) => {
            result?;
            Err(LoadError::NoResponses)
        }
    }
}

/// Waits for all clients to finish. Fails if responses stop arriving.
async fn finish(clients: &mut Clients, state: &RunState) -> Result<(), LoadError> {
    let mut result = pin!(join_all(clients));
    loop {
        let completed = state.completed.load(Ordering::Relaxed);
        if let Ok(result) = timeout(STALL_TIMEOUT, result.as_mut()).await {
            return result;
        }
        if completed == state.completed.load(Ordering::Relaxed) {
            return Err(LoadError::Stalled);
        }
    }
}

async fn join_all(clients: &mut Clients) -> Result<(), LoadError> {
    while let Some(result) = clients.join_next().await {
        result??;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::requests::{KeyOrder, Workload};
    use super::*;

    fn plan() -> Plan {
        Plan {
            servers: [SocketAddr::from(([127, 0, 0, 1], 1)); 3],
            clients: 10,
            connections: 2,
            shape: Shape {
                workload: Workload::Put,
                key_order: KeyOrder::Sequential,
                keys: 10,
                value_bytes: 256,
                seed: 1,
            },
            span: Span::Count(100),
            pace: Pace::ClosedLoop,
            refusals_allowed: 0,
        }
    }

    #[test]
    fn invalid_plan_fails_validation() {
        assert!(plan().validate().is_ok());
        let shape = plan().shape;
        for invalid in [
            Plan { clients: 0, ..plan() },
            Plan { connections: 0, ..plan() },
            Plan { connections: 11, ..plan() },
            Plan { shape: Shape { keys: 0, ..shape }, ..plan() },
            Plan { shape: Shape { value_bytes: VALUE_BYTES_MAX + 1, ..shape }, ..plan() },
            Plan { pace: Pace::Scheduled { per_second: 0 }, ..plan() },
        ] {
            assert!(matches!(invalid.validate(), Err(LoadError::Plan(_))), "{invalid:?}");
        }
    }

    #[tokio::test]
    async fn late_operation_latency_counts_from_scheduled_start() {
        let state = RunState::new(&Plan { pace: Pace::Scheduled { per_second: 1_000_000_000 }, ..plan() });
        sleep(Duration::from_millis(1)).await;
        let mut closed = state.closed.subscribe();
        let started = state.wait_for_start(500_000, &mut closed).await;
        assert_eq!(started, Some(state.epoch + Duration::from_nanos(500_000)));
    }

    #[tokio::test]
    async fn waiting_client_stops_when_window_closes() {
        let state = RunState::new(&Plan { pace: Pace::Scheduled { per_second: 1 }, ..plan() });
        let mut closed = state.closed.subscribe();
        state.enter(Phase::Closed);
        assert_eq!(state.wait_for_start(1_000_000, &mut closed).await, None);
        assert_eq!(state.take_op(), None);
    }

    #[test]
    fn count_span_yields_exactly_that_many_operations() {
        let state = RunState::new(&Plan { span: Span::Count(3), ..plan() });
        let ops: Vec<u64> = std::iter::from_fn(|| state.take_op()).collect();
        assert_eq!(ops, [0, 1, 2]);
    }

    #[test]
    fn only_responses_inside_window_are_measured() {
        let state = RunState::new(&plan());
        state.on_message(0, Rpc::Put, Duration::from_millis(1));
        assert!(matches!(state.report(Duration::from_secs(1)), Err(LoadError::NoResponses)));
        state.enter(Phase::Measured);
        state.on_message(1, Rpc::Put, Duration::from_millis(1));
        state.on_message(3, Rpc::Range, Duration::from_millis(1));
        state.enter(Phase::Closed);
        state.on_message(1, Rpc::Put, Duration::from_millis(1));
        let report = state.report(Duration::from_secs(1)).expect("two requests were measured");
        assert_eq!((report.requests(), report.completed), (2, 4));
        assert_eq!(Rpc::ALL.map(|rpc| report.for_rpc(rpc).requests()), [1, 1, 0]);
    }

    #[test]
    fn exceeding_allowed_refusals_fails_the_run() {
        let state = RunState::new(&Plan { refusals_allowed: 1, ..plan() });
        let refusal = Refusal { code: 8, message: "too many requests".to_owned() };
        assert!(state.on_refused(refusal.clone()).is_ok());
        assert!(matches!(state.on_refused(refusal), Err(LoadError::Refused { count: 2, .. })));
    }
}
