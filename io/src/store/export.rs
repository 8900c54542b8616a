//! Converts the store's rows to etcd's database file format, for snapshots and exports.
//!
//! Rows are read from one frozen view in bounded chunks and emitted as bbolt pages. Out-of-order rows are reported as
//! corruption.

use super::backend::{Frozen, Visit};
use super::cursor::Cursor;
use super::online_copy::Chunk;
use crate::bbolt::write::{Finished, Writer};
use crate::fault::Fault;

/// An export in progress.
#[derive(Debug, Default)]
pub struct Export {
    writer: Writer,
    cursor: Cursor,
}

impl Export {
    /// Exports the next chunk of `store`, which must be the same view in every call. After the last chunk, returns the
    /// file's meta pages and length.
    ///
    /// # Errors
    /// The store is unreadable or corrupt.
    pub fn advance(&mut self, store: &impl Frozen, chunk: Chunk) -> Result<Option<Finished>, Fault> {
        let (mut rows, mut bytes) = (0, 0);
        while let Some(bucket) = self.cursor.table() {
            if !self.cursor.is_within_table() {
                self.writer.bucket(bucket.name().as_bytes());
            }
            let mut is_broken = false;
            self.cursor.advance_in(store, |key, value| {
                is_broken = !self.writer.takes(key);
                if is_broken {
                    return Visit::Enough;
                }
                self.writer.row(key, value);
                rows += 1;
                bytes += key.len() + value.len();
                chunk.visit_after(rows, bytes)
            })?;
            if is_broken {
                let cause = format!("the rows of table {} are out of order", bucket.name());
                return Err(Fault::Store { action: "read", cause });
            }
            if self.cursor.is_within_table() {
                return Ok(None);
            }
        }
        Ok(Some(self.writer.finish()))
    }

    /// Takes the pages produced since the last call, with their file offset. Write the last pages before the meta
    /// pages.
    pub fn take(&mut self) -> (u64, Vec<u8>) {
        self.writer.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::backend::Slice;
    use crate::store::buckets::Bucket;

    /// Yields these rows for bucket `key`, ignoring the requested bounds.
    struct Rows(Vec<&'static [u8]>);

    impl Frozen for Rows {
        fn scan(&self, slice: Slice<'_>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), Fault> {
            if slice.bucket == Bucket::Key {
                let _ = self.0.iter().all(|key| visit(key, b"v") == Visit::More);
            }
            Ok(())
        }
    }

    #[test]
    fn rows_out_of_order_are_damage_and_no_panic() {
        for (rows, is_sound) in
            [(vec![&b"a"[..], b"b"], true), (vec![b"b", b"a"], false), (vec![b"a", b"a"], false), (vec![b""], false)]
        {
            let exported = Export::default().advance(&Rows(rows.clone()), Chunk::USUAL);
            assert_eq!(exported.is_ok(), is_sound, "{rows:?}: {exported:?}");
        }
    }
}
