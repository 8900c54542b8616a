//! etcd's database file, made while it is read, so that it touches no disk.
//!
//! The file begins with its metas, which tell how it ends. So they come from an earlier [`Export`] of the same frozen store, whose pages were thrown away.

use bytes::Bytes;

use super::backend::Frozen;
use super::export::Export;
use super::online_copy::Chunk;
use crate::bbolt::write::Finished;
use crate::fault::Fault;

/// A file that is read once, from its beginning.
#[derive(Debug)]
pub struct ExportStream<R> {
    /// Until its last page is made.
    frozen: Option<R>,
    export: Export,
    announced: Finished,
    /// What is made and not read yet, and where that belongs.
    ready: Bytes,
    offset: u64,
}

impl<R: Frozen> ExportStream<R> {
    /// The file of `frozen`, whose export has ended as `announced`.
    #[must_use]
    pub fn new(frozen: R, announced: Finished) -> Self {
        let ready = Bytes::from(announced.metas.clone());
        Self { frozen: Some(frozen), export: Export::default(), announced, ready, offset: 0 }
    }

    /// Whether it still holds the store.
    #[must_use]
    pub const fn is_reading(&self) -> bool {
        self.frozen.is_some()
    }

    /// Up to so many bytes from `offset` on, which is where the last read ended. None only at the end.
    ///
    /// # Errors
    /// The store cannot be read, or is damaged.
    pub fn read(&mut self, offset: u64, bytes: usize, chunk: Chunk) -> Result<Bytes, Fault> {
        assert_eq!(offset, self.offset, "a stream is read in order");
        while self.ready.is_empty()
            && let Some(frozen) = &self.frozen
        {
            if let Some(finished) = self.export.advance(frozen, chunk)? {
                if finished != self.announced {
                    return Err(Fault::Store { action: "copy", cause: "it changed while it was frozen".to_owned() });
                }
                self.frozen = None;
            }
            self.ready = self.export.take().1.into();
        }
        let read = self.ready.split_to(bytes.min(self.ready.len()));
        self.offset += read.len() as u64;
        Ok(read)
    }
}
