//! Watchers beside writers: the latency from a put to its event, and what an event costs.

use super::context::ReferenceLoad;
use super::measure::{generator, metered, micros, millis};
use super::{Context, Measured, Scenario};
use crate::cluster::Kind;
use crate::load::watchers::{WatchTarget, WatcherPlan, WatcherPool};
use crate::load::{LoadError, Pace, Plan, Shape, WindowEdge, Workload, run};
use crate::report::results::{Goal, figure};

const WIDE_WATCHERS: usize = 6;
const WIDE_VALUE_BYTES: usize = 2_000;

#[derive(Clone, Copy)]
struct WatchLoad {
    target: WatchTarget,
    watchers: usize,
    streams: usize,
    writers: usize,
    shape: Shape,
    pace: Pace,
}

pub(super) fn scenarios<'a>(context: &'a Context<'a>) -> Vec<Scenario<'a>> {
    let options = context.options;
    let shape = context.shape(Workload::TimestampedPut);
    let writers = context.clients;
    let fanout = |name, target, watchers, per_second| {
        let (streams, keys) = match target {
            WatchTarget::OwnKey => (options.scaled(100, 4), watchers as u64),
            WatchTarget::SameKey => (options.scaled(100, 4), 1),
            WatchTarget::AllKeys | WatchTarget::AllKeysWithPrevious => (watchers, shape.keys),
        };
        let description = format!(
            "{watchers} watchers on {streams} streams, and {per_second} puts per second to watched keys. CPU is the \
             server's time per delivered event, including the event's share of the put."
        );
        let pace = Pace::Scheduled { per_second };
        let load = WatchLoad { target, watchers, streams, writers, shape: Shape { keys, ..shape }, pace };
        Scenario::new(name, description, move |kind| watch(context, kind, load)).at_most_of_etcd("CPU µs/event", 0.4)
    };
    let latency_description = format!(
        "ten watchers of all keys, while {writers} clients put at half of etcd's capacity (measured beforehand). \
         Latency runs from the creation of a put to the arrival of its event."
    );
    let latency = move |kind| async move {
        let pace = Pace::Scheduled { per_second: context.half_capacity(ReferenceLoad::Puts { members: 1 }).await? };
        let load = WatchLoad { target: WatchTarget::AllKeys, watchers: 10, streams: 10, writers, shape, pace };
        watch(context, kind, load).await
    };
    let per_second = options.rate.unwrap_or_else(|| options.scaled(2_000, 100));
    vec![
        fanout("fanout, one prefix", WatchTarget::AllKeys, options.scaled(1_000, 20), 40),
        fanout("fanout, own keys", WatchTarget::OwnKey, options.scaled(10_000, 100), options.scaled(4_000, 400)),
        fanout(
            "watchers of one key each",
            WatchTarget::OwnKey,
            options.scaled(100_000, 200),
            options.scaled(2_000, 200),
        ),
        fanout("watchers of the same key", WatchTarget::SameKey, options.scaled(10_000, 100), options.scaled(2, 10)),
        Scenario::new("watch latency", latency_description, latency),
        wide(context, "wide watches at a fixed rate", Pace::Scheduled { per_second }),
        wide(context, "wide watches in a closed loop", Pace::ClosedLoop)
            .goal("puts/s", Goal::AtLeastOf(Kind::Etcd, 2.0)),
    ]
}

/// A few watchers of all keys that must keep up with heavy writers, as the watch caches of Kubernetes do.
fn wide<'a>(context: &'a Context<'a>, name: &str, pace: Pace) -> Scenario<'a> {
    let writers = context.options.scaled(500, 10);
    let shape = Shape { value_bytes: WIDE_VALUE_BYTES, ..context.shape(Workload::TimestampedPut) };
    let rate = match pace {
        Pace::Scheduled { per_second } => format!("at {per_second} puts per second"),
        Pace::ClosedLoop => "in a closed loop".to_owned(),
    };
    let description = format!(
        "{writers} clients overwrite {} keys with values of {WIDE_VALUE_BYTES} bytes, {rate}. {WIDE_WATCHERS} more, \
         each on its own connection, watch all keys with `prev_kv`. Events that arrive after the last put count too.",
        shape.keys,
    );
    let target = WatchTarget::AllKeysWithPrevious;
    let load = WatchLoad { target, watchers: WIDE_WATCHERS, streams: WIDE_WATCHERS, writers, shape, pace };
    Scenario::new(name, description, move |kind| watch(context, kind, load))
        .goal("put to event p99 ms", Goal::AtMost(1e3))
}

async fn watch(context: &Context<'_>, kind: Kind, load: WatchLoad) -> Measured {
    let WatchLoad { target, watchers, streams, writers, shape, pace } = load;
    let server = context.cluster(kind, 1).await?;
    if target == WatchTarget::AllKeysWithPrevious {
        context.preload(&server, server.access(), shape).await?;
    }
    let connections = streams.min(context.options.connections_max.into());
    let pool =
        WatcherPool::start(WatcherPlan { server: server.address(), connections, streams, watchers, target }).await?;
    // A server may refuse puts so that its watchers keep up. The report shows how many.
    let plan = Plan { pace, refusals_allowed: u64::MAX, ..context.plan(&server, writers, shape) };
    let mut events = 0..0;
    let (report, cost) = metered(&server, async |on_edge| {
        let on_edge = |edge| {
            on_edge(edge);
            match edge {
                WindowEdge::Opened => {
                    events.start = pool.events();
                    pool.set_recording(true);
                }
                WindowEdge::Closed => events.end = pool.events(),
            }
        };
        run(&plan, on_edge).await
    })
    .await?;
    let latency = pool.finish(report.completed - report.refused).await?;
    if latency.requests() == 0 {
        return Err(LoadError::NoResponses.into());
    }
    let events = events.end - events.start;
    Ok(vec![
        figure("puts/s", 0, report.per_second()),
        figure("put p99 ms", 2, millis(&report.latency, 0.99)),
        figure("puts refused", 0, report.refused as f64),
        figure("events/s", 0, events as f64 / report.elapsed.as_secs_f64()),
        figure("put to event p50 ms", 2, millis(&latency, 0.5)),
        figure("put to event p99 ms", 2, millis(&latency, 0.99)),
        figure("CPU µs/event", 2, micros(cost.server, events)),
        figure("server, cores busy", 2, cost.server_cores()),
        generator(cost),
    ])
}
