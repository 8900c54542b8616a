//! Corrupts the store of a machine as a faulty disk would: flipped bits, lost writes and misdirected writes.

use std::path::Path;

use bytes::Bytes;
use detcd_io::entropy::Entropy;
use detcd_io::store::backend::{ScanRange, Visit};
use detcd_io::store::buckets::{Bucket, RevisionKey};
use detcd_io::store::checked;
use detcd_io::store::checked::map::MapTables;
use detcd_io::store::checked::row::StoredRow;

use super::disk::image::{Inode, Node};
use super::store::Tables;
use super::{Machine, MachineState, STORE_FILE};
use crate::random::{chance, pick};

/// Clients mostly read the newest rows, so half of the faults hit this many.
const RECENT_ROWS: usize = 30;

/// Injects faults into one machine's store.
pub struct StoreCorrupter {
    machine: Machine,
    rng: Entropy,
    /// The store at the previous fault, which a lost write exposes again.
    earlier: Option<(Inode, Tables, MapTables)>,
}

#[derive(Clone, Copy, Debug)]
enum StoreFault {
    FlippedBit,
    FlippedSummaryBit,
    /// A page of rows was never written.
    LostRows,
    /// A row has its earlier value, or exists although it was removed.
    StaleRow,
    /// The pages that make commits visible were never written.
    LostCommits,
    /// A row was written over another.
    MisdirectedRow,
}

impl StoreCorrupter {
    #[must_use]
    pub const fn new(machine: Machine, rng: Entropy) -> Self {
        Self { machine, rng, earlier: None }
    }

    /// Injects one fault, whether or not the member is running.
    pub fn inject(&mut self) {
        use StoreFault::{FlippedBit, FlippedSummaryBit, LostCommits, LostRows, MisdirectedRow, StaleRow};
        let (state, rng) = (&mut *self.machine.lock(), &mut self.rng);
        let Some(inode) = store_inode(state) else { return };
        let stored = state.stores.checked.get_mut(&inode);
        let (Some(stored), Some(tables)) = (stored, state.stores.tables.get_mut(&inode)) else { return };
        let earlier = self.earlier.replace((inode, tables.clone(), stored.clone()));
        let fault = pick(
            rng,
            &[FlippedBit, FlippedBit, FlippedSummaryBit, LostRows, LostRows, StaleRow, LostCommits, MisdirectedRow],
        );
        let bucket = if chance(rng, 750) { Bucket::Key } else { pick(rng, &Bucket::ALL) };
        let table = &mut stored.tables[bucket.position()];
        let keys: Vec<Bytes> = table.keys().cloned().collect();
        let Some(last) = keys.len().checked_sub(1) else { return };
        let first = if chance(rng, 500) { last.saturating_sub(RECENT_ROWS) } else { 0 };
        let target = rng.draw(first as u64, last as u64) as usize;
        match (fault, earlier.filter(|(earlier, ..)| *earlier == inode)) {
            (FlippedBit, _) => flip_bit(table.get_mut(&keys[target]).expect("the key was just listed"), rng),
            (FlippedSummaryBit, _) => flip_bit(&mut stored.summary, rng),
            (LostRows, _) => {
                keys[target..].iter().take(rng.draw(1, 5) as usize).for_each(|key| drop(table.remove(key)))
            }
            (MisdirectedRow, _) => {
                let other = table[&keys[rng.draw(0, last as u64) as usize]].clone();
                table.insert(keys[target].clone(), other);
            }
            (StaleRow, Some((_, _, earlier))) => {
                let mut rows = earlier.tables[bucket.position()].clone().into_iter();
                let stale = rows.find(|(key, row)| table.get(key) != Some(row));
                let revived = stale.iter().filter(|(key, _)| bucket == Bucket::Key && !table.contains_key(key));
                state.stores.revived_rows.extend(revived.map(|(key, _)| key.clone()));
                table.extend(stale);
            }
            (LostCommits, Some((_, earlier_tables, earlier))) => {
                (*tables, *stored) = (earlier_tables, MapTables { sequence_min: stored.sequence_min, ..earlier });
            }
            (StaleRow | LostCommits, None) => return,
        }
        state.stores.was_corrupted = true;
        state.trace.log(|| format!("store fault: {fault:?} in {bucket:?}"));
    }
}

fn flip_bit(stored: &mut Bytes, rng: &mut Entropy) {
    let mut bytes = stored.to_vec();
    bytes[rng.draw(0, stored.len() as u64 - 1) as usize] ^= 1 << rng.draw(0, 7);
    *stored = bytes.into();
}

fn store_inode(state: &MachineState) -> Option<Inode> {
    if let Ok(Node::File(inode)) = state.image.node(Path::new(STORE_FILE)) { Some(inode) } else { None }
}

impl Machine {
    /// Flips a bit in the value of every history row whose revision leaves this remainder, up to `rows_max` rows.
    pub fn corrupt_values(&self, remainder: i64, divisor: i64, rows_max: usize) {
        let state = &mut *self.lock();
        let inode = store_inode(state).expect("the member has a store");
        let table =
            &mut state.stores.checked.get_mut(&inode).expect("the store has rows").tables[Bucket::Key.position()];
        let damaged = table.iter_mut().rev().filter_map(|(key, stored)| {
            RevisionKey::parse(key).filter(|(revision, _)| revision.main % divisor == remainder)?;
            let mut bytes = stored.to_vec();
            *bytes.last_mut()? ^= 1;
            StoredRow::parse(&bytes)?.intact_head(key)?;
            Some((stored, bytes))
        });
        damaged.take(rows_max).for_each(|(stored, bytes)| *stored = bytes.into());
        state.stores.was_corrupted = true;
    }

    /// Flips a bit in the store's summary, so that only a copy of another store repairs it.
    pub fn corrupt_summary(&self, rng: &mut Entropy) {
        let state = &mut *self.lock();
        let inode = store_inode(state).expect("the member has a store");
        flip_bit(&mut state.stores.checked.get_mut(&inode).expect("the store has rows").summary, rng);
        state.stores.was_corrupted = true;
    }

    /// Whether reading the whole store would return exactly what was written.
    #[must_use]
    pub fn is_store_intact(&self) -> bool {
        let state = self.lock();
        let inode = store_inode(&state).filter(|_| state.stores.was_corrupted);
        let Some(stored) = inode.and_then(|inode| state.stores.checked.get(&inode)) else {
            return true;
        };
        Bucket::ALL.into_iter().all(|bucket| {
            let mut expected = state.tables().get(&bucket).into_iter().flatten();
            let mut is_equal = true;
            let result = checked::scan(stored, ScanRange::all(bucket), &mut |key, value| {
                is_equal &= expected.next().is_some_and(|row| *row.0 == key && *row.1 == value);
                Visit::Continue
            });
            result.is_ok() && is_equal && expected.next().is_none()
        })
    }
}
