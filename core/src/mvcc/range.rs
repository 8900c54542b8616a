//! Incremental range reads, with all request options.
//!
//! Keys are selected from the index. Rows are read only for the final results, unless the sort target is the value. In
//! key order, each selected key is a result immediately. In any other order, candidates are kept sorted (`sort`), at
//! most as many as the limit.
//!
//! As in etcd, the count ignores the limit and the filters.
//!
//! Invariant: all steps read at the same revision. A compaction that removes rows under the read fails it with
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

/// The result of one step of an incremental read.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Progress<T> {
    /// Advance again.
    More,
    /// The read is complete. Do not advance it again.
    Done(T),
    /// A compaction overtook the read. Do not advance it again.
    Rejected(Rejected),
}

/// The result of a range read.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct RangeReply {
    /// The store's revision at the time of the read.
    pub revision: i64,
    /// The results, in the requested order.
    pub kvs: Vec<KeyValue>,
    /// Whether the limit truncated the results.
    pub more: bool,
    /// The number of keys in the range, ignoring the limit and the filters.
    pub count: i64,
}

/// A range read in progress.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct RangeRead {
    range: KeyRange,
    at: Revision,
    revision: i64,
    options: Options,
    stage: Stage,
    after: Option<Bytes>,
    /// Sorted candidates that are not yet results.
    candidates: Sorted,
    /// The number of keys that passed the filters.
    matched: usize,
    count: i64,
    kvs: Vec<KeyValue>,
    /// Key and value bytes of all results so far, plus the value bytes of the candidates.
    held_bytes: usize,
    /// Additional memory taken by results and candidates.
    overhead_bytes: usize,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct Options {
    limit: Option<usize>,
    sort: Option<Sort>,
    filters: Filters,
    values: Values,
    /// Whether selection can stop at the limit, because the keys are wanted in index order.
    stops_at_limit: bool,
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
    /// Only for the lease of a result that has changed since the read's revision. The response omits the values.
    Omitted,
    /// Only for the final results.
    Results,
    /// For every candidate, because the sort target is the value.
    Candidates,
    /// As above, but the response omits the values.
    CandidatesThenDropped,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
enum Stage {
    SelectingKeys,
    Counting,
    Reading,
}

/// The remaining budget of a step.
struct Budget {
    /// Index entries to visit.
    entries: usize,
    /// Value bytes to read.
    bytes: usize,
}

impl Budget {
    const fn has_remaining(&self) -> bool {
        0 < self.entries && 0 < self.bytes
    }

    const fn spend(&mut self, entries: usize) {
        self.entries = self.entries.saturating_sub(entries);
    }

    fn read_row<V: View>(&mut self, view: &V, key: &[u8], at: Revision) -> Result<KeyValue, V::Fault> {
        let row = view.row_of(key, at)?;
        self.bytes = self.bytes.saturating_sub(row.value.len());
        Ok(row)
    }

    fn read_lease<V: View>(&mut self, view: &V, key: &[u8], at: Revision) -> Result<LeaseId, V::Fault> {
        if let Some(lease) = view.known_lease(key, at) {
            return Ok(lease);
        }
        self.spend(ROW_COST);
        Ok(self.read_row(view, key, at)?.lease)
    }
}

/// Resolves a request's revision relative to `point`.
pub(super) fn resolve(revision: i64, point: &ReadPoint) -> Result<Revision, Rejected> {
    if revision > point.revision {
        return Err(Rejected::FutureRevision);
    }
    let at = if revision <= 0 { point.at } else { Revision::end_of(revision) };
    if at.main < point.compacted { Err(Rejected::Compacted) } else { Ok(at) }
}

impl RangeRead {
    /// Starts a range read at `point`: the view's latest state ([`ReadPoint::now`]) or a position inside a transaction.
    pub fn new(request: &RangeRequest, point: &ReadPoint) -> Result<Self, Rejected> {
        validate::sort(request)?;
        let at = resolve(request.revision, point)?;
        let options = Options::from_request(request);
        Ok(Self {
            range: KeyRange::parse(&request.key, &request.range_end),
            at,
            revision: point.revision,
            options,
            stage: if request.count_only { Stage::Counting } else { Stage::SelectingKeys },
            after: None,
            candidates: Sorted::default(),
            matched: 0,
            count: 0,
            kvs: Vec::new(),
            held_bytes: 0,
            overhead_bytes: 0,
        })
    }

    /// Key and value bytes collected so far.
    #[must_use]
    pub const fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// The collected bytes, plus an estimate of each result's encoding overhead and of the waiting candidates.
    #[must_use]
    pub const fn memory_bytes(&self) -> usize {
        self.held_bytes + self.overhead_bytes
    }

    /// Takes the results collected so far; the reply then omits them. They are valid only if the read completes.
    pub fn take_results(&mut self) -> Vec<KeyValue> {
        core::mem::take(&mut self.kvs)
    }

    /// Visits up to `budget` index entries. Reading a row counts as several entries, and the step ends once it has read
    /// [`STEP_BYTES`].
    pub fn advance<V: View>(&mut self, view: &V, budget: usize) -> Result<Progress<RangeReply>, V::Fault> {
        assert!(0 < budget, "the step budget must be positive");
        let outcome = self.advance_unchecked(view, Budget { entries: budget, bytes: STEP_BYTES });
        // A compaction may have removed rows during the read, which invalidates both results and errors.
        if self.at < Revision::end_of(view.physically_compacted()) {
            Ok(Progress::Rejected(Rejected::Compacted))
        } else {
            outcome
        }
    }

    fn advance_unchecked<V: View>(&mut self, view: &V, mut budget: Budget) -> Result<Progress<RangeReply>, V::Fault> {
        while budget.has_remaining() {
            match self.stage {
                Stage::SelectingKeys => self.select(view, &mut budget)?,
                Stage::Counting => {
                    if self.count_rest(view, &mut budget) {
                        self.stage = Stage::Reading;
                    }
                }
                Stage::Reading => self.read(view, &mut budget)?,
            }
            if self.stage == Stage::Reading && self.candidates.is_empty() {
                return Ok(Progress::Done(self.reply()));
            }
        }
        Ok(Progress::More)
    }

    /// Selects one chunk of candidates. Moves to the next stage when there are enough or none are left.
    fn select<V: View>(&mut self, view: &V, budget: &mut Budget) -> Result<(), V::Fault> {
        if self.range.end == KeyRangeEnd::One {
            budget.spend(1);
            if let Some(metadata) = view.key_at(&self.range.key, self.at) {
                let key = KeyAt { key: self.range.key.clone(), metadata };
                self.visit_key(view, key, budget)?;
            }
            self.stage = Stage::Reading;
            return Ok(());
        }
        let candidates_max = self.options.candidates_max();
        let affordable = budget.entries.div_ceil(self.options.select_cost());
        let keys_max =
            candidates_max.map_or(affordable, |candidates_max| (candidates_max - self.matched).min(affordable));
        let scan = Scan {
            range: &self.range,
            at: self.at,
            after: self.after.as_deref(),
            keys_max,
            visits_max: budget.entries,
        };
        let chunk = view.keys(&scan);
        budget.spend(chunk.visited.max(1));
        self.after = chunk.resume;
        let mut keys = chunk.keys.into_iter();
        while let Some(key) = keys.next() {
            let last_key = key.key.clone();
            self.visit_key(view, key, budget)?;
            if budget.bytes == 0 && keys.len() != 0 {
                self.after = Some(last_key);
                break;
            }
        }
        if self.after.is_none() {
            self.stage = Stage::Reading;
        } else if candidates_max.is_some_and(|candidates_max| candidates_max <= self.matched) {
            self.stage = Stage::Counting;
        }
        Ok(())
    }

    /// Counts one key, and keeps it if it may become a result.
    fn visit_key<V: View>(&mut self, view: &V, key: KeyAt, budget: &mut Budget) -> Result<(), V::Fault> {
        self.count += 1;
        if !self.options.filters.matches(&key) {
            return Ok(());
        }
        self.matched += 1;
        let Options { limit, sort, values, .. } = &self.options;
        if sort.is_none() && limit.is_some_and(|limit| limit < self.matched) {
            return Ok(()); // past the limit in key order
        }
        let mut candidate = Candidate { key, value: Bytes::new(), lease: LeaseId(0) };
        if matches!(values, Values::Candidates | Values::CandidatesThenDropped) {
            let row = budget.read_row(view, &candidate.key.key, candidate.key.metadata.modified)?;
            (candidate.value, candidate.lease) = (row.value, row.lease);
        }
        let Some(sort) = *sort else { return self.add_result(view, candidate, budget) };
        budget.spend(self.options.select_cost());
        self.held_bytes += candidate.value.len();
        self.overhead_bytes += candidate.overhead_bytes();
        if let Some(evicted) = self.candidates.add(sort, self.matched, candidate, *limit) {
            self.held_bytes -= evicted.value.len();
            self.overhead_bytes -= evicted.overhead_bytes();
        }
        Ok(())
    }

    /// Counts the next chunk of the range. Returns whether the range is exhausted.
    fn count_rest(&mut self, view: &impl View, budget: &mut Budget) -> bool {
        let scan = Scan {
            range: &self.range,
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

    /// Turns the sorted candidates into results.
    fn read<V: View>(&mut self, view: &V, budget: &mut Budget) -> Result<(), V::Fault> {
        while budget.has_remaining()
            && let Some(candidate) = self.candidates.pop_first()
        {
            self.held_bytes -= candidate.value.len();
            self.overhead_bytes -= candidate.overhead_bytes();
            // The value was read in an earlier step, but the caller still has to process its bytes.
            budget.bytes = budget.bytes.saturating_sub(candidate.value.len());
            self.add_result(view, candidate, budget)?;
        }
        Ok(())
    }

    /// Turns a candidate into a result, reading its row if necessary.
    fn add_result<V: View>(&mut self, view: &V, candidate: Candidate, budget: &mut Budget) -> Result<(), V::Fault> {
        budget.spend(self.options.result_cost());
        let Candidate { key: KeyAt { key, metadata }, value, mut lease } = candidate;
        let kv = match self.options.values {
            Values::Results => budget.read_row(view, &key, metadata.modified)?,
            Values::Omitted | Values::Candidates | Values::CandidatesThenDropped => {
                if self.options.values == Values::Omitted {
                    lease = budget.read_lease(view, &key, metadata.modified)?;
                }
                let created = metadata.created;
                let modified = metadata.modified.main;
                let version = metadata.version;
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

/// The approximate encoded size of a result, excluding its key and value.
pub const RESULT_OVERHEAD_BYTES: usize = 24;
/// A step ends after reading this many value bytes.
pub const STEP_BYTES: usize = 256 << 10;

/// The budget cost of reading a row, in index entries.
const ROW_COST: usize = 8;

/// The budget cost of inserting a candidate in sort order, in index entries.
const SORT_COST: usize = 4;

impl Options {
    fn from_request(request: &RangeRequest) -> Self {
        let RangeRequest { sort_order, sort_target, .. } = *request;
        let filters = Filters {
            min_mod: request.min_mod_revision,
            max_mod: request.max_mod_revision,
            min_create: request.min_create_revision,
            max_create: request.max_create_revision,
        };
        let by_value = sort_target == SortTarget::Value;
        let values = match (request.keys_only, by_value) {
            (true, false) => Values::Omitted,
            (true, true) => Values::CandidatesThenDropped,
            (false, true) => Values::Candidates,
            (false, false) => Values::Results,
        };
        let limit = if request.limit > 0 { Some(usize::try_from(request.limit).unwrap_or(usize::MAX)) } else { None };
        let stops_at_limit = validate::in_key_order(request) && filters == Filters::OFF;
        Self { limit, sort: Sort::new(sort_target, sort_order), filters, values, stops_at_limit }
    }

    /// The budget cost of selecting one key.
    fn select_cost(&self) -> usize {
        match (self.sort, self.values) {
            (None, _) => self.result_cost(),
            (Some(_), Values::Candidates | Values::CandidatesThenDropped) => SORT_COST + ROW_COST,
            (Some(_), Values::Omitted | Values::Results) => SORT_COST,
        }
    }

    /// The budget cost of producing one result.
    fn result_cost(&self) -> usize {
        if self.values == Values::Results { ROW_COST } else { 1 }
    }

    /// The number of candidates after which selection stops: the limit plus one, if the keys are wanted in index order.
    fn candidates_max(&self) -> Option<usize> {
        if self.stops_at_limit { self.limit.map(|limit| limit.saturating_add(1)) } else { None }
    }
}

impl Filters {
    const OFF: Self = Self { min_mod: 0, max_mod: 0, min_create: 0, max_create: 0 };

    /// Whether a key passes the filters. A negative maximum is not treated as unset: no key passes it.
    const fn matches(&self, key: &KeyAt) -> bool {
        let modified = key.metadata.modified.main;
        let created = key.metadata.created;
        (self.max_mod == 0 || modified <= self.max_mod)
            && (self.min_mod == 0 || self.min_mod <= modified)
            && (self.max_create == 0 || created <= self.max_create)
            && (self.min_create == 0 || self.min_create <= created)
    }
}
