//! Reads a bbolt file page by page, in bounded memory.
//!
//! All input is validated. Both meta pages are checked, every page must lie within the file's bounds, keys must be
//! strictly ascending, and a traversal that would visit more pages than the file has fails. Errors give the file, the
//! byte offset and the cause.
//!
//! Invariant: no input makes the reader panic, loop forever, or hold more than one root-to-leaf path of pages.

use std::path::PathBuf;

use bytes::Bytes;

use super::Meta;
use super::page::{self, BRANCH, HEADER_BYTES, Header, LEAF};
use crate::disk::File;
use crate::fault::Fault;

/// Maximum tree depth.
const DEPTH_MAX: usize = 32;
/// Maximum size of one page, including its overflow pages.
const RUN_BYTES_MAX: u64 = 1 << 30;
/// Maximum number of buckets in a file. etcd has eleven.
const BUCKETS_MAX: usize = 1_000;

/// Maximum read-ahead for consecutive pages.
const WINDOW_BYTES_MAX: usize = 64 << 10;

/// An open bbolt file.
#[derive(Debug)]
pub struct Reader<F> {
    file: F,
    path: PathBuf,
    meta: Meta,
    run_bytes_max: u64,
}

/// The location of a bucket's root page.
#[derive(Clone, Debug, Eq, PartialEq)]
enum Root {
    Page(u64),
    /// An inline leaf, and a file offset for error messages.
    Inline(Bytes, u64),
}

/// A bucket of the file.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Bucket {
    pub name: Bytes,
    root: Root,
}

/// Iterates over the rows of a bucket in key order.
#[derive(Debug)]
pub struct Cursor<'a, F> {
    reader: &'a Reader<F>,
    path: Vec<Level>,
    last: Option<Bytes>,
    /// The number of pages that may still be read. A valid tree contains no page twice, so this bounds cycles.
    pages_left: u64,
    start: Option<Root>,
    window: Window,
}

/// The read-ahead buffer: the most recently read range of the file.
#[derive(Debug)]
struct Window {
    offset: u64,
    bytes: Bytes,
}

#[derive(Debug)]
struct Level {
    page: Bytes,
    /// The page's offset in the file.
    offset: u64,
    header: Header,
    next: usize,
}

impl<F: File> Reader<F> {
    /// Opens a bbolt file. `path` is used in error messages.
    ///
    /// # Errors
    /// The file cannot be read, has no valid meta page, or is shorter than its meta page claims.
    pub async fn open(file: F, path: PathBuf) -> Result<Self, Fault> {
        let Some(meta) = Self::read_meta(&file, &path).await? else {
            let cause = "no valid meta page: not a bbolt database, or both meta pages are corrupt".to_owned();
            return Err(Fault::Corrupt { file: path, offset: 0, cause });
        };
        let reader = Self { file, path, meta, run_bytes_max: RUN_BYTES_MAX };
        let size = reader.file.size().await.map_err(Fault::disk("read", &reader.path))?;
        let used = meta.high_water.checked_mul(u64::from(meta.page_bytes));
        if used.is_none_or(|used| size < used) {
            return Err(reader.corrupt(size, format!("the file ends before its page {}", meta.high_water)));
        }
        Ok(reader)
    }

    /// Returns the valid meta page with the highest transaction ID.
    async fn read_meta(file: &F, path: &std::path::Path) -> Result<Option<Meta>, Fault> {
        let first = read_some(file, path, 0, 4096).await?;
        let first = Meta::parse(&first);
        // If the first meta page is invalid, the page size is unknown, so try every possible offset for the second.
        let offsets = match first {
            Some(meta) => vec![u64::from(meta.page_bytes)],
            None => (0..7).map(|power| 1024_u64 << power).collect(),
        };
        let mut newest = first;
        for offset in offsets {
            let second = Meta::parse(&read_some(file, path, offset, HEADER_BYTES + super::META_BYTES).await?);
            let second = second.filter(|meta| u64::from(meta.page_bytes) == offset);
            if let Some(meta) = second
                && newest.is_none_or(|newest| newest.txid < meta.txid)
            {
                newest = Some(meta);
            }
        }
        Ok(newest)
    }

    /// Lowers the size limit for a page and its overflow pages, which are read into memory together.
    #[must_use]
    pub fn limit_pages(self, bytes_max: u64) -> Self {
        Self { run_bytes_max: self.run_bytes_max.min(bytes_max), ..self }
    }

    /// The active meta page.
    #[must_use]
    pub const fn meta(&self) -> Meta {
        self.meta
    }

    fn corrupt(&self, offset: u64, cause: impl Into<String>) -> Fault {
        Fault::Corrupt { file: self.path.clone(), offset, cause: cause.into() }
    }

    /// Returns all buckets, sorted by name.
    ///
    /// # Errors
    /// The file cannot be read or is corrupt.
    pub async fn buckets(&self) -> Result<Vec<Bucket>, Fault> {
        let mut cursor = self.cursor(Root::Page(self.meta.root));
        let mut buckets = Vec::new();
        while let Some((element, offset)) = cursor.advance().await? {
            if !element.is_bucket {
                return Err(self.corrupt(offset, "a row outside any bucket"));
            }
            if buckets.len() == BUCKETS_MAX {
                return Err(self.corrupt(offset, "too many buckets"));
            }
            let root = page::u64_at(&element.value, 0).filter(|_| 16 <= element.value.len());
            let root = match root.ok_or_else(|| self.corrupt(offset, "a bucket without a root"))? {
                0 => Root::Inline(element.value.slice(16..), offset),
                pgid => Root::Page(pgid),
            };
            buckets.push(Bucket { name: element.key, root });
        }
        Ok(buckets)
    }

    /// Returns a cursor over the rows of a bucket.
    #[must_use]
    pub fn rows(&self, bucket: &Bucket) -> Cursor<'_, F> {
        self.cursor(bucket.root.clone())
    }

    const fn cursor(&self, root: Root) -> Cursor<'_, F> {
        Cursor {
            reader: self,
            path: Vec::new(),
            last: None,
            pages_left: self.meta.high_water,
            start: Some(root),
            window: Window { offset: 0, bytes: Bytes::new() },
        }
    }

    /// Reads up to `len` bytes at `offset`. The read-ahead window doubles while reads are sequential.
    async fn read(&self, window: &mut Window, offset: u64, len: usize) -> Result<Bytes, Fault> {
        let start = offset.checked_sub(window.offset).and_then(|start| usize::try_from(start).ok());
        let ahead = match start.filter(|start| *start <= window.bytes.len()) {
            Some(start) if len <= window.bytes.len() - start => return Ok(window.bytes.slice(start..start + len)),
            Some(_) => WINDOW_BYTES_MAX.min(2 * window.bytes.len()),
            None => self.meta.page_bytes as usize,
        };
        *window = Window { offset, bytes: read_some(&self.file, &self.path, offset, len.max(ahead)).await?.into() };
        Ok(window.bytes.slice(..len.min(window.bytes.len())))
    }

    /// Reads a page, including its overflow pages.
    async fn page(&self, window: &mut Window, pgid: u64) -> Result<Level, Fault> {
        let page_bytes = u64::from(self.meta.page_bytes);
        if pgid < 2 || self.meta.high_water <= pgid {
            return Err(self.corrupt(0, format!("page {pgid} is referenced but does not exist")));
        }
        let offset = pgid * page_bytes;
        let header = self.read(window, offset, HEADER_BYTES).await?;
        let header = Header::parse(&header).ok_or_else(|| self.corrupt(offset, "the file ends inside a page"))?;
        if header.pgid != pgid {
            return Err(self.corrupt(offset, format!("page {pgid} has the wrong page ID {}", header.pgid)));
        }
        let pages = u64::from(header.overflow) + 1;
        if self.meta.high_water - pgid < pages || RUN_BYTES_MAX < pages * page_bytes {
            return Err(self.corrupt(offset, format!("page {pgid} is longer than the file")));
        }
        if self.run_bytes_max < pages * page_bytes {
            return Err(self.corrupt(offset, format!("page {pgid} is longer than {} bytes", self.run_bytes_max)));
        }
        let len = usize::try_from(pages * page_bytes).map_err(|_| self.corrupt(offset, "page too large"))?;
        let page = self.read(window, offset, len).await?;
        if page.len() < len {
            return Err(self.corrupt(offset, "the file ends inside a page"));
        }
        Ok(Level { page, offset, header, next: 0 })
    }
}

impl<F: File> Cursor<'_, F> {
    /// Returns the next row, or `None` at the end.
    ///
    /// # Errors
    /// The file cannot be read or is corrupt.
    pub async fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, Fault> {
        match self.advance().await? {
            Some((element, offset)) if element.is_bucket => {
                Err(self.reader.corrupt(offset, "nested bucket, which etcd never creates"))
            }
            Some((element, _)) => Ok(Some((element.key, element.value))),
            None => Ok(None),
        }
    }

    /// The file offset of the page that holds the most recently returned row.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.path.last().map_or(0, |level| level.offset)
    }

    async fn advance(&mut self) -> Result<Option<(page::LeafElement, u64)>, Fault> {
        match self.start.take() {
            Some(Root::Page(pgid)) => self.descend(pgid).await?,
            Some(Root::Inline(page, offset)) => {
                let header =
                    Header::parse(&page).ok_or_else(|| self.reader.corrupt(offset, "truncated inline bucket"))?;
                if header.flags != LEAF {
                    return Err(self.reader.corrupt(offset, "inline bucket is not a leaf page"));
                }
                self.path.push(Level { page, offset, header, next: 0 });
            }
            None => {}
        }
        while let Some(level) = self.path.last_mut() {
            let (index, offset) = (level.next, level.offset);
            if index == usize::from(level.header.count) {
                self.path.pop();
                continue;
            }
            level.next += 1;
            let out_of_bounds = || self.reader.corrupt(offset, format!("element {index} lies outside its page"));
            if level.header.flags == BRANCH {
                let child = page::branch_element(&level.page, index).ok_or_else(out_of_bounds)?.child;
                self.descend(child).await?;
                continue;
            }
            let element = page::leaf_element(&level.page, index).ok_or_else(out_of_bounds)?;
            if element.key.is_empty() || self.last.as_ref().is_some_and(|last| element.key <= *last) {
                return Err(self.reader.corrupt(offset, format!("the key of element {index} is out of order")));
            }
            self.last = Some(element.key.clone());
            return Ok(Some((element, offset)));
        }
        Ok(None)
    }

    async fn descend(&mut self, pgid: u64) -> Result<(), Fault> {
        if self.path.len() == DEPTH_MAX {
            return Err(self.reader.corrupt(self.path[0].offset, "tree has too many levels"));
        }
        let level = self.reader.page(&mut self.window, pgid).await?;
        if level.header.flags != BRANCH && level.header.flags != LEAF {
            let flags = level.header.flags;
            return Err(self
                .reader
                .corrupt(level.offset, format!("page {pgid} is not a branch or leaf page: flags {flags:#x}")));
        }
        let pages = u64::from(level.header.overflow) + 1;
        self.pages_left = self.pages_left.checked_sub(pages).ok_or_else(|| {
            self.reader.corrupt(level.offset, format!("page {pgid} or another page occurs in the tree twice"))
        })?;
        self.path.push(level);
        Ok(())
    }
}

/// Reads `len` bytes at `offset`, or fewer at the end of the file.
async fn read_some<F: File>(file: &F, path: &std::path::Path, offset: u64, len: usize) -> Result<Vec<u8>, Fault> {
    let mut bytes = vec![0; len];
    let mut read = 0;
    while read < len {
        match file.read_at(&mut bytes[read..], offset + read as u64).await.map_err(Fault::disk("read", path))? {
            0 => break,
            count => read += count,
        }
    }
    bytes.truncate(read);
    Ok(bytes)
}
