//! Scenarios on a preloaded store: memory and disk usage, restart time, and latency under background load.

use std::time::Duration;

use super::context::ReferenceLoad;
use super::dataset::Contents;
use super::measure::{generator, millis, requests_in};
use super::{Context, Measured, Scenario};
use crate::cluster::Kind;
use crate::host::process::{anonymous_bytes, disk_bytes, store_bytes};
use crate::load::background_load::{BackgroundLoad, BackgroundRunner};
use crate::load::requests::Rpc;
use crate::load::tenants::NOISY_RATE;
use crate::load::{Access, Latency, LoadError, Pace, Plan, Span, WindowEdge, run_as, tenants, users};
use crate::report::results::{Goal, figure};

/// Size of a large range's result.
const LARGE_RANGE_BYTES: u64 = 10_000_000;
/// If a background load has not completed after this many windows, the measurement stops there.
const WINDOWS_MAX: u32 = 12;

pub(super) fn scenarios<'a>(context: &'a Context<'a>) -> Vec<Scenario<'a>> {
    let store = |name, contents: Contents| {
        let description = format!(
            "{} 16-byte keys with 256-byte values are put once by 1000 clients, then the server is restarted. Memory \
             is `RssAnon`, which excludes mapped files. It is sampled {} s after the last put (once) and as soon as \
             the restarted server is ready. Disk is allocated space: for the whole data directory (store, WAL \
             including preallocated segments, Raft snapshots) and for the store alone (`member/lmdb`, \
             `member/snap/db`). The restart is timed from process start to the first 200 from `/readyz`, with a warm \
             page cache.",
            contents.keys(context.options.dataset),
            context.settle.as_secs_f64(),
        );
        Scenario::new(name, description, move |kind| footprint(context, kind, contents))
            .at_most_of_etcd("anonymous memory MB, after the puts", 1.0 / 3.0)
            .at_most_of_etcd("anonymous memory MB, restarted", 1.0 / 3.0)
            .at_most_of_etcd("disk MB, store and log", 1.3)
            .at_most_of_etcd("start to `/readyz`, s", 0.1)
    };
    let mut scenarios = vec![store("store", Contents::Keys), store("ten times the data", Contents::ManyKeys)];
    scenarios.extend(background_scenarios(context));
    scenarios
}

fn background_scenarios<'a>(context: &'a Context<'a>) -> Vec<Scenario<'a>> {
    let clients = context.clients;
    let history = context.shape_on(Contents::History);
    let on_history = |name, action: &str, load| during(context, name, Contents::History, action, move |_| load);
    // Leaves one revision per key.
    let compaction = |revision| BackgroundLoad::Compaction { revision };
    let late_watcher =
        move |upto: i64| BackgroundLoad::LateWatcher { from: (upto - history.keys.cast_signed()).max(1), upto };
    let all_keys = context.shape_on(Contents::Keys);
    let bytes_min = all_keys.keys * all_keys.value_bytes as u64;
    let whole_range = move |_| BackgroundLoad::WholeRange { bytes_min, is_sorted_in_txn: false };
    let sorted_range = move |_| BackgroundLoad::WholeRange { bytes_min, is_sorted_in_txn: true };
    let sorted = "all keys are read once, by descending mod revision, by a range inside a transaction";
    let keys = (LARGE_RANGE_BYTES / history.value_bytes as u64).min(history.keys).cast_signed();
    let watchers = context.options.scaled(100, 5);
    let stuck = format!("{watchers} watchers of all keys, each on its own connection, never read");
    let per_second = context.options.scaled(1_000, 100);
    let logins = format!(
        "{per_second} wrong passwords per second are tried for the clients' user (`inf`: the clients got no more \
         responses)"
    );
    let noisy = format!(
        "{clients} more clients put as fast as they can, under a prefix limited to {NOISY_RATE} requests per second; \
         the others use nine prefixes with quotas (etcd has none)"
    );
    vec![
        during(context, "compaction", Contents::History, "half of the revisions are compacted", compaction),
        during(context, "hot compaction", Contents::Hot, "all but each key's last revision are compacted", compaction),
        on_history("defragmentation", "the store is defragmented", BackgroundLoad::Defragmentation),
        on_history("snapshot", "one snapshot is downloaded", BackgroundLoad::Snapshot),
        on_history("stuck watchers", &stuck, BackgroundLoad::StuckWatchers { watchers }),
        during(context, "late watcher", Contents::History, "a watcher of all keys starts halfway back", late_watcher),
        on_history("large range", "10 MB are read by one range every second", BackgroundLoad::LargeRange { keys }),
        during(context, "whole range", Contents::Keys, "all keys are read once, by one range", whole_range),
        during(context, "sorted range", Contents::Keys, sorted, sorted_range),
        on_history("wrong passwords", &logins, BackgroundLoad::WrongPasswords { per_second }),
        on_history("noisy tenant", &noisy, BackgroundLoad::NoisyTenant { clients }),
    ]
}

/// `load` maps the dataset's last revision to the background load, which `action` describes.
fn during<'a>(
    context: &'a Context<'a>,
    name: &str,
    contents: Contents,
    action: &str,
    load: impl Fn(i64) -> BackgroundLoad + Copy + 'a,
) -> Scenario<'a> {
    let shape = context.shape_on(contents);
    let seconds = context.window.as_secs_f64();
    let description = format!(
        "{} clients send half puts and half linearizable single-key reads, at half of etcd's capacity (measured \
         beforehand). The store has {} revisions of {} keys, with values of {} bytes. {seconds} s without background \
         load, then {seconds} s (repeated until that load completes) while {action}. Latency counts from a request's \
         scheduled start.",
        context.clients, context.options.dataset, shape.keys, shape.value_bytes,
    );
    Scenario::new(format!("during {name}"), description, move |kind| under_load(context, kind, contents, load))
        .goal("put p99, during / before", Goal::AtMost(1.5))
        .goal("range p99, during / before", Goal::AtMost(1.5))
        .goal("requests refused", Goal::AtMost(0.0))
}

async fn footprint(context: &Context<'_>, kind: Kind, contents: Contents) -> Measured {
    let dataset = context.dataset(kind, contents).await?;
    let data = dataset.path();
    let disk = disk_bytes(&data)?;
    let store = store_bytes(&data)?;
    let (server, start_time) = context.start_on(kind, &data).await?;
    let restarted = anonymous_bytes(server.process_ids()[0])?;
    server.stop().await?;
    let megabytes = |name, bytes: u64| figure(name, 0, bytes as f64 / 1e6);
    Ok(vec![
        megabytes("anonymous memory MB, after the puts", dataset.anonymous_bytes),
        megabytes("anonymous memory MB, restarted", restarted),
        megabytes("disk MB, store and log", disk),
        megabytes("disk MB, store alone", store),
        figure("start to `/readyz`, s", 3, start_time.as_secs_f64()),
    ])
}

/// Measures latency at half of etcd's capacity, first without and then with a background load.
async fn under_load(
    context: &Context<'_>,
    kind: Kind,
    contents: Contents,
    load: impl Fn(i64) -> BackgroundLoad,
) -> Measured {
    let rate = context.half_capacity(ReferenceLoad::Mixed).await?;
    let dataset = context.dataset(kind, contents).await?;
    let load = load(dataset.revision);
    let copy = dataset.copy(&context.options.directory)?;
    let (server, _) = context.start_on(kind, &copy.path().join("data")).await?;
    let has_logins = matches!(load, BackgroundLoad::WrongPasswords { .. });
    let access =
        if has_logins { users::enable_auth(server.address(), server.access()).await? } else { Access::default() };
    let mut shape = context.shape_on(contents);
    if let BackgroundLoad::NoisyTenant { .. } = load {
        shape.keys = tenants::quiet_keys(shape.keys);
        tenants::set_quotas(server.address(), shape.keys).await?;
    }
    let pace = Pace::Scheduled { per_second: rate };
    let plan = Plan { pace, span: requests_in(context.window, rate), ..context.plan(&server, context.clients, shape) };
    run_as(&Plan { span: requests_in(context.options.warm_up(), rate), ..plan }, &access, |_| ()).await?;
    let quiet = run_as(&plan, &access, |_| ()).await?;

    let runner = BackgroundRunner::start(server.address(), load).await?;
    let meter = server.meter()?;
    // A server starved by password checks could take hours to complete a fixed request count.
    let span = if has_logins { Span::Window { warm_up: Duration::ZERO, measured: context.window } } else { plan.span };
    let tolerant = Plan { span, refusals_allowed: u64::MAX, ..plan };
    let mut latencies = [("put", Rpc::Put), ("range", Rpc::Range)].map(|(unit, rpc)| (unit, rpc, Latency::default()));
    let mut refused = 0;
    let mut is_stuck = false;
    for index in 0..WINDOWS_MAX {
        let on_edge = |edge| {
            if index == 0 && edge == WindowEdge::Opened {
                runner.begin();
            }
        };
        let report = match run_as(&tolerant, &access, on_edge).await {
            Ok(report) => report,
            Err(LoadError::Stalled | LoadError::NoResponses) if has_logins => {
                is_stuck = true;
                break;
            }
            // Prefer the background load's error: an unimplemented method explains the failed run.
            Err(error) => return Err(runner.stop().err().unwrap_or(error).into()),
        };
        latencies.iter_mut().for_each(|(_, rpc, latency)| latency.merge(report.for_rpc(*rpc)));
        refused += report.refused;
        if !load.is_finite() || runner.is_finished() {
            break;
        }
    }
    let cost = meter.read()?;
    let operation = runner.stop()?.first().map_or(f64::NAN, Duration::as_secs_f64);

    let mut figures = Vec::new();
    for (unit, rpc, latency) in latencies {
        let before = millis(quiet.for_rpc(rpc), 0.99);
        let during = if is_stuck { f64::INFINITY } else { millis(&latency, 0.99) };
        figures.push(figure(format!("{unit} p99 ms, before"), 2, before));
        figures.push(figure(format!("{unit} p99 ms, during"), 2, during));
        figures.push(figure(format!("{unit} p99, during / before"), 2, during / before));
    }
    figures.push(figure("requests refused", 0, refused as f64));
    figures.extend([figure("background operation, s", 2, operation), generator(cost)]);
    Ok(figures)
}
