//! Converts the store's rows to etcd's database file format, for snapshots and exports.
//!
//! Rows are read from one frozen view in bounded chunks and emitted as bbolt pages. Out-of-order rows are reported as
//! corruption.

use super::backend::{Frozen, Visit};
use super::cursor::Cursor;
use super::online_copy::ChunkLimits;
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
    pub fn advance(&mut self, store: &impl Frozen, chunk: ChunkLimits) -> Result<Option<Finished>, Fault> {
        let (mut rows, mut bytes) = (0, 0);
        while let Some(bucket) = self.cursor.table() {
            if !self.cursor.is_within_table() {
                self.writer.bucket(bucket.name().as_bytes());
            }
            let mut is_out_of_order = false;
            self.cursor.advance_frozen(store, |key, value| {
                is_out_of_order = !self.writer.accepts(key);
                if is_out_of_order {
                    return Visit::Stop;
                }
                self.writer.row(key, value);
                rows += 1;
                bytes += key.len() + value.len();
                chunk.visit_after(rows, bytes)
            })?;
            if is_out_of_order {
                let cause = format!("the rows of table {} are out of order", bucket.name());
                return Err(Fault::store_corrupt(cause));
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
    use crate::store::backend::ScanRange;
    use crate::store::buckets::Bucket;

    /// Yields these rows for bucket `key`, ignoring the requested bounds.
    struct Rows(Vec<&'static [u8]>);

    impl Frozen for Rows {
        fn scan(&self, slice: ScanRange<'_>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), Fault> {
            if slice.bucket == Bucket::Key {
                let _ = self.0.iter().all(|key| visit(key, b"v") == Visit::Continue);
            }
            Ok(())
        }
    }

    #[test]
    fn out_of_order_rows_fail_export_without_panic() {
        for (rows, is_valid) in
            [(vec![&b"a"[..], b"b"], true), (vec![b"b", b"a"], false), (vec![b"a", b"a"], false), (vec![b""], false)]
        {
            let result = Export::default().advance(&Rows(rows.clone()), ChunkLimits::DEFAULT);
            assert_eq!(result.is_ok(), is_valid, "{rows:?}: {result:?}");
        }
    }
}
