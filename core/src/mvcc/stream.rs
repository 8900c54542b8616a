//! Reads a range in chunks, for a streaming response.
//!
//! The revision is pinned when the read is created. Chunks are in key order, and only the last one carries the
//! revision, the count and the `more` flag. The caller chooses the size of each chunk, because it sees the encoded
//! bytes. Invariant: the concatenated chunks equal the result of one [`super::RangeRead`].

use alloc::vec::Vec;

use bytes::Bytes;

use super::key_range::KeyRange;
use super::range::{Progress, resolve};
use super::validate;
use super::view::{KeyAt, KeyValue, ReadPoint, Scan, View};
use crate::command::RangeRequest;
use crate::ids::Revision;
use crate::reply::Rejected;

/// A streaming range read in progress.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct StreamRead {
    range: KeyRange,
    at: Revision,
    revision: i64,
    keys_only: bool,
    /// The number of results that the limit still allows.
    remaining: usize,
    stage: Stage,
    /// The last key of the previous chunk, or the position that the scan for the next chunk has reached.
    after: Option<Bytes>,
    selected: Vec<KeyAt>,
    kvs: Vec<KeyValue>,
    /// The total size of the values that were read for `kvs`.
    bytes: usize,
    count: i64,
}

/// One chunk of results, in key order.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct StreamChunk {
    pub kvs: Vec<KeyValue>,
    /// Set on the last chunk only.
    pub end: Option<StreamEnd>,
}

/// The summary that the last chunk carries.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub struct StreamEnd {
    /// The store's revision when the read was created.
    pub revision: i64,
    /// Whether the limit truncated the results.
    pub more: bool,
    /// The number of keys in the range, ignoring the limit.
    pub count: i64,
}

/// A chunk ends at this many value bytes, regardless of its key count. The key count is estimated from earlier values,
/// which may have been much smaller.
pub const CHUNK_BYTES_MAX: usize = 4 << 20;

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
enum Stage {
    /// Selecting keys. Holds the chunk's target size once the chunk has started.
    Selecting(Option<usize>),
    /// Reading rows.
    Reading(Tail),
    Counting,
}

/// What follows the chunk that is being read.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
enum Tail {
    /// Another chunk.
    Chunk,
    /// Keys beyond the limit, which must still be counted.
    Uncounted,
    /// The end of the range.
    Nothing,
}

impl StreamRead {
    /// Starts a streaming read at `point`. Only key order without filters is supported. A negative limit means no
    /// limit.
    pub fn new(request: &RangeRequest, point: &ReadPoint) -> Result<Self, Rejected> {
        validate::range_stream(request)?;
        if !validate::in_key_order(request) {
            return Err(Rejected::StreamSort);
        }
        let at = resolve(request.revision, point)?;
        Ok(Self {
            range: KeyRange::parse(&request.key, &request.range_end),
            at,
            revision: point.revision,
            keys_only: request.keys_only,
            remaining: if request.limit > 0 {
                usize::try_from(request.limit).unwrap_or(usize::MAX)
            } else {
                usize::MAX
            },
            stage: if request.count_only { Stage::Counting } else { Stage::Selecting(None) },
            after: None,
            selected: Vec::new(),
            kvs: Vec::new(),
            bytes: 0,
            count: 0,
        })
    }

    /// Visits up to `budget` index entries and rows for a chunk of at most `keys_max` results. The value of `keys_max`
    /// at the start of a chunk applies to the whole chunk. Advance again after a chunk without `end`.
    pub fn advance<V: View>(
        &mut self,
        view: &V,
        keys_max: usize,
        budget: usize,
    ) -> Result<Progress<StreamChunk>, V::Fault> {
        assert!(0 < budget && 0 < keys_max, "the step budget must be positive");
        let outcome = self.advance_unchecked(view, keys_max, budget);
        if self.at.main < view.compacted() { Ok(Progress::Rejected(Rejected::Compacted)) } else { outcome }
    }

    fn advance_unchecked<V: View>(
        &mut self,
        view: &V,
        keys_max: usize,
        mut budget: usize,
    ) -> Result<Progress<StreamChunk>, V::Fault> {
        while budget > 0 {
            match self.stage {
                Stage::Selecting(chunk_len) => {
                    let target_len = chunk_len.unwrap_or_else(|| keys_max.min(self.remaining));
                    self.stage = Stage::Selecting(Some(target_len));
                    self.select(view, target_len, &mut budget);
                }
                Stage::Reading(_) => {}
                Stage::Counting => {
                    if self.count_rest(view, &mut budget) {
                        let more = !self.kvs.is_empty();
                        return Ok(Progress::Done(self.last_chunk(more)));
                    }
                }
            }
            if let Stage::Reading(tail) = self.stage
                && self.read(view, &mut budget)?
            {
                match if self.kvs.len() < self.selected.len() { self.end_chunk_early() } else { tail } {
                    Tail::Chunk => return Ok(Progress::Done(self.take_chunk())),
                    Tail::Uncounted => self.stage = Stage::Counting,
                    Tail::Nothing => return Ok(Progress::Done(self.last_chunk(false))),
                }
            }
        }
        Ok(Progress::More)
    }

    /// Selects one key more than `target_len`, to find out whether this chunk is the last.
    fn select(&mut self, view: &impl View, target_len: usize, budget: &mut usize) {
        let lookahead_len = target_len.saturating_add(1);
        let keys_max = (lookahead_len - self.selected.len()).min(*budget);
        let scan =
            Scan { range: &self.range, at: self.at, after: self.after.as_deref(), keys_max, visits_max: *budget };
        let mut chunk = view.keys(&scan);
        *budget = budget.saturating_sub(chunk.visited.max(1));
        self.selected.append(&mut chunk.keys);
        self.after = chunk.resume;
        if self.selected.len() == lookahead_len {
            self.selected.pop();
            self.after = self.selected.last().map(|key| key.key.clone());
            self.stage = Stage::Reading(if target_len == self.remaining { Tail::Uncounted } else { Tail::Chunk });
        } else if self.after.is_none() {
            self.stage = Stage::Reading(Tail::Nothing);
        }
    }

    fn read<V: View>(&mut self, view: &V, budget: &mut usize) -> Result<bool, V::Fault> {
        while self.kvs.len() < self.selected.len() && self.bytes < CHUNK_BYTES_MAX && *budget > 0 {
            *budget -= 1;
            let KeyAt { key, metadata } = &self.selected[self.kvs.len()];
            let known_lease = if self.keys_only { view.known_lease(key, metadata.modified) } else { None };
            let mut kv = match known_lease {
                Some(lease) => KeyValue {
                    key: key.clone(),
                    created: metadata.created,
                    modified: metadata.modified.main,
                    version: metadata.version,
                    value: Bytes::new(),
                    lease,
                },
                None => view.row_of(key, metadata.modified)?,
            };
            self.bytes += kv.value.len();
            if self.keys_only {
                kv.value = Bytes::new();
            }
            self.kvs.push(kv);
        }
        Ok(self.kvs.len() == self.selected.len() || CHUNK_BYTES_MAX <= self.bytes)
    }

    /// Ends the chunk before the selected keys that have not been read. The next chunk selects them again.
    fn end_chunk_early(&mut self) -> Tail {
        self.after = self.kvs.last().map(|kv| kv.key.clone());
        Tail::Chunk
    }

    fn count_rest(&mut self, view: &impl View, budget: &mut usize) -> bool {
        let scan = Scan {
            range: &self.range,
            at: self.at,
            after: self.after.as_deref(),
            keys_max: *budget,
            visits_max: *budget,
        };
        let chunk = view.count(&scan);
        *budget = budget.saturating_sub(chunk.visited.max(1));
        self.count += chunk.count as i64;
        self.after = chunk.resume;
        self.after.is_none()
    }

    fn take_chunk(&mut self) -> StreamChunk {
        let kvs = core::mem::take(&mut self.kvs);
        self.selected.clear();
        self.bytes = 0;
        self.remaining -= kvs.len();
        self.count += kvs.len() as i64;
        self.stage = Stage::Selecting(None);
        StreamChunk { kvs, end: None }
    }

    fn last_chunk(&mut self, more: bool) -> StreamChunk {
        let mut chunk = self.take_chunk();
        chunk.end = Some(StreamEnd { revision: self.revision, more, count: self.count });
        chunk
    }
}
