//! The store's rules: what a revision is, who sees what, and what a request means.
//!
//! Every write makes a new revision `(main, sub)` and a row that is never changed; a key's history is the list of its
//! rows, cut into lives by tombstones. Reading order: [`key_range`] (which keys), [`view`] (what may be read), [`index`] (the
//! history in memory), [`range`] and [`stream`] (reads), [`pending_writes`] with [`put`], [`delete`] and [`txn`] (writes),
//! [`validate`] (what is refused before it is proposed), [`hash`] (which rows a hash counts), [`auto_compact`] (when history is
//! forgotten without being asked).
//!
//! Invariant: nothing here blocks or reads unboundedly; what may touch many keys is a value that is advanced in slices.

pub mod auto_compact;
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
pub use view::{CountChunk, KeyAt, KeyChunk, KeyMetadata, KeyValue, ReadPoint, Scan, View};
