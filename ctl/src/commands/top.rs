//! The `top` command.
//!
//! It reads all keys once and then tracks their changes with a watch. Members therefore keep no statistics while `top`
//! is not running, and the command also works against etcd.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use detcd_core::mvcc::key_range::KeyRange;
use detcd_proto::mvccpb::KeyValue;
use detcd_proto::{detcdpb, etcdserverpb as pb};
use futures_util::future::join_all;

use super::Context;
use super::keyboard::Keyboard;
use super::process::Interrupt;
use crate::client::Client;
use crate::client::keys::prefix_range;
use crate::client::rpc::Rpc;
use crate::client::watcher::Watcher;
use crate::command_line::duration;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::json::Object;
use crate::output::progress::Progress;
use crate::output::screen::Screen;
use crate::output::{Format, print};
use crate::text::{self, eprint_line};
use crate::usage::{self, Section, Usage, UsageOptions};

/// The maximum number of pages of watched ranges to read from each member.
const PAGES_MAX: usize = 1_000;

/// Shows live storage use and load by prefix, key, lease, client, watcher and request method.
///
/// It reads all keys and values once. To include history, run detcdutl top on a snapshot.
#[derive(Args)]
pub(super) struct Top {
    #[command(flatten)]
    options: UsageOptions,
    /// Sampling interval for writes and requests.
    #[arg(long, default_value = "2s", value_parser = duration, value_name = "TIME")]
    interval: Duration,
    /// Number of reports; 0 means unlimited. By default, runs until q or Ctrl-C on a terminal and prints one report
    /// otherwise.
    #[arg(short = 'n', long)]
    count: Option<u64>,
    /// Counts clients, watchers and requests on all cluster members instead of only --endpoints.
    #[arg(long)]
    cluster: bool,
}

/// Members keep counting writes per client for one interval plus this many seconds.
const TRACKING_GRACE_SECONDS: u64 = 60;

/// A member and its counters from the previous poll.
struct Member {
    client: Client,
    /// Request counts by gRPC method.
    requests: Option<BTreeMap<String, u64>>,
    writers: Option<BTreeMap<ClientColumn, u64>>,
}

/// A client name and a column index in its table row.
type ClientColumn = (String, usize);

impl Top {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await?;
        let prefix = &self.options.prefix.0;
        // Fail fast here, because the calls below wait indefinitely for a member and a leader.
        client.call(pb::RangeRequest { key: prefix_range(prefix).0, count_only: true, ..Default::default() }).await?;
        let usage = RefCell::new(Usage::default());
        let mut progress = Progress::new("reading");
        let mut keys = 0_u64;
        // A deleted key has version 0.
        let record =
            |kv: KeyValue| usage.borrow_mut().on_write(&kv.key, (kv.version > 0).then_some(&kv.value), kv.lease);
        let read = async move |kv| {
            record(kv);
            keys += 1;
            progress.show(|| format!("key {keys}"));
            Ok(())
        };
        let mut watcher = Watcher::for_prefix(&client, prefix, client.scan(prefix, read).await? + 1);
        usage.borrow_mut().reset_writes();
        let watching = async {
            loop {
                watcher.events().await?.into_iter().filter_map(|event| event.kv).for_each(record);
            }
        };
        let quit = async {
            let is_interactive = context.printer.is_terminal && self.count.is_none_or(|count| count == 0);
            let Some(keyboard) = is_interactive.then(Keyboard::open).flatten() else {
                return std::future::pending().await;
            };
            // A signal must not end the process before the terminal's mode is restored.
            let mut interrupt = Interrupt::listen()?;
            tokio::select! {
                () = keyboard.quit() => Ok(()),
                () = interrupt.wait() => Ok(()),
            }
        };
        tokio::select! {
            failed = watching => failed,
            result = quit => result,
            result = self.report(context, &client, &usage) => result,
        }
    }

    async fn report(&self, context: &Context, client: &Client, usage: &RefCell<Usage>) -> Outcome {
        let printer = context.printer;
        let mut started = Instant::now();
        let (mut members, mut unreachable_members) = (Vec::new(), Vec::new());
        for endpoint in context.members(self.cluster).await? {
            match context.client_for(&endpoint).await {
                Ok(client) => members.push(Member { client, requests: None, writers: None }),
                Err(failure) => unreachable_members.push(format!("skipping {}: {}", endpoint.name, failure.message)),
            }
        }
        join_all(members.iter_mut().map(Member::poll_requests)).await;
        join_all(members.iter_mut().map(|member| member.poll_writes(self.interval))).await;
        let count = self.count.unwrap_or_else(|| (!printer.is_terminal).into());
        for round in 0..if count == 0 { u64::MAX } else { count } {
            tokio::time::sleep(self.interval).await;
            let mut omissions = unreachable_members.clone();
            let writes = sum_counts(
                join_all(members.iter_mut().map(|member| member.poll_writes(self.interval))).await,
                &mut omissions,
            );
            let mut requests =
                sum_counts(join_all(members.iter_mut().map(Member::poll_requests)).await, &mut omissions);
            // Leave out this command's own calls. Its Status call counts in the next round.
            requests.retain(|method, _| !["Writers", "WatchedRanges"].contains(&method.as_str()));
            requests.entry("Status".to_owned()).and_modify(|calls| *calls = calls.saturating_sub((round > 0).into()));
            let watched = sum_counts(
                join_all(members.iter().map(|member| member.watched_ranges(self.interval))).await,
                &mut omissions,
            );
            let status = client.call(pb::StatusRequest {}).await?;
            let mut usage = usage.borrow_mut();
            let mut sections = usage.sections(&self.options);
            sections.extend([self.clients(writes), self.watchers(&usage, watched), self.requests(requests)]);
            let mut notes = Vec::from_iter(omissions.iter().map(|omission| format!("Note: {omission}")));
            let mut screen = None;
            if count == 0 && printer.is_terminal && printer.format != Format::Json {
                if let Some((remaining, notes_shown)) = Screen::of_stdout().map(|full| full.reserve_footer(&notes)) {
                    screen = Some(remaining);
                    notes.truncate(notes_shown);
                }
                print(b"\x1b[H\x1b[2J")?;
            }
            let (summary, summary_json) =
                summary(&usage, &status, std::mem::replace(&mut started, Instant::now()).elapsed());
            usage::print(printer, &summary, summary_json, &sections, screen)?;
            notes.iter().for_each(eprint_line);
            usage.reset_writes();
        }
        Ok(())
    }

    /// Estimates the events and bytes sent for each watched range, ignoring watch filters.
    fn watchers(&self, usage: &Usage, mut watched: BTreeMap<(Bytes, Bytes), u64>) -> Section {
        // Exclude this command's own watcher.
        watched.entry(prefix_range(&self.options.prefix.0)).and_modify(|watchers| *watchers -= 1);
        let changed = usage.changed();
        let rows = watched.into_iter().filter(|(_, watchers)| *watchers > 0).map(|((key, end), watchers)| {
            let sum = changed.totals(&KeyRange::parse(&key, &end));
            let first = text::one_line(&key);
            let name = match (&key[..], &end[..]) {
                (_, b"") => first,
                (b"\0", b"\0") => "*".to_owned(),
                (_, b"\0") => first + " and all behind it",
                _ if prefix_range(&key).1 == end => first + "*",
                _ => format!("{first} to {}", text::one_line(&end)),
            };
            (vec![watchers, watchers * sum.writes, watchers * sum.written], name)
        });
        let rows = self.options.top_rows(rows, |(values, _)| (values[2], values[0])).collect();
        Section { name: "watched", header: &["watchers", "events", "sent", "watched"], rows }
    }

    fn clients(&self, writes: BTreeMap<ClientColumn, u64>) -> Section {
        let mut clients = BTreeMap::<String, [u64; 2]>::new();
        for ((name, column), value) in writes.into_iter().filter(|(_, value)| *value > 0) {
            clients.entry(name).or_default()[column] = value;
        }
        let rows = clients.into_iter().map(|(name, values)| (values.to_vec(), name));
        let rows = self.options.top_rows(rows, |(values, _)| values[1]).collect();
        Section { name: "clients", header: &["writes", "sent", "client"], rows }
    }

    fn requests(&self, requests: BTreeMap<String, u64>) -> Section {
        let rows = self.options.top_rows(requests.into_iter().filter(|(_, count)| *count > 0), |(_, count)| *count);
        Section {
            name: "methods",
            header: &["requests", "method"],
            rows: rows.map(|(name, count)| (vec![count], name)).collect(),
        }
    }
}

fn summary(usage: &Usage, status: &pb::StatusResponse, elapsed: Duration) -> (String, Object) {
    let totals = usage.totals(&KeyRange::all());
    let seconds = format!("{:.1}", elapsed.as_secs_f64());
    let [size, in_use] = [status.db_size, status.db_size_in_use].map(i64::unsigned_abs);
    let lines = format!(
        "{} keys hold {}. The store has {}, of which {} is in use, history included.\nIn the last {seconds} s: {} writes of {}.",
        totals.keys,
        text::size(totals.bytes),
        text::size(size),
        text::size(in_use),
        totals.writes,
        text::size(totals.written),
    );
    (lines, totals.json().with("seconds", seconds).with("db_size", size).with("db_size_in_use", in_use))
}

/// Sums the members' counters, and appends the errors of failed members to `omissions`.
fn sum_counts<K: Ord>(results: Vec<Outcome<Vec<(K, u64)>>>, omissions: &mut Vec<String>) -> BTreeMap<K, u64> {
    let mut sum = BTreeMap::new();
    for result in results {
        match result {
            Ok(counts) => counts.into_iter().for_each(|(key, count)| *sum.entry(key).or_default() += count),
            Err(failure) => omissions.push(failure.message),
        }
    }
    sum
}

impl Member {
    async fn poll_requests(&mut self) -> Outcome<Vec<(String, u64)>> {
        let previous = self.requests.take();
        let (metrics, mut current) = (self.client.metrics().await?, BTreeMap::<String, u64>::new());
        for (method, count) in metrics.by_label("grpc_server_msg_received_total", "grpc_method") {
            *current.entry(method.to_owned()).or_default() += count as u64;
        }
        Ok(counter_deltas(previous, self.requests.insert(current)))
    }

    async fn poll_writes(&mut self, interval: Duration) -> Outcome<Vec<(ClientColumn, u64)>> {
        let previous = self.writers.take();
        let seconds = interval.as_secs() + TRACKING_GRACE_SECONDS;
        let writers = self.query("clients", detcdpb::WritersRequest { seconds }, interval).await?.writers;
        let current = writers.into_iter().flat_map(|detcdpb::Writer { user, address, requests, bytes }| {
            let name = match (user.is_empty(), address.is_empty()) {
                (true, true) => "others".to_owned(),
                (true, false) => address,
                (false, _) => format!("{} at {address}", text::one_line(user.as_bytes())),
            };
            [((name.clone(), 0), requests), ((name, 1), bytes)]
        });
        Ok(counter_deltas(previous, self.writers.insert(current.collect())))
    }

    async fn watched_ranges(&self, timeout: Duration) -> Outcome<Vec<((Bytes, Bytes), u64)>> {
        let mut ranges = Vec::new();
        let mut after = 0;
        for _ in 0..PAGES_MAX {
            let page = self.query("watchers", detcdpb::WatchedRangesRequest { after }, timeout).await?.ranges;
            let Some(last) = page.last() else { return Ok(ranges) };
            after = last.id;
            ranges.extend(page.into_iter().map(|range| ((range.key, range.range_end), range.watchers)));
        }
        Err(self.omission("watchers", "too many watched ranges"))
    }

    /// Sends a diagnostics request. A member that is down delays the report by at most `timeout` or one second,
    /// whichever is longer.
    async fn query<R: Rpc>(&self, subject: &str, request: R, timeout: Duration) -> Outcome<R::Response> {
        match self.client.with_timeout(Some(timeout.max(Duration::from_secs(1))), self.client.call(request)).await {
            Err(error) if error.is_unimplemented() => Err(self.omission(subject, "etcd does not report them")),
            result => result.map_err(|error| self.omission(subject, &error.to_string())),
        }
    }

    fn omission(&self, subject: &str, cause: &str) -> Failure {
        Exit::ERROR.with_message(format!("the {subject} of {} are omitted: {cause}", self.client.name()))
    }
}

/// Returns the increase of each counter, or zero if there is no previous sample.
fn counter_deltas<K: Clone + Ord>(before: Option<BTreeMap<K, u64>>, current: &BTreeMap<K, u64>) -> Vec<(K, u64)> {
    let before = |key| before.as_ref().unwrap_or(current).get(key).copied().unwrap_or_default();
    current.iter().map(|(key, count)| (key.clone(), count.saturating_sub(before(key)))).collect()
}
