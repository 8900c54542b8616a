//! MVCC semantics: revisions, visibility, and the meaning of each KV request.
//!
//! Every write creates an immutable row at a new revision `(main, sub)`. A key's history is the list of its rows,
//! divided into generations by tombstones.
//!
//! Suggested reading order:
//! - [`key_range`]: key ranges
//! - [`view`]: read access to the store
//! - [`index`]: the in-memory history
//! - [`range`] and [`stream`]: reads
//! - [`pending_writes`], [`put`], [`delete`] and [`txn`]: writes
//! - [`validate`]: checks made before a request is proposed
//! - [`hash`]: the rows that a hash includes
//! - [`auto_compact`]: the auto-compaction schedule
//! - [`checkpoint`]: when the index is saved
//!
//! Invariant: nothing here blocks or does unbounded work. An operation that may touch many keys is advanced in bounded
//! steps.

pub mod auto_compact;
pub mod checkpoint;
pub mod delete;
pub mod hash;
pub mod index;
pub mod pending_writes;
pub mod put;
pub mod range;
mod sort;
pub mod stream;
pub mod txn;
pub mod validate;
pub mod view;

pub use crate::types::key_range::{self, KeyRange, KeyRangeEnd};
pub use index::KeyIndex;
pub use range::{Progress, RangeRead, RangeReply};
pub use stream::{StreamChunk, StreamEnd, StreamRead};
pub use view::{CountChunk, KeyAt, KeyChunk, KeyMetadata, KeyValue, ReadPoint, RunChunk, Scan, View};
