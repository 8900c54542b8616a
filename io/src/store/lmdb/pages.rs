//! Walks the B-trees of an LMDB file with ordinary reads, checking every offset.
//!
//! LMDB trusts its pages, and a corrupt one can crash the process. A file that is known or suspected to be corrupt is
//! read here instead: to decide whether it is safe to map, and to salvage its rows.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use super::tables::{SUMMARY_KEY, table_name};
use crate::fault::{Fault, UNREADABLE_PAGE};
use crate::store::buckets::Bucket;
use crate::store::checked::summary::Summary;
use crate::store::checked::{Format, fragment, row};
use crate::store::meta::{self, Meta, NO_PAGE, PAGE_HEADER_BYTES, Tree};

const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const OVERFLOW: u16 = 0x04;
const NODE_HEADER_BYTES: usize = 8;
/// Node flag: the value is on overflow pages.
const BIG_DATA: u16 = 0x01;
/// Node flag: the value describes a table.
const SUB_DATABASE: u16 = 0x02;
/// The depth of LMDB's cursor stack.
const DEPTH_MAX: u16 = 32;
/// A key that sorts after every revision, and so belongs to the last leaf of the history.
const AFTER_ALL_REVISIONS: &[u8] = &[0xff];

/// What a walk encounters, in key order.
#[derive(Debug)]
pub enum Found<'a> {
    /// A row, which may still fail its checksum.
    Row { key: &'a [u8], stored: &'a [u8] },
    /// A page that cannot be used. The rows below it are lost.
    Unreadable(String),
}

type Visitor<'a> = dyn FnMut(Found<'_>) -> Result<(), Fault> + 'a;

/// An LMDB file, opened for reading without a memory map.
pub struct PageFile {
    file: File,
    path: PathBuf,
    meta: Meta,
    /// The number of pages that exist and may be in use.
    pages: u64,
    /// One bit per page that a walk has reached. A second reference means a cycle or a stale page.
    is_used: Vec<u64>,
    /// The contents of LMDB's main database.
    catalog: BTreeMap<Vec<u8>, Vec<u8>>,
    /// A walk skips the leaves that cannot have a key with this prefix.
    prefix: Vec<u8>,
}

impl PageFile {
    /// # Errors
    /// The file cannot be read, or is so corrupt that its tables cannot be found.
    pub fn open(path: &Path) -> Result<Self, Fault> {
        let meta = meta::check(path)?
            .ok_or_else(|| Fault::store_corrupt(format!("{} is missing or empty", path.display())))?;
        let file = File::open(path).map_err(Fault::disk("open", path))?;
        let length = file.metadata().map_err(Fault::disk("stat", path))?.len();
        let pages = (length / u64::from(meta.page_bytes)).min(meta.last_page + 1);
        let is_used = vec![0; pages.div_ceil(64) as usize];
        let mut this =
            Self { file, path: path.to_owned(), meta, pages, is_used, catalog: BTreeMap::new(), prefix: Vec::new() };
        let mut catalog = BTreeMap::new();
        let path = path.display();
        this.walk_tree(meta.main, true, &mut |found| match found {
            Found::Row { key, stored } => {
                catalog.insert(key.to_vec(), stored.to_vec());
                Ok(())
            }
            Found::Unreadable(cause) => Err(Fault::store_corrupt(format!("{path}: the list of tables: {cause}"))),
        })?;
        Ok(Self { catalog, ..this })
    }

    #[must_use]
    pub fn format(&self) -> Format {
        if self.catalog.contains_key(Bucket::Key.name().as_bytes()) { Format::V1 } else { Format::V2 }
    }

    /// The summary of a format 2 file.
    ///
    /// # Errors
    /// It is missing or corrupt.
    pub fn summary(&self) -> Result<Summary, Fault> {
        Summary::decode(self.catalog.get(SUMMARY_KEY).ok_or_else(|| Fault::store_corrupt("the summary is missing"))?)
    }

    /// Visits a table's rows, and skips what is unreadable. Each table can be walked once.
    ///
    /// # Errors
    /// `visit` failed.
    pub fn walk(&mut self, bucket: Bucket, visit: &mut Visitor<'_>) -> Result<(), Fault> {
        let record = self.catalog.get(table_name(self.format(), bucket).as_bytes());
        match record.filter(|record| record.len() == Tree::BYTES).and_then(|record| Tree::parse(record)) {
            Some(tree) if self.format() == Format::V1 => self.walk_tree(tree, true, visit),
            Some(tree) => self.walk_joined(bucket, tree, visit),
            None => visit(Found::Unreadable("the table is missing".to_owned())),
        }
    }

    /// Holds back each fragmented row until its last fragment has been read.
    fn walk_joined(&mut self, bucket: Bucket, tree: Tree, visit: &mut Visitor<'_>) -> Result<(), Fault> {
        let mut partial: Option<(Vec<u8>, Vec<u8>)> = None;
        self.walk_tree(tree, true, &mut |found| {
            if let (Found::Row { key, stored }, Some((row_key, joined))) = (&found, &mut partial)
                && fragment::owner(bucket, key) == Some(row_key)
            {
                joined.extend_from_slice(stored);
                return Ok(());
            }
            if let Some((key, stored)) = partial.take() {
                visit(Found::Row { key: &key, stored: &stored })?;
            }
            match found {
                Found::Row { key, stored } if row::is_fragmented(stored) => partial = Some((key.into(), stored.into())),
                found => visit(found)?,
            }
            Ok(())
        })?;
        partial.map_or(Ok(()), |(key, stored)| visit(Found::Row { key: &key, stored: &stored }))
    }

    /// Checks that LMDB can read all tables.
    ///
    /// # Errors
    /// The first unreadable page.
    pub fn check_tables(&mut self) -> Result<(), Fault> {
        Bucket::ALL.into_iter().try_for_each(|bucket| self.check_table(bucket))
    }

    /// Checks the pages that hold the rows of table `key` with this prefix.
    pub(super) fn check_history(self, prefix: &[u8]) -> Result<(), Fault> {
        Self { prefix: prefix.to_vec(), ..self }.check_table(Bucket::Key)
    }

    /// Checks the pages that ordinary commits rewrite: the free list, the small tables, and the end of the history.
    /// LMDB copies such a page to the heap by the offsets in its header, so a corrupt one can overwrite other memory.
    ///
    /// # Errors
    /// The first unreadable page.
    pub fn check_rewritten_pages(mut self) -> Result<(), Fault> {
        let mut small_tables = Bucket::ALL.into_iter().filter(|bucket| *bucket != Bucket::Key);
        small_tables.try_for_each(|bucket| self.check_table(bucket))?;
        self.check_free_list()?;
        self.check_history(AFTER_ALL_REVISIONS)
    }

    fn check_table(&mut self, bucket: Bucket) -> Result<(), Fault> {
        let path = self.path.clone();
        self.walk(bucket, &mut |found| match found {
            Found::Row { .. } => Ok(()),
            Found::Unreadable(cause) => {
                Err(Fault::store_corrupt(format!("{}: table {}: {cause}", path.display(), bucket.name())))
            }
        })
    }

    /// # Errors
    /// A format 2 file ends before its last page.
    pub fn check_length(&self) -> Result<(), Fault> {
        let path = self.path.display();
        let pages = self.pages;
        let expected = self.meta.last_page + 1;
        if self.format() == Format::V2 && pages < expected {
            return Err(Fault::store_corrupt(format!("{path} is truncated: it has {pages} of {expected} pages")));
        }
        Ok(())
    }

    /// Checks that LMDB can write without overwriting rows of the tables that have been walked.
    ///
    /// # Errors
    /// The list of free pages is unreadable, or has a page that is in use.
    pub fn check_free_list(&mut self) -> Result<(), Fault> {
        let path = self.path.clone();
        let corrupt = |cause: &str| Fault::store_corrupt(format!("{}: the free list: {cause}", path.display()));
        let mut free = Vec::new();
        self.walk_tree(Tree { flags: 0, ..self.meta.free }, false, &mut |found| match found {
            Found::Row { stored, .. } => {
                let mut numbers = stored.as_chunks().0.iter().map(|number| u64::from_ne_bytes(*number));
                let count = numbers.next().filter(|count| *count <= numbers.len() as u64);
                free.extend(numbers.take(count.ok_or_else(|| corrupt("a record is truncated"))? as usize));
                Ok(())
            }
            Found::Unreadable(cause) => Err(corrupt(&cause)),
        })?;
        // A format 1 file may end before its last free pages.
        let pages = self.pages;
        let last_page = self.meta.last_page;
        let mut existing = free.into_iter().filter(|page| !(pages..=last_page).contains(page));
        existing.try_for_each(|page| self.claim(page, 1).map_err(|cause| corrupt(&cause)))
    }

    /// `is_sorted` is false for the free list, whose keys do not sort as bytes.
    fn walk_tree(&mut self, tree: Tree, is_sorted: bool, visit: &mut Visitor<'_>) -> Result<(), Fault> {
        match tree {
            Tree { flags: 0, depth: 0, root: NO_PAGE } => Ok(()),
            Tree { flags: 0, depth: 1..DEPTH_MAX, root } => {
                self.walk_page(root, tree.depth, is_sorted.then_some(KeyBounds::ALL), visit)
            }
            _ => visit(Found::Unreadable("invalid tree header".to_owned())),
        }
    }

    /// `height` is 1 for a leaf.
    fn walk_page(
        &mut self,
        number: u64,
        height: u16,
        bounds: Option<KeyBounds<'_>>,
        visit: &mut Visitor<'_>,
    ) -> Result<(), Fault> {
        let page = match self.read_page(number, if height == 1 { LEAF } else { BRANCH }) {
            Ok(page) => page,
            Err(cause) => return visit(Found::Unreadable(cause)),
        };
        // LMDB asserts that a branch page has two children, except in the free list.
        let nodes_min = if 1 < height && bounds.is_some() { 2 } else { 1 };
        let Some(nodes) = Node::parse_all(&page).filter(|nodes| nodes_min <= nodes.len()) else {
            return visit(Found::Unreadable(format!("page {number} has invalid offsets")));
        };
        // The first key of a branch page is implicit.
        let keys = nodes[usize::from(1 < height)..].iter().map(|node| node.key);
        if bounds.is_some_and(|bounds| !bounds.admit(keys)) {
            return visit(Found::Unreadable(format!("page {number} has keys that are out of order")));
        }
        for (position, node) in nodes.iter().enumerate() {
            if height == 1 {
                match self.read_value(node) {
                    Ok(stored) => visit(Found::Row { key: node.key, stored: &stored })?,
                    Err(cause) => visit(Found::Unreadable(format!("page {number}: {cause}")))?,
                }
                continue;
            }
            let bounds = bounds.map(|KeyBounds { start, end }| KeyBounds {
                start: if position == 0 { start } else { node.key },
                end: nodes.get(position + 1).map(|next| next.key).or(end),
            });
            let is_outside = |KeyBounds { start, end }: KeyBounds<'_>| {
                end.is_some_and(|end| *end <= *self.prefix) || *self.prefix < *start && !start.starts_with(&self.prefix)
            };
            if bounds.is_some_and(is_outside) {
                continue;
            }
            self.walk_page(u64::from(node.size) | u64::from(node.flags) << 32, height - 1, bounds, visit)?;
        }
        Ok(())
    }

    fn read_page(&mut self, number: u64, kind: u16) -> Result<Vec<u8>, String> {
        let page = self.read_at(number, self.meta.page_bytes as usize)?;
        if field(&page, 0).map(u64::from_ne_bytes) != Some(number) || u16_at(&page, 10) != Some(kind) {
            return Err(format!("page {number} has an invalid header"));
        }
        self.claim(number, 1).map(|()| page)
    }

    fn read_value(&mut self, node: &Node<'_>) -> Result<Vec<u8>, String> {
        let (size, invalid) = (node.size as usize, || "a row has an invalid size or type".to_owned());
        match node.flags {
            0 | SUB_DATABASE => node.rest.get(..size).map(<[u8]>::to_vec).ok_or_else(invalid),
            BIG_DATA => {
                let number = field(node.rest, 0).map(u64::from_ne_bytes).ok_or_else(invalid)?;
                let first = self.read_page(number, OVERFLOW)?;
                let pages = field(&first, 12).map_or(0, |pages| u64::from(u32::from_ne_bytes(pages)));
                if pages * u64::from(self.meta.page_bytes) < (PAGE_HEADER_BYTES + size) as u64 {
                    return Err(invalid());
                }
                self.claim(number + 1, pages - 1)?;
                Ok(self.read_at(number, PAGE_HEADER_BYTES + size)?.split_off(PAGE_HEADER_BYTES))
            }
            _ => Err(invalid()),
        }
    }

    fn read_at(&self, page: u64, bytes: usize) -> Result<Vec<u8>, String> {
        if self.pages <= page {
            return Err(format!("page {page} is beyond the end of the file"));
        }
        let mut buffer = vec![0; bytes];
        let result = self.file.read_exact_at(&mut buffer, page * u64::from(self.meta.page_bytes));
        result.map(|()| buffer).map_err(|error| format!("{UNREADABLE_PAGE} {page}: {error}"))
    }

    fn claim(&mut self, first: u64, count: u64) -> Result<(), String> {
        if first < 2 || self.pages < first.saturating_add(count) {
            return Err(format!("page {first} is beyond the end of the file"));
        }
        for page in first..first + count {
            let word = &mut self.is_used[(page / 64) as usize];
            let bit = 1 << (page % 64);
            if *word & bit != 0 {
                return Err(format!("page {page} is referenced twice"));
            }
            *word |= bit;
        }
        Ok(())
    }
}

/// The keys that a parent page assigns to a child: from `start` to before `end`.
#[derive(Clone, Copy)]
struct KeyBounds<'a> {
    start: &'a [u8],
    end: Option<&'a [u8]>,
}

impl KeyBounds<'_> {
    const ALL: Self = Self { start: b"", end: None };

    fn admit<'k>(self, mut keys: impl Iterator<Item = &'k [u8]> + Clone) -> bool {
        keys.clone().is_sorted_by(|left, right| left < right)
            && keys.all(|key| self.start <= key && self.end.is_none_or(|end| key < end))
    }
}

/// An entry of a page. In a branch page, `size` and `flags` are the low and high bits of the child's page number.
struct Node<'a> {
    size: u32,
    flags: u16,
    key: &'a [u8],
    /// The page from the end of the key.
    rest: &'a [u8],
}

impl<'a> Node<'a> {
    fn parse_all(page: &'a [u8]) -> Option<Vec<Self>> {
        let (lower, upper) = (usize::from(u16_at(page, 12)?), usize::from(u16_at(page, 14)?));
        let (offsets, remainder) = page.get(PAGE_HEADER_BYTES..lower).filter(|_| lower <= upper)?.as_chunks();
        let node = |offset: &[u8; 2]| {
            let offset = usize::from(u16::from_ne_bytes(*offset));
            let node = page.get(offset..).filter(|_| upper <= offset)?;
            let (key, rest) = node.get(NODE_HEADER_BYTES..)?.split_at_checked(usize::from(u16_at(node, 6)?))?;
            Some(Self { size: u32::from_ne_bytes(field(node, 0)?), flags: u16_at(node, 4)?, key, rest })
        };
        offsets.iter().map(node).collect::<Option<_>>().filter(|_| remainder.is_empty())
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    field(bytes, offset).map(u16::from_ne_bytes)
}
