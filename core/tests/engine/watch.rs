//! Property tests of the watch machinery against reference implementations.
//!
//! The interval tree is compared with a list, fragmentation with etcd's loop, and all watchers together with the full
//! history. The last test covers full streams, chunks of any size, window overflow and compactions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use detcd_core::apply::EventKind;
use detcd_core::mvcc::{KeyRange, KeyValue};
use detcd_core::watch::interval::Intervals;
use detcd_core::watch::{
    Change, Create, CreateError, Delivery, Filter, HistoryChunk, Payload, PreviousValue, RevisionEvents, SendResult,
    StreamId, WatchOptions, WatcherId, Watchers, fragment,
};
use proptest::prelude::*;

fn key() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(b'a'..b'd', 1..3).prop_map(Bytes::from)
}

fn range_end() -> impl Strategy<Value = Bytes> {
    prop_oneof![Just(Bytes::new()), Just(Bytes::from_static(b"\0")), key(), key()]
}

/// A non-empty key range.
fn range() -> impl Strategy<Value = KeyRange> {
    (key(), key(), any::<bool>()).prop_filter_map("empty", |(key, end, open)| {
        let end = if open { Bytes::from_static(b"\0") } else { end };
        (open || key < end).then(|| KeyRange::parse(&key, &end))
    })
}

proptest! {
    #[test]
    fn interval_tree_matches_linear_search(
        steps in prop::collection::vec((range(), any::<bool>()), 1..200),
        probes in prop::collection::vec(key(), 10),
    ) {
        let (mut tree, mut list) = (Intervals::default(), Vec::<(KeyRange, u64)>::new());
        for (number, (span, is_insert)) in (1_u64..).zip(steps) {
            let existing = list.iter().position(|(other, _)| *other == span);
            prop_assert_eq!(tree.get(&span), existing.map(|index| list[index].1));
            match existing {
                Some(index) if !is_insert => {
                    list.remove(index);
                    tree.remove(&span);
                }
                None if is_insert => {
                    tree.insert(&span, number);
                    list.push((span, number));
                }
                _ => {}
            }
            for probe in &probes {
                let mut actual = BTreeSet::new();
                tree.stab(probe, &mut |number| assert!(actual.insert(number)));
                let expected = list.iter().filter(|(span, _)| span.contains(probe)).map(|(_, number)| *number).collect();
                prop_assert_eq!(actual, expected);
            }
        }
    }

    #[test]
    fn fragmentation_matches_etcd(
        events in prop::collection::vec(1_usize..60, 0..30), whole_overhead in 0_usize..30, limit in 1_usize..120,
    ) {
        let fragment_overhead = whole_overhead + 2;
        prop_assert_eq!(fragment::fragment_counts(&events, whole_overhead, fragment_overhead, limit), reference_fragments(&events, whole_overhead, fragment_overhead, limit));
    }
}

/// Reference implementation that mirrors etcd's loop: add an event, and remove it again if the fragment reached the
/// limit.
fn reference_fragments(events: &[usize], whole_overhead: usize, fragment_overhead: usize, limit: usize) -> Vec<usize> {
    if whole_overhead + events.iter().sum::<usize>() < limit || events.len() < 2 {
        return vec![events.len()];
    }
    let (mut consumed, mut fragments) = (0, Vec::new());
    while consumed < events.len() {
        let mut current: Vec<usize> = Vec::new();
        for event in &events[consumed..] {
            current.push(*event);
            if current.len() > 1 && fragment_overhead + current.iter().sum::<usize>() >= limit {
                current.pop();
                break;
            }
        }
        consumed += current.len();
        fragments.push(current.len());
    }
    fragments
}

#[test]
fn interval_tree_stays_balanced() {
    let mut tree = Intervals::default();
    let span = |number: u32| KeyRange::parse(&Bytes::from(number.to_be_bytes().to_vec()), &Bytes::from_static(b"\0"));
    for number in 1..10_000 {
        tree.insert(&span(number), u64::from(number));
    }
    assert!(tree.depth() <= 20, "{}", tree.depth());
    for number in 1..9_990 {
        tree.remove(&span(number));
    }
    assert!(tree.depth() <= 5, "{}", tree.depth());
}

/// One step of a generated scenario.
#[derive(Clone, Debug)]
enum Action {
    Write(Vec<(Bytes, EventKind)>),
    /// Sends new revisions to synced watchers. `Overflow` instead tells them that the window dropped those revisions.
    Advance,
    Overflow,
    Create {
        stream: u64,
        id: i64,
        key: Bytes,
        range_end: Bytes,
        start: i64,
        filter: Filter,
        progress: bool,
    },
    Cancel {
        stream: u64,
        id: i64,
    },
    /// The client reads up to `count` messages.
    Drain {
        stream: u64,
        count: usize,
    },
    CatchUp {
        rows: usize,
    },
    Compact {
        back: i64,
    },
    Progress {
        stream: u64,
    },
    Tick {
        stream: u64,
    },
}

const STREAMS: u64 = 3;

fn action() -> impl Strategy<Value = Action> {
    let kind = prop_oneof![3 => Just(EventKind::Put), 1 => Just(EventKind::Delete)];
    let filter = (any::<bool>(), any::<bool>(), any::<bool>());
    let filter = filter.prop_map(|(is_filtered, no_put, no_delete)| Filter {
        no_put: is_filtered && no_put,
        no_delete: is_filtered && no_delete,
    });
    let id = prop_oneof![2 => Just(0_i64), 1 => -1_i64..4];
    prop_oneof![
        8 => prop::collection::vec((key(), kind), 1..4).prop_map(Action::Write),
        6 => Just(Action::Advance),
        1 => Just(Action::Overflow),
        6 => (0..STREAMS, id, key(), range_end(), prop_oneof![Just(0), -1_i64..40], filter, any::<bool>()).prop_map(
            |(stream, id, key, range_end, start, filter, progress)| Action::Create { stream, id, key, range_end, start, filter, progress }
        ),
        1 => (0..STREAMS, -1_i64..6).prop_map(|(stream, id)| Action::Cancel { stream, id }),
        4 => (0..STREAMS, 1_usize..6).prop_map(|(stream, count)| Action::Drain { stream, count }),
        6 => (1_usize..6).prop_map(|rows| Action::CatchUp { rows }),
        1 => (0_i64..20).prop_map(|back| Action::Compact { back }),
        2 => (0..STREAMS).prop_map(|stream| Action::Progress { stream }),
        1 => (0..STREAMS).prop_map(|stream| Action::Tick { stream }),
    ]
}

/// Reference model of one watcher: its parameters and the events that its client has received.
#[derive(Debug)]
struct WatcherModel {
    span: KeyRange,
    first_revision: i64,
    start: i64,
    filter: Filter,
    received: Vec<Change>,
    is_ended: bool,
}

/// The watchers under test, with the full history and the client-side models.
#[derive(Default)]
struct World {
    watchers: Watchers,
    history: Vec<RevisionEvents>,
    compacted: i64,
    /// Messages in flight to each client.
    queues: BTreeMap<StreamId, VecDeque<Delivery>>,
    was_full: BTreeSet<StreamId>,
    models: BTreeMap<WatcherId, WatcherModel>,
}

const QUEUE_CAPACITY: usize = 3;

impl World {
    fn new() -> Self {
        let mut world = Self { watchers: Watchers::new(1), compacted: -1, ..Self::default() };
        for stream in (0..STREAMS).map(StreamId) {
            world.watchers.open(stream);
            world.queues.insert(stream, VecDeque::new());
        }
        world
    }

    fn current(&self) -> i64 {
        1 + self.history.len() as i64
    }

    /// Runs `work` with a sink that pushes deliveries onto the bounded stream queues.
    fn deliver<T>(&mut self, work: impl FnOnce(&mut Watchers, &mut dyn FnMut(Delivery) -> SendResult) -> T) -> T {
        let Self { watchers, queues, was_full, .. } = self;
        work(watchers, &mut |delivery| {
            let queue = queues.get_mut(&delivery.to.stream).unwrap();
            if queue.len() >= QUEUE_CAPACITY {
                was_full.insert(delivery.to.stream);
                return SendResult::Full;
            }
            queue.push_back(delivery);
            SendResult::Accepted
        })
    }

    fn apply(&mut self, apply: Action) {
        match apply {
            Action::Write(writes) => self.write(&writes),
            Action::Advance => self.advance(),
            Action::Overflow => self.watchers.on_fell_behind(self.current()),
            Action::Create { stream, id, key, range_end, start, filter, progress: progress_notify } => {
                let options = WatchOptions { filter, prev_kv: false, fragment: false };
                let create = Create { id, key, range_end, start, options, progress_notify };
                self.create(StreamId(stream), create);
            }
            Action::Cancel { stream, id } => {
                let id = WatcherId { stream: StreamId(stream), id };
                assert_eq!(self.watchers.cancel(id), self.models.remove(&id).is_some());
                self.queues.get_mut(&id.stream).unwrap().retain(|delivery| delivery.to != id);
            }
            Action::Drain { stream, count } => self.drain(StreamId(stream), count),
            Action::CatchUp { rows } => self.catch_up(rows),
            Action::Compact { back } => self.compacted = self.compacted.max(self.current() - back).max(-1),
            Action::Progress { stream } => self.progress(StreamId(stream)),
            Action::Tick { stream } => {
                for id in self.watchers.tick(StreamId(stream)) {
                    self.check_progress(id, self.watchers.position());
                }
            }
        }
    }

    fn write(&mut self, writes: &[(Bytes, EventKind)]) {
        let revision = self.current() + 1;
        let changes = writes.iter().map(|(key, kind)| {
            let kv = KeyValue { key: key.clone(), modified: revision, ..KeyValue::default() };
            Change { kind: *kind, kv, previous: PreviousValue::LookUp }
        });
        self.history.push(RevisionEvents { revision, changes: changes.collect() });
    }

    fn advance(&mut self) {
        for index in self.watchers.position() - 1..self.current() - 1 {
            let events = self.history[index as usize].clone();
            self.deliver(|watchers, mut out| watchers.on_revision(&events, &mut out));
        }
    }

    fn create(&mut self, stream: StreamId, create: Create) {
        let (current, compacted) = (self.current(), self.compacted);
        let is_taken = self.models.contains_key(&WatcherId { stream, id: create.id });
        let result = self.watchers.create(stream, create.clone(), current, compacted);
        let span = KeyRange::parse(&create.key, &create.range_end);
        let is_empty =
            create.range_end.as_ref() != b"\0" && !create.range_end.is_empty() && create.range_end <= create.key;
        let error = match result {
            Err(error) => error,
            Ok(created) => {
                let id = WatcherId { stream, id: created.id };
                assert!(create.id == 0 || create.id == created.id);
                let is_ended = create.start != 0 && create.start < compacted;
                assert_eq!(created.compacted, is_ended.then_some(compacted));
                let first_revision = if create.start == 0 { current + 1 } else { create.start };
                let (start, filter) = (create.start, create.options.filter);
                let model = WatcherModel { span, first_revision, start, filter, received: Vec::new(), is_ended };
                assert!(self.models.insert(id, model).is_none(), "watcher ID must not be in use");
                return;
            }
        };
        match error {
            CreateError::NegativeStart => assert!(create.start < 0),
            CreateError::EmptyRange => assert!(is_empty),
            CreateError::DuplicateId => assert!(is_taken && create.id != 0),
        }
    }

    fn drain(&mut self, stream: StreamId, count: usize) {
        for _ in 0..count {
            let Some(delivery) = self.queues.get_mut(&stream).unwrap().pop_front() else { break };
            self.receive(delivery);
        }
        if self.was_full.remove(&stream) {
            self.watchers.on_drained(stream);
        }
    }

    fn receive(&mut self, delivery: Delivery) {
        let model = self.models.get_mut(&delivery.to).unwrap();
        assert!(!model.is_ended, "delivery after the watcher ended");
        match delivery.payload {
            Payload::Compacted { .. } => model.is_ended = true,
            Payload::Stored { .. } => panic!("this test never produces a stored (large) revision"),
            Payload::Events { events, revision, .. } => {
                assert!(!events.is_empty() && events.last().unwrap().kv.modified <= revision);
                let last = model.received.last().map_or(0, |change| change.kv.modified);
                assert!(last < events[0].kv.modified, "a revision must be delivered whole and only once");
                model.received.extend(events.iter().cloned());
            }
        }
        let expected = expected(&self.history, model, i64::MAX);
        assert!(expected.starts_with(&model.received), "{model:?}\nexpected {expected:?}");
    }

    /// Reads whole revisions from the history until the chunk has at least `rows` changes or reaches the synced
    /// position.
    fn catch_up(&mut self, rows: usize) {
        let compacted = self.compacted;
        self.deliver(|watchers, mut out| watchers.on_compacted(compacted, &mut out));
        let Some(from) = self.watchers.next_catch_up_revision() else { return };
        assert!(compacted <= from && from <= self.watchers.position());
        let (mut upto, mut changes) = (from - 1, Vec::new());
        while upto < self.watchers.position() && changes.len() < rows {
            upto += 1;
            // Revision 1 is the empty store.
            let events = (upto as usize).checked_sub(2).map(|index| &self.history[index]);
            changes.extend(events.into_iter().flat_map(|events| events.changes.clone()));
        }
        let chunk = HistoryChunk { from, upto, changes };
        self.deliver(|watchers, mut out| watchers.on_chunk(&chunk, &mut out));
    }

    fn progress(&self, stream: StreamId) {
        let is_active = |id: &WatcherId| {
            let ends =
                |delivery: &Delivery| delivery.to == *id && matches!(delivery.payload, Payload::Compacted { .. });
            id.stream == stream && !self.models[id].is_ended && !self.queues[&stream].iter().any(ends)
        };
        let ids: Vec<WatcherId> = self.models.keys().copied().filter(is_active).collect();
        match self.watchers.progress(stream) {
            Some(revision) => {
                assert!(!ids.is_empty());
                for id in ids {
                    self.check_progress(id, revision);
                }
            }
            None => {
                let blocks_progress = |model: &WatcherModel| self.watchers.position() < model.start;
                let is_slow = self.watchers.slow() > 0;
                assert!(ids.is_empty() || is_slow || ids.iter().any(|id| blocks_progress(&self.models[id])));
            }
        }
    }

    /// A progress notification at `revision` is queued behind all pending messages. Once the client reads it, the
    /// client must have received every event up to `revision`.
    fn check_progress(&self, id: WatcherId, revision: i64) {
        let model = &self.models[&id];
        assert!(!model.is_ended && model.start <= revision);
        let queue = &self.queues[&id.stream];
        let mut received = model.received.clone();
        for delivery in queue.iter().filter(|delivery| delivery.to == id) {
            let Payload::Events { events, .. } = &delivery.payload else {
                panic!("progress reported for an ended watcher")
            };
            received.extend(events.iter().cloned());
        }
        assert_eq!(received, expected(&self.history, model, revision));
    }

    /// Drains all streams and catches up, then checks that no watcher missed an event.
    fn settle(&mut self) {
        self.advance();
        for _ in 0..1000 {
            for stream in (0..STREAMS).map(StreamId) {
                self.drain(stream, usize::MAX);
            }
            self.catch_up(7);
        }
        assert_eq!((self.watchers.slow(), self.watchers.next_catch_up_revision()), (0, None));
        for model in self.models.values().filter(|model| !model.is_ended) {
            assert_eq!(model.received, expected(&self.history, model, i64::MAX));
        }
        let ended = self.models.values().filter(|model| model.is_ended).count();
        assert_eq!(self.watchers.len(), self.models.len(), "{ended} ended watchers must keep their IDs");
    }
}

/// The events that the watcher must receive up to revision `upto`, computed from the full history.
fn expected(history: &[RevisionEvents], model: &WatcherModel, upto: i64) -> Vec<Change> {
    let revisions = history.iter().filter(|events| model.first_revision <= events.revision && events.revision <= upto);
    let changes = revisions.flat_map(|events| &events.changes);
    let matches_watcher = |change: &&Change| model.span.contains(&change.kv.key) && model.filter.passes(change.kind);
    changes.filter(matches_watcher).cloned().collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn watchers_receive_exactly_the_matching_history(actions in prop::collection::vec(action(), 1..120)) {
        let mut world = World::new();
        for action in actions {
            world.apply(action);
        }
        world.settle();
    }
}

/// Builds with `--cfg mutants` contain injected bugs. The reference model must detect each of them.
#[cfg(mutants)]
#[test]
fn reference_model_detects_every_watch_mutant() {
    use detcd_core::mutants::{Mutant, inject};
    use proptest::test_runner::{Config, TestRunner};
    let mutants = [
        Mutant::GapAtCatchUp,
        Mutant::FutureStartIgnored,
        Mutant::ProgressBelowStart,
        Mutant::ProgressAhead,
        Mutant::OverflowDropsTail,
        Mutant::LiveKeepsCursor,
        Mutant::RevisionTorn,
        Mutant::LaggardUnfiltered,
    ];
    for mutant in mutants {
        let config = Config { cases: 5000, max_shrink_iters: 0, failure_persistence: None, ..Config::default() };
        let result = TestRunner::new(config).run(&prop::collection::vec(action(), 1..120), |actions| {
            inject(Some(mutant));
            let mut world = World::new();
            actions.into_iter().for_each(|action| world.apply(action));
            world.settle();
            Ok(())
        });
        assert!(result.is_err(), "{mutant:?} was not detected");
    }
}

fn create(key: &'static str, start: i64) -> Create {
    let (key, range_end) = (Bytes::from_static(key.as_bytes()), Bytes::from_static(b"\0"));
    Create { id: 0, key, range_end, start, options: WatchOptions::default(), progress_notify: false }
}

#[test]
fn auto_assigned_watch_ids_increase_and_are_not_reused() {
    let mut watchers = Watchers::new(1);
    let stream = StreamId(7);
    watchers.open(stream);
    let next = |watchers: &mut Watchers, id: i64| {
        let create = Create { id, ..create("a", 0) };
        watchers.create(stream, create, 1, -1).map(|created| created.id)
    };
    assert_eq!(next(&mut watchers, 0), Ok(0));
    assert_eq!(next(&mut watchers, 1), Ok(1));
    assert_eq!(next(&mut watchers, -1), Ok(-1));
    assert_eq!(next(&mut watchers, 0), Ok(2));
    assert!(watchers.cancel(WatcherId { stream, id: 2 }));
    assert_eq!(next(&mut watchers, 0), Ok(3));
    assert_eq!(next(&mut watchers, 2), Ok(2));
    assert_eq!(next(&mut watchers, 2), Err(CreateError::DuplicateId));
    assert_eq!(watchers.create(stream, Create { id: 9, ..create("a", -1) }, 1, -1), Err(CreateError::NegativeStart));
    assert_eq!(next(&mut watchers, 0), Ok(4));
}

#[test]
fn far_behind_watcher_does_not_starve_nearly_synced_watcher() {
    let mut watchers = Watchers::new(1);
    watchers.open(StreamId(1));
    watchers.on_fell_behind(10_000);
    for start in [2, 9_990] {
        watchers.create(StreamId(1), create("a", start), 10_000, -1).unwrap();
    }
    let mut requested = Vec::new();
    for _ in 0..3 {
        let from = watchers.next_catch_up_revision().unwrap();
        requested.push(from);
        let chunk = HistoryChunk { from, upto: (from + 99).min(10_000), changes: Vec::new() };
        watchers.on_chunk(&chunk, &mut |_| SendResult::Accepted);
    }
    assert_eq!(requested, [2, 9_990, 102]);
}
