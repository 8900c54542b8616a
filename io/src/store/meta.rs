//! Validates an LMDB file before LMDB maps it.
//!
//! LMDB trusts its meta pages and the file length, so a truncated file would kill the process with SIGBUS. This module
//! first checks both meta pages, the page size and the tree roots with ordinary reads. Corruption inside tree pages is
//! left to [`super::checked`].

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::fault::Fault;

const MAGIC: u32 = 0xBEEF_C0DE;
const DATA_VERSION: u32 = 1;
pub(super) const PAGE_HEADER_BYTES: usize = 16;
const META_BYTES: usize = 136;
const META_FLAG: u16 = 0x08;
/// Flags of a branch page or a leaf page.
const NODE_FLAGS: u16 = 0x03;
pub(super) const NO_PAGE: u64 = u64::MAX;
/// No store reaches this size, which is that of the memory map.
const FILE_BYTES_MAX: u64 = 1 << 40;

/// The header of a B-tree.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Tree {
    pub flags: u16,
    pub depth: u16,
    pub root: u64,
}

impl Tree {
    pub(super) const BYTES: usize = 48;

    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let u16_at = |offset: usize| bytes.get(offset..)?.first_chunk().copied().map(u16::from_ne_bytes);
        Some(Self { flags: u16_at(4)?, depth: u16_at(6)?, root: u64::from_ne_bytes(*bytes.get(40..)?.first_chunk()?) })
    }
}

/// The fields of a meta page that must be valid before the file is mapped.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Meta {
    pub page_bytes: u32,
    /// The list of free pages.
    pub free: Tree,
    /// The main database, which lists the tables.
    pub main: Tree,
    /// The last page ever used.
    pub last_page: u64,
    /// ID of the transaction that wrote this meta page.
    pub transaction: u64,
}

/// Validates the file at `path`. Returns `None` if it is missing or empty.
///
/// # Errors
/// [`Fault::StoreCorrupt`] with the offset and cause; [`Fault::Disk`] if the file cannot be read.
pub fn check(path: &Path) -> Result<Option<Meta>, Fault> {
    let mut file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(Fault::disk("open", path)(source)),
    };
    let len = file.metadata().map_err(Fault::disk("stat", path))?.len();
    if len == 0 {
        return Ok(None);
    }
    let mut head = Vec::new();
    (&mut file).take(2 * 65536).read_to_end(&mut head).map_err(Fault::disk("read", path))?;
    let corrupt = |(offset, cause)| Fault::store_corrupt(format!("{}, byte {offset}: {cause}", path.display()));
    let meta = check_bytes(&head, len).map_err(corrupt)?;
    for root in [meta.free.root, meta.main.root].into_iter().filter(|root| *root != NO_PAGE) {
        let offset = root * u64::from(meta.page_bytes);
        let mut header = [0; PAGE_HEADER_BYTES];
        file.read_exact_at(&mut header, offset).map_err(Fault::disk("read", path))?;
        if !is_root(&header, root) {
            return Err(corrupt((offset, format!("the meta page points to page {root}, which is not a tree root"))));
        }
    }
    Ok(Some(meta))
}

/// Whether the page header contains the expected page number and marks a branch or leaf page.
fn is_root(header: &[u8; PAGE_HEADER_BYTES], root: u64) -> bool {
    let (number, flags) = header.split_at(8);
    let kind = u16::from_ne_bytes([flags[2], flags[3]]);
    number == root.to_ne_bytes() && kind != 0 && kind & !NODE_FLAGS == 0
}

/// Validates the start of a file of `len` bytes. Returns the newer meta page, which is the one LMDB would use.
fn check_bytes(head: &[u8], len: u64) -> Result<Meta, (u64, String)> {
    let first = parse(head).map_err(|cause| (0, format!("meta page 0: {cause}")))?;
    let page_bytes = first.page_bytes as usize;
    let page_size = page_bytes as u64;
    let second = head.get(page_bytes..).ok_or_else(|| (page_size, "meta page 1 is missing".to_owned()))?;
    let second = parse(second).map_err(|cause| (page_size, format!("meta page 1: {cause}")))?;
    if second.page_bytes != first.page_bytes {
        return Err((page_size, format!("page size {} differs from {}", second.page_bytes, first.page_bytes)));
    }
    let newest = if first.transaction < second.transaction { second } else { first };
    if FILE_BYTES_MAX / page_size <= newest.last_page || newest.main.flags != 0 {
        return Err((0, "the newest meta page is invalid".to_owned()));
    }
    for root in [newest.free.root, newest.main.root] {
        if root != NO_PAGE && (root >= len / page_size || newest.last_page < root) {
            return Err((root.saturating_mul(page_size), format!("the file ends at {len}, before root page {root}")));
        }
    }
    Ok(newest)
}

fn parse(page: &[u8]) -> Result<Meta, &'static str> {
    let u16_at = |offset: usize| page.get(offset..offset + 2)?.try_into().ok().map(u16::from_ne_bytes);
    let u32_at = |offset: usize| page.get(offset..offset + 4)?.try_into().ok().map(u32::from_ne_bytes);
    let u64_at = |offset: usize| page.get(offset..offset + 8)?.try_into().ok().map(u64::from_ne_bytes);
    let too_short = "the file is too short";
    if page.len() < PAGE_HEADER_BYTES + META_BYTES {
        return Err(too_short);
    }
    if u16_at(10).ok_or(too_short)? & META_FLAG == 0 {
        return Err("not marked as a meta page");
    }
    let meta = PAGE_HEADER_BYTES;
    if u32_at(meta).ok_or(too_short)? != MAGIC {
        return Err("wrong magic number");
    }
    if u32_at(meta + 4).ok_or(too_short)? != DATA_VERSION {
        return Err("unknown format version");
    }
    let page_bytes = u32_at(meta + 24).ok_or(too_short)?;
    if !page_bytes.is_power_of_two() || !(512..=65536).contains(&page_bytes) {
        return Err("invalid page size");
    }
    Ok(Meta {
        page_bytes,
        free: Tree::parse(&page[meta + 24..]).ok_or(too_short)?,
        main: Tree::parse(&page[meta + 24 + Tree::BYTES..]).ok_or(too_short)?,
        last_page: u64_at(meta + 120).ok_or(too_short)?,
        transaction: u64_at(meta + 128).ok_or(too_short)?,
    })
}
