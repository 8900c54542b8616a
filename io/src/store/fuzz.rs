//! Fuzz targets for the store's rows and pages. An input is a list of edits to a valid store.
//!
//! Invariant: a read returns rows that were written, or reports corruption. LMDB never crashes on a file that
//! [`PageFile`] has accepted.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::OnceLock;

use bytes::Bytes;
use detcd_core::ids::Revision;
use detcd_core::mvcc::KeyValue;
use twox_hash::XxHash3_64;

use super::backend::{Backend, ScanRange, Visit};
use super::batch::{Batch, Change, Row};
use super::buckets::Bucket;
use super::checked::map::MapTables;
use super::lmdb::Lmdb;
use super::lmdb::pages::PageFile;
use super::{checked, meta};
use crate::fault::Fault;
use crate::wal::fuzz::ready;

/// One batch each with a plain, a compressed, a fragmented, and a compressed and fragmented row.
fn batches() -> impl Iterator<Item = Batch> {
    let noise: Vec<u8> = (0..850).flat_map(|seed| XxHash3_64::oneshot_with_seed(seed, b"").to_be_bytes()).collect();
    (2..).zip([vec![1], vec![2; 900], noise.clone(), noise.repeat(2)]).map(|(main, value)| {
        let kv = KeyValue { key: "key".into(), value: value.into(), modified: main, ..KeyValue::default() };
        let mut batch = Batch::default();
        batch.push_row(Row { revision: Revision::new(main, 0), change: Change::Put(kv) });
        batch
    })
}

fn intact_tables() -> MapTables {
    let mut tables = MapTables::default();
    for batch in batches() {
        checked::write_batch(&mut tables, &batch).expect("the tables are intact");
    }
    tables
}

fn history(tables: &MapTables) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Fault> {
    let mut rows = BTreeMap::new();
    checked::scan(tables, ScanRange::all(Bucket::Key), &mut |key, value| {
        rows.insert(key.to_vec(), value.to_vec());
        Visit::Continue
    })?;
    Ok(rows)
}

/// Changes, truncates, drops and misplaces entries. Returns whether the table still passes a scan.
#[must_use]
pub fn edit_rows(input: &[u8]) -> bool {
    let mut tables = intact_tables();
    let written = history(&tables).expect("the tables are intact");
    let entries = &mut tables.tables[Bucket::Key.position()];
    let keys: Vec<Bytes> = entries.keys().cloned().collect();
    for &[edit, entry, high, low, mask] in input.as_chunks().0 {
        let mut key = keys[usize::from(entry) % keys.len()].to_vec();
        let mut stored = entries.remove(&key[..]).unwrap_or_default().to_vec();
        let offset = usize::from(u16::from_be_bytes([high, low]));
        match edit % 5 {
            0 => stored.get_mut(offset).into_iter().for_each(|byte| *byte ^= mask),
            1 => key.get_mut(offset).into_iter().for_each(|byte| *byte ^= mask),
            2 => stored.resize(offset, mask),
            3 => drop(entries.insert(keys[offset % keys.len()].clone(), stored.clone().into())),
            _ => continue,
        }
        entries.insert(key.into(), stored.into());
    }
    for (key, value) in &written {
        if let Ok(Some(read)) = checked::get(&tables, Bucket::Key, key) {
            assert_eq!(read[..], value[..]);
        }
    }
    let scanned = history(&tables);
    assert!(scanned.as_ref().map_or_else(Fault::is_store_corrupt, |rows| *rows == written));
    scanned.is_ok()
}

fn intact_file(directory: &Path) -> Result<Vec<u8>, Fault> {
    let lmdb = Lmdb::open(directory)?;
    batches().try_for_each(|batch| ready(lmdb.commit(&batch)).map(drop))?;
    let path = directory.join("data.mdb");
    let meta = meta::check(&path)?.expect("the file exists");
    let mut file = fs::read(&path).map_err(Fault::disk("read", &path))?;
    file.truncate((meta.last_page as usize + 1) * meta.page_bytes as usize);
    Ok(file)
}

/// Changes bytes of an LMDB file in an empty `directory`. Returns whether its pages are accepted.
#[must_use]
pub fn edit_pages(input: &[u8], directory: &Path) -> bool {
    static INTACT: OnceLock<Vec<u8>> = OnceLock::new();
    let mut file = INTACT.get_or_init(|| intact_file(directory).expect("the directory is writable")).clone();
    for &[page, high, low, mask] in input.as_chunks().0 {
        let offset = (usize::from(page) * 4096 + usize::from(u16::from_be_bytes([high, low]))) % file.len();
        file[offset] ^= mask;
    }
    let path = directory.join("data.mdb");
    fs::write(&path, file).expect("the directory is writable");
    let check = |mut pages: PageFile| {
        pages.check_length()?;
        pages.check_tables()?;
        pages.check_free_list()
    };
    let Ok(lmdb) = PageFile::open(&path).and_then(check).and_then(|()| Lmdb::open(directory)) else { return false };
    let written = history(&intact_tables()).expect("the tables are intact");
    let _ = lmdb.scan(ScanRange::all(Bucket::Key), &mut |key, value| {
        assert_eq!(written[key], value);
        Visit::Continue
    });
    true
}

#[cfg(test)]
mod tests {
    use detcd_tests::seeds::replay;

    #[test]
    fn rows_seeds_and_their_variants_pass() {
        replay("rows", super::edit_rows);
    }

    #[test]
    fn pages_seeds_and_their_variants_pass() {
        replay("pages", |input| super::edit_pages(input, tempfile::tempdir().unwrap().path()));
    }
}
