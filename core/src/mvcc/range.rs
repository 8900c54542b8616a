//! Reading a range with every option, in slices.
//!
//! The index picks the keys; rows are read only for results that remain, unless the order is by value. In the order of
//! the keys each is a result as soon as it is picked; in another it waits in its place (`sort`), and no more wait than the limit. etcd's rules that surprise: the count ignores limit and filters;
//! "no order" with a target other than the key takes the first keys by key order and sorts only those; an answer of keys
//! only, not ordered by value, comes from the index and therefore tells no lease.
//!
//! Invariant: all slices read at one point, and a compaction that removes rows from under it ends the read with
//! `Compacted`.

use alloc::vec::Vec;

use bytes::Bytes;

use super::key_range::{KeyRange, KeyRangeEnd};
use super::sort::{Candidate, Sort, Sorted};
use super::validate;
use super::view::{KeyAt, KeyValue, ReadPoint, Scan, View};
use crate::command::{RangeRequest, SortTarget};
use crate::ids::{LeaseId, Revision};
use crate::reply::Rejected;

/// How far a read in slices has come.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Progress<T> {
    /// Advance it again.
    More,
    /// It is done; do not advance it again.
    Done(T),
    /// A compaction passed it; do not advance it again.
    Rejected(Rejected),
}

/// The result of a range.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct RangeReply {
    /// The store's revision when it was read.
    pub revision: i64,
    /// The keys, in the order asked for.
    pub kvs: Vec<KeyValue>,
    /// Whether the limit cut something off.
    pub more: bool,
    /// How many keys the range has, whatever limit and filters say.
    pub count: i64,
}

/// A range being read.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct RangeRead {
    span: KeyRange,
    at: Revision,
    revision: i64,
    options: Options,
    stage: Stage,
    after: Option<Bytes>,
    /// Candidates that wait to be read.
    picked: Sorted,
    /// How many keys passed the filters.
    matched: usize,
    count: i64,
    kvs: Vec<KeyValue>,
    /// Bytes of keys and values of all results so far, and of the values of candidates.
    held_bytes: usize,
    /// What results and candidates take besides.
    overhead_bytes: usize,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct Options {
    limit: Option<usize>,
    sort: Option<Sort>,
    filters: Filters,
    values: Values,
    /// Whether no order was asked for, so that a limit ends the picking.
    first_by_key: bool,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct Filters {
    min_mod: i64,
    max_mod: i64,
    min_create: i64,
    max_create: i64,
}

/// When rows are read.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
enum Values {
    /// Never: the index knows enough.
    Never,
    /// For the results that remain.
    Remaining,
    /// For every candidate, since the order depends on them.
    Candidates,
    /// As above, but the answer leaves them out.
    CandidatesThenDropped,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
enum Stage {
    Picking,
    Counting,
    Reading,
}

/// What is left of a step.
struct Budget {
    /// Entries of the index to look at.
    entries: usize,
    /// Bytes of values to read.
    bytes: usize,
}

impl Budget {
    const fn is_left(&self) -> bool {
        0 < self.entries && 0 < self.bytes
    }

    const fn spend(&mut self, entries: usize) {
        self.entries = self.entries.saturating_sub(entries);
    }

    fn row<V: View>(&mut self, view: &V, at: Revision) -> Result<KeyValue, V::Fault> {
        let row = view.row(at)?;
        self.bytes = self.bytes.saturating_sub(row.value.len());
        Ok(row)
    }
}

/// The point that a request means, seen from `point`.
pub(super) fn resolve(revision: i64, point: &ReadPoint) -> Result<Revision, Rejected> {
    if revision > point.revision {
        return Err(Rejected::FutureRevision);
    }
    let at = if revision <= 0 { point.at } else { Revision::end_of(revision) };
    if at.main < point.compacted { Err(Rejected::Compacted) } else { Ok(at) }
}

impl RangeRead {
    /// A range read from `point`: the view's newest state ([`ReadPoint::now`]), or a place inside a transaction.
    pub fn new(request: &RangeRequest, point: &ReadPoint) -> Result<Self, Rejected> {
        validate::sort(request)?;
        let at = resolve(request.revision, point)?;
        let options = Options::of(request);
        Ok(Self {
            span: KeyRange::parse(&request.key, &request.range_end),
            at,
            revision: point.revision,
            options,
            stage: if request.count_only { Stage::Counting } else { Stage::Picking },
            after: None,
            picked: Sorted::default(),
            matched: 0,
            count: 0,
            kvs: Vec::new(),
            held_bytes: 0,
            overhead_bytes: 0,
        })
    }

    /// Bytes of the keys and values it has gathered so far.
    #[must_use]
    pub const fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// The same with an estimate of what surrounds each result when it is encoded, and of candidates that wait.
    #[must_use]
    pub const fn memory_bytes(&self) -> usize {
        self.held_bytes + self.overhead_bytes
    }

    /// The results so far, which the reply then leaves out. They count only if the read comes to its end.
    pub fn take_results(&mut self) -> Vec<KeyValue> {
        core::mem::take(&mut self.kvs)
    }

    /// Looks at up to `budget` entries of the index. A row costs as much as several of them, and the step ends once it has read [`STEP_BYTES`].
    pub fn advance<V: View>(&mut self, view: &V, budget: usize) -> Result<Progress<RangeReply>, V::Fault> {
        assert!(0 < budget, "a step without budget would never end");
        let outcome = self.advance_unchecked(view, Budget { entries: budget, bytes: STEP_BYTES });
        // A compaction may have taken rows away under the read: then whatever was found, or missed, does not count.
        if self.at < Revision::end_of(view.swept()) { Ok(Progress::Rejected(Rejected::Compacted)) } else { outcome }
    }

    fn advance_unchecked<V: View>(&mut self, view: &V, mut budget: Budget) -> Result<Progress<RangeReply>, V::Fault> {
        while budget.is_left() {
            match self.stage {
                Stage::Picking => self.pick(view, &mut budget)?,
                Stage::Counting => {
                    if self.count_rest(view, &mut budget) {
                        self.stage = Stage::Reading;
                    }
                }
                Stage::Reading => self.read(view, &mut budget)?,
            }
            if self.stage == Stage::Reading && self.picked.is_empty() {
                return Ok(Progress::Done(self.reply()));
            }
        }
        Ok(Progress::More)
    }

    /// Takes one chunk of candidates; moves on when there are enough or no more.
    fn pick<V: View>(&mut self, view: &V, budget: &mut Budget) -> Result<(), V::Fault> {
        if self.span.end == KeyRangeEnd::One {
            budget.spend(1);
            if let Some(facts) = view.key_at(&self.span.key, self.at) {
                let key = KeyAt { key: self.span.key.clone(), facts };
                self.take(view, key, budget)?;
            }
            self.stage = Stage::Reading;
            return Ok(());
        }
        let enough = self.options.picks_max();
        let affordable = budget.entries.div_ceil(self.options.pick_cost());
        let keys_max = enough.map_or(affordable, |enough| (enough - self.matched).min(affordable));
        let scan =
            Scan { span: &self.span, at: self.at, after: self.after.as_deref(), keys_max, visits_max: budget.entries };
        let chunk = view.keys(&scan);
        budget.spend(chunk.visited.max(1));
        self.after = chunk.resume;
        let mut keys = chunk.keys.into_iter();
        while let Some(key) = keys.next() {
            // Without rows a step is never cut short, and the copy would be much of its work.
            let taken = (self.options.values != Values::Never).then(|| key.key.clone());
            self.take(view, key, budget)?;
            if budget.bytes == 0 && keys.len() != 0 {
                self.after = taken;
                break;
            }
        }
        if self.after.is_none() {
            self.stage = Stage::Reading;
        } else if enough.is_some_and(|enough| enough <= self.matched) {
            self.stage = Stage::Counting;
        }
        Ok(())
    }

    /// Counts one key, and keeps it if it may be a result.
    fn take<V: View>(&mut self, view: &V, key: KeyAt, budget: &mut Budget) -> Result<(), V::Fault> {
        self.count += 1;
        if !self.options.filters.pass(&key) {
            return Ok(());
        }
        self.matched += 1;
        let Options { limit, sort, values, .. } = &self.options;
        if sort.is_none() && limit.is_some_and(|limit| limit < self.matched) {
            return Ok(()); // beyond the limit in the order of the keys
        }
        let mut picked = Candidate { key, value: Bytes::new(), lease: LeaseId(0) };
        if matches!(values, Values::Candidates | Values::CandidatesThenDropped) {
            let row = budget.row(view, picked.key.facts.modified)?;
            (picked.value, picked.lease) = (row.value, row.lease);
        }
        let Some(sort) = *sort else { return self.add_result(view, picked, budget) };
        budget.spend(self.options.pick_cost());
        self.held_bytes += picked.value.len();
        self.overhead_bytes += picked.overhead_bytes();
        if let Some(last) = self.picked.add(sort, self.matched, picked, *limit) {
            self.held_bytes -= last.value.len();
            self.overhead_bytes -= last.overhead_bytes();
        }
        Ok(())
    }

    /// Counts one chunk of what is left of the span. Answers whether that was all.
    fn count_rest(&mut self, view: &impl View, budget: &mut Budget) -> bool {
        let scan = Scan {
            span: &self.span,
            at: self.at,
            after: self.after.as_deref(),
            keys_max: budget.entries,
            visits_max: budget.entries,
        };
        let chunk = view.count(&scan);
        budget.spend(chunk.visited.max(1));
        self.count += chunk.count as i64;
        self.after = chunk.resume;
        self.after.is_none()
    }

    /// Makes results of the sorted candidates.
    fn read<V: View>(&mut self, view: &V, budget: &mut Budget) -> Result<(), V::Fault> {
        while budget.is_left()
            && let Some(picked) = self.picked.pop_first()
        {
            self.held_bytes -= picked.value.len();
            self.overhead_bytes -= picked.overhead_bytes();
            // Read long ago, but whoever takes the results has work with its bytes, too.
            budget.bytes = budget.bytes.saturating_sub(picked.value.len());
            self.add_result(view, picked, budget)?;
        }
        Ok(())
    }

    /// Makes a result of a candidate, reading its row if need be.
    fn add_result<V: View>(&mut self, view: &V, picked: Candidate, budget: &mut Budget) -> Result<(), V::Fault> {
        budget.spend(self.options.result_cost());
        let Candidate { key: KeyAt { key, facts }, value, lease } = picked;
        let kv = match self.options.values {
            Values::Remaining => budget.row(view, facts.modified)?,
            Values::Never | Values::Candidates | Values::CandidatesThenDropped => {
                let (created, modified, version) = (facts.created, facts.modified.main, facts.version);
                let value = if self.options.values == Values::Candidates { value } else { Bytes::new() };
                KeyValue { key, created, modified, version, value, lease }
            }
        };
        self.held_bytes += kv.key.len() + kv.value.len();
        self.overhead_bytes += RESULT_OVERHEAD_BYTES;
        self.kvs.push(kv);
        Ok(())
    }

    fn reply(&mut self) -> RangeReply {
        let more = self.options.limit.is_some_and(|limit| limit < self.matched);
        RangeReply { revision: self.revision, kvs: self.take_results(), more, count: self.count }
    }
}

/// About what an encoded result takes besides its key and value.
pub const RESULT_OVERHEAD_BYTES: usize = 24;
/// Bytes of values after which a step ends.
pub const STEP_BYTES: usize = 1 << 20;

/// What reading a row takes of a step's budget, in entries of the index.
const ROW_COST: usize = 8;

/// What it takes to find a candidate's place among the others.
const SORT_COST: usize = 4;

impl Options {
    fn of(request: &RangeRequest) -> Self {
        let RangeRequest { sort_order, sort_target, .. } = *request;
        let filters = Filters {
            min_mod: request.min_mod_revision,
            max_mod: request.max_mod_revision,
            min_create: request.min_create_revision,
            max_create: request.max_create_revision,
        };
        let by_value = sort_target == SortTarget::Value;
        let values = match (request.keys_only, by_value) {
            (true, false) => Values::Never,
            (true, true) => Values::CandidatesThenDropped,
            (false, true) => Values::Candidates,
            (false, false) => Values::Remaining,
        };
        let limit = if request.limit > 0 { Some(usize::try_from(request.limit).unwrap_or(usize::MAX)) } else { None };
        let first_by_key = validate::in_key_order(request) && filters == Filters::OFF;
        Self { limit, sort: Sort::of(sort_target, sort_order), filters, values, first_by_key }
    }

    /// What a key that is picked takes of a step's budget.
    fn pick_cost(&self) -> usize {
        match (self.sort, self.values) {
            (None, _) => self.result_cost(),
            (Some(_), Values::Candidates | Values::CandidatesThenDropped) => SORT_COST + ROW_COST,
            (Some(_), Values::Never | Values::Remaining) => SORT_COST,
        }
    }

    /// What a result takes of a step's budget.
    fn result_cost(&self) -> usize {
        if self.values == Values::Remaining { ROW_COST } else { 1 }
    }

    /// After how many candidates the picking ends: one more than the limit, to sort among, if the order does not matter.
    fn picks_max(&self) -> Option<usize> {
        if self.first_by_key { self.limit.map(|limit| limit.saturating_add(1)) } else { None }
    }
}

impl Filters {
    const OFF: Self = Self { min_mod: 0, max_mod: 0, min_create: 0, max_create: 0 };

    /// Whether a key passes. A negative maximum is not off: nothing passes it.
    const fn pass(&self, key: &KeyAt) -> bool {
        let (modified, created) = (key.facts.modified.main, key.facts.created);
        (self.max_mod == 0 || modified <= self.max_mod)
            && (self.min_mod == 0 || self.min_mod <= modified)
            && (self.max_create == 0 || created <= self.max_create)
            && (self.min_create == 0 || self.min_create <= created)
    }
}
