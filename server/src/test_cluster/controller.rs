//! Executes control requests and chaos steps one at a time, and logs each.

use std::collections::VecDeque;
use std::io::Write as _;
use std::time::SystemTime;

use detcd_common::log::{LineQueue, timestamp};
use detcd_embed::{Fault, TestCluster};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use super::chaos::Schedule;
use super::command::Command;

const HISTORY_MAX: usize = 1_000;

pub(super) struct Call {
    pub(super) text: String,
    pub(super) reply: oneshot::Sender<Result<Value, String>>,
}

struct Chaos {
    seed: u64,
    schedule: Schedule,
    due: Instant,
    text: String,
}

impl Chaos {
    fn at_next_step(seed: u64, mut schedule: Schedule) -> Self {
        let (delay, text) = schedule.next_step();
        Self { seed, schedule, due: Instant::now() + delay, text }
    }
}

pub(super) struct Controller {
    cluster: TestCluster,
    chaos: Option<Chaos>,
    history: VecDeque<Value>,
    /// A queue, so that a test that never reads the pipe cannot block the cluster.
    stdout: LineQueue,
}

impl Controller {
    pub(super) const fn new(cluster: TestCluster, stdout: LineQueue) -> Self {
        Self { cluster, chaos: None, history: VecDeque::new(), stdout }
    }

    pub(super) async fn run(mut self, mut calls: mpsc::Receiver<Call>) {
        loop {
            let due = self.chaos.as_ref().map(|chaos| chaos.due);
            tokio::select! {
                call = calls.recv() => {
                    let Some(Call { text, reply }) = call else { return };
                    let _ = reply.send(self.execute(&text, None).await);
                }
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => self.step_chaos().await,
            }
        }
    }

    async fn step_chaos(&mut self) {
        let Some(Chaos { seed, schedule, text, .. }) = self.chaos.take() else { return };
        // A failed step is logged, and the schedule continues unchanged.
        let _ = self.execute(&text, Some(seed)).await;
        self.chaos = Some(Chaos::at_next_step(seed, schedule));
    }

    /// `seed` is set for a chaos step.
    async fn execute(&mut self, text: &str, seed: Option<u64>) -> Result<Value, String> {
        let mut event = json!({ "time": timestamp(SystemTime::now()), "command": text });
        let result = match Command::parse(text)? {
            Command::Status => return Ok(self.status().await),
            Command::Inject(fault) => self.inject(fault, &mut event).await,
            Command::Backup => self.cluster.backup().await,
            Command::Heal => {
                self.chaos = None;
                self.cluster.heal().await
            }
            Command::Reset => {
                (self.chaos, self.history) = Default::default();
                self.cluster.reset().await
            }
            Command::Chaos(config) => {
                let result = self.cluster.heal().await;
                let seed = config.seed;
                let members = self.cluster.endpoints().len();
                self.chaos = result.is_ok().then(|| Chaos::at_next_step(seed, Schedule::new(config, members)));
                result
            }
        };
        if let Some(seed) = seed {
            event["seed"] = seed.into();
        }
        if let Err(error) = &result {
            event["error"] = error.to_string().into();
        }
        let _ = self.stdout.write_all(format!("{event}\n").as_bytes());
        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back(event.clone());
        result.map(|()| event).map_err(|error| error.to_string())
    }

    /// Adds the member that became unavailable, if any, to `event`.
    async fn inject(&mut self, fault: Fault, event: &mut Value) -> Result<(), detcd_embed::Error> {
        let before = self.cluster.available();
        self.cluster.inject(fault).await?;
        if let Some(index) = before.into_iter().find(|index| !self.cluster.available().contains(index)) {
            event["member"] = index.into();
            event["endpoint"] = self.cluster.endpoints().swap_remove(index).into();
        }
        Ok(())
    }

    async fn status(&self) -> Value {
        json!({
            "leader": self.cluster.leader().await.ok(),
            "endpoints": self.cluster.endpoints(),
            "available": self.cluster.available(),
            "seed": self.chaos.as_ref().map(|chaos| chaos.seed),
            "history": self.history,
        })
    }
}
