//! The `check` command: etcdctl's two load tests, with the same workload sizes and pass thresholds.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand};
use detcd_proto::etcdserverpb as pb;
use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep_until};

use super::Context;
use super::process::Interrupt;
use crate::client::Client;
use crate::client::keys::{prefix_range, revision};
use crate::failure::{Exit, Outcome};
use crate::output::print_line;
use crate::output::progress::Progress;

/// Keeps the largest workload below the usual open file limit.
const WRITERS_PER_CONNECTION: usize = 5;
const PERF_SECONDS: u32 = 60;

/// Runs a load test against the cluster, reports the result, and deletes the test keys.
#[derive(Subcommand)]
pub(super) enum Check {
    /// Writes for one minute at 150, 1000, 8000 or 15000 puts per second.
    Perf {
        /// Prefix of the test keys. It must not contain any keys yet.
        #[arg(long, default_value = "/etcdctl-check-perf/")]
        prefix: String,
        #[command(flatten)]
        options: LoadOptions,
    },
    /// Writes 10 MB, 100 MB, 1 GB or 3 GB, and reports the memory growth of the first endpoint.
    Datascale {
        /// Prefix of the test keys. It must not contain any keys yet.
        #[arg(long, default_value = "/etcdctl-check-datascale/")]
        prefix: String,
        #[command(flatten)]
        options: LoadOptions,
    },
}

#[derive(Args)]
pub(super) struct LoadOptions {
    /// Workload size: s, m, l or xl.
    #[arg(long, default_value = "s")]
    load: String,
    /// Compacts the history of all keys after the test.
    #[arg(long)]
    auto_compact: bool,
    /// Defragments the endpoints after the test.
    #[arg(long)]
    auto_defrag: bool,
}

struct Load<'a> {
    prefix: &'a str,
    writers: usize,
    puts: u32,
    /// The puts are paced over this duration and stop when it ends. `None` writes as fast as possible.
    duration: Option<Duration>,
    key_bytes: usize,
    value: Bytes,
}

/// Latency statistics of the successful puts, in seconds, and error counts.
#[derive(Default)]
struct Results {
    count: f64,
    sum: f64,
    squares: f64,
    slowest: f64,
    elapsed: f64,
    errors: BTreeMap<String, u64>,
}

impl Check {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let (Self::Perf { prefix, options } | Self::Datascale { prefix, options }) = &self;
        let (writers, rate, keys) = match options.load.to_lowercase().as_str() {
            "s" | "small" => (50, 150, 10_000),
            "m" | "medium" => (200, 1_000, 100_000),
            "l" | "large" => (500, 8_000, 1_000_000),
            "xl" | "xlarge" => (1_000, 15_000, 3_000_000),
            _ => {
                return Err(Exit::UNSUPPORTED
                    .with_message(format!("unknown load option {}", options.load))
                    .hint("use s, m, l or xl"));
            }
        };
        let (client, (key, range_end)) = (context.client().await?, prefix_range(prefix.as_bytes()));
        if client.call(pb::RangeRequest { key, range_end, count_only: true, ..Default::default() }).await?.count > 0 {
            return Err(Exit::INVALID_INPUT
                .with_message(format!("prefix {prefix:?} has keys"))
                .hint("delete them, or choose another --prefix"));
        }
        let load = Load { prefix, writers, puts: keys, duration: None, key_bytes: 512, value: vec![0; 512].into() };
        let benchmark = async {
            match self {
                Self::Perf { .. } => perf(context, load, rate).await,
                Self::Datascale { .. } => datascale(context, &client, load).await,
            }
        };
        let mut interrupt = Interrupt::listen()?;
        let verdict = interrupt.run_cancellable(benchmark).await;
        let cleanup_result = interrupt.run_cancellable(options.clean_up(context, &client, prefix)).await;
        let (lines, has_passed) = verdict?;
        print_line(lines.join("\n"))?;
        cleanup_result?;
        if has_passed { Ok(()) } else { Err(Exit::ERROR.silent()) }
    }
}

async fn perf(context: &Context, load: Load<'_>, rate: u32) -> Outcome<(Vec<String>, bool)> {
    let duration = Some(Duration::from_secs(PERF_SECONDS.into()));
    let results = Load { puts: rate * PERF_SECONDS, duration, key_bytes: 256, value: vec![0; 1024].into(), ..load }
        .run(context)
        .await?;
    let throughput = results.count / results.elapsed;
    let count = results.count.max(1.0);
    let slowest = results.slowest;
    let deviation = (results.squares / count - (results.sum / count).powi(2)).max(0.0).sqrt();
    let mut lines = results.error_lines();
    let mut has_passed = results.errors.is_empty();
    let mut record_check = |is_ok: bool, pass_text: &str, fail_text: &str, value: String| {
        lines.push(format!("{} {value}", if is_ok { pass_text } else { fail_text }));
        has_passed &= is_ok;
    };
    record_check(
        throughput > 0.9 * f64::from(rate),
        "PASS: Throughput is",
        "FAIL: Throughput too low:",
        format!("{throughput:.0} writes/s"),
    );
    record_check(
        slowest <= 0.5,
        "PASS: Slowest request took",
        "Slowest request took too long:",
        format!("{slowest:.6}s"),
    );
    record_check(deviation <= 0.1, "PASS: Stddev is", "Stddev too high:", format!("{deviation:.6}s"));
    lines.push(if has_passed { "PASS" } else { "FAIL" }.to_owned());
    Ok((lines, has_passed))
}

async fn datascale(context: &Context, client: &Client, load: Load<'_>) -> Outcome<(Vec<String>, bool)> {
    const MEMORY: &str = "process_resident_memory_bytes";
    let memory = async || {
        client
            .metrics()
            .await?
            .value(MEMORY)
            .ok_or_else(|| Exit::ERROR.with_message(format!("the member does not export {MEMORY}")))
    };
    let (before, Load { puts, writers, .. }) = (memory().await?, &load);
    print_line(format!(
        "Start data scale check for work load [{puts} key-value pairs, 1024 bytes per key-value, {writers} concurrent clients]."
    ))?;
    let results = load.run(context).await?;
    if !results.errors.is_empty() {
        return Ok((results.error_lines(), false));
    }
    let megabytes = (memory().await? - before) / f64::from(1 << 20);
    Ok((vec![format!("PASS: Approximate system memory used : {megabytes:.2} MB.")], true))
}

impl Load<'_> {
    async fn run(&self, context: &Context) -> Outcome<Results> {
        let connecting = (0..self.writers / WRITERS_PER_CONNECTION).map(|index| {
            let mut endpoints = context.endpoints.clone();
            endpoints.rotate_left(index % context.endpoints.len());
            Client::new(context.config.clone(), endpoints)
        });
        let clients = try_join_all(connecting).await?;
        let results = RefCell::default();
        let next = Cell::new(0);
        let started = Instant::now();
        let writing =
            clients.iter().cycle().take(self.writers).map(|client| self.write(client, started, &next, &results));
        Progress::new("writing").during(join_all(writing)).await;
        Ok(Results { elapsed: started.elapsed().as_secs_f64(), ..results.take() })
    }

    async fn write(&self, client: &Client, started: Instant, next: &Cell<u32>, results: &RefCell<Results>) {
        while next.get() < self.puts && self.duration.is_none_or(|time| started.elapsed() < time) {
            let number = next.replace(next.get() + 1);
            if let Some(time) = self.duration {
                sleep_until(started + time * number / self.puts).await;
            }
            // Reverse the bits so that keys are not inserted in sorted order.
            let key = format!("{}{:-<width$x}", self.prefix, number.reverse_bits(), width = self.key_bytes).into();
            let sent_at = Instant::now();
            let result = client.call(pb::PutRequest { key, value: self.value.clone(), ..Default::default() }).await;
            let mut results = results.borrow_mut();
            let latency = sent_at.elapsed().as_secs_f64();
            match result {
                Ok(_) => results.add(latency),
                Err(error) => *results.errors.entry(error.to_string()).or_default() += 1,
            }
        }
    }
}

impl Results {
    fn add(&mut self, seconds: f64) {
        self.count += 1.0;
        self.sum += seconds;
        self.squares += seconds * seconds;
        self.slowest = self.slowest.max(seconds);
    }

    fn error_lines(&self) -> Vec<String> {
        let heading = (!self.errors.is_empty()).then(|| "FAIL: too many errors".to_owned());
        heading
            .into_iter()
            .chain(self.errors.iter().map(|(error, count)| format!("FAIL: ERROR({error}) -> {count}")))
            .collect()
    }
}

impl LoadOptions {
    async fn clean_up(&self, context: &Context, client: &Client, prefix: &str) -> Outcome {
        let (key, range_end) = prefix_range(prefix.as_bytes());
        let revision = revision(
            client.call_no_default_timeout(pb::DeleteRangeRequest { key, range_end, prev_kv: false }).await?.header,
        );
        if self.auto_compact {
            print_line(format!("Compacting with revision {revision}"))?;
            client.call_no_default_timeout(pb::CompactionRequest { revision, physical: true }).await?;
            print_line(format!("Compacted with revision {revision}"))?;
        }
        for endpoint in context.endpoints.iter().filter(|_| self.auto_defrag) {
            print_line(format!("Defragmenting {:?}", endpoint.name))?;
            context.client_for(endpoint).await?.call_no_default_timeout(pb::DefragmentRequest {}).await?;
            print_line(format!("Defragmented {:?}", endpoint.name))?;
        }
        Ok(())
    }
}
