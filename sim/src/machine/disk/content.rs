//! The contents of one file: what reads return, and what is guaranteed to survive a power cut.
//!
//! Invariant: until a sync fails, undoing the pending changes, newest first, turns the current bytes into the durable
//! bytes. Keeping undo records makes a successful sync free.
//!
//! After a failed sync, the pages count as clean although they may be lost, as on Linux, and no later sync writes them.
//! The durable bytes are then tracked separately (`DurableState`), and the loss becomes visible when the process exits.

use detcd_io::entropy::Entropy;

use super::image::ByteLoss;

/// The unit that a disk writes atomically.
const SECTOR_BYTES: u64 = 512;

/// A file's bytes.
#[derive(Debug, Default)]
pub struct Content {
    current: Vec<u8>,
    /// Undo records for the unsynced changes. Empty after a failed sync.
    undo: Vec<Undo>,
    /// Set from a failed sync until the process exits.
    after_failed_sync: Option<DurableState>,
    /// Total number of changes. A sync uses it to identify the newest change that it covers.
    change_count: u64,
    /// The file handle that holds the lock.
    pub lock_holder: Option<u64>,
}

/// The state that a change overwrote.
#[derive(Debug)]
struct Undo {
    /// The file length before the change.
    size: u64,
    kind: UndoKind,
}

#[derive(Debug)]
enum UndoKind {
    /// `length` bytes were written at `offset`, overwriting `before`.
    Write { offset: u64, length: usize, before: Vec<u8> },
    /// The bytes that the resize truncated, if any.
    Resize { truncated: Vec<u8> },
}

/// The bytes actually on disk and the changes still pending. After a failed sync, they no longer add up to what reads
/// return.
#[derive(Debug)]
struct DurableState {
    durable: Vec<u8>,
    pending: Vec<Change>,
}

#[derive(Clone, Debug)]
enum Change {
    Write { offset: u64, bytes: Vec<u8> },
    Resize { size: u64 },
}

impl Content {
    /// The bytes that a read returns.
    pub fn bytes(&self) -> &[u8] {
        &self.current
    }

    /// Writes `bytes`, extending the file if needed.
    pub fn write(&mut self, offset: u64, bytes: &[u8]) {
        if let Some(state) = &mut self.after_failed_sync {
            state.pending.push(Change::Write { offset, bytes: bytes.to_vec() });
        }
        self.put(offset, bytes);
        self.change_count += 1;
    }

    /// Durably replaces bytes, to simulate silent corruption.
    pub fn overwrite_durably(&mut self, offset: u64, bytes: &[u8]) {
        self.write(offset, bytes);
        self.sync(self.change_count);
    }

    /// Truncates the file or extends it with zeros.
    pub fn resize(&mut self, size: u64) {
        if size == self.current.len() as u64 {
            return;
        }
        if let Some(state) = &mut self.after_failed_sync {
            state.pending.push(Change::Resize { size });
        }
        self.set_length(size);
        self.change_count += 1;
    }

    /// Identifies the changes covered by a sync that starts now.
    pub const fn sync_point(&self) -> u64 {
        self.change_count
    }

    /// Completes a sync that started at `sync_point`.
    pub fn sync(&mut self, sync_point: u64) {
        let covered = self.covered_count(sync_point);
        match &mut self.after_failed_sync {
            None => drop(self.undo.drain(..covered)),
            Some(DurableState { durable, pending }) => {
                for change in pending.drain(..covered) {
                    change.apply(durable, ApplyMode::BytesAndLength, &mut |_| true);
                }
            }
        }
    }

    /// Fails a sync that started at `sync_point`. Each sector that it covered is either written or lost, and is never
    /// retried.
    pub fn fail_sync(&mut self, sync_point: u64, entropy: &mut Entropy) {
        let covered = self.covered_count(sync_point);
        let mut state = self.take_durable_state();
        for change in state.pending.drain(..covered) {
            change.apply(&mut state.durable, ApplyMode::BytesAndLength, &mut |_| entropy.draw(0, 3) == 0);
        }
        self.after_failed_sync = Some(state);
    }

    /// Simulates process exit. Pages lost by a failed sync are dropped, so reads no longer return them.
    pub fn end_process(&mut self) {
        self.lock_holder = None;
        let Some(DurableState { durable, pending }) = self.after_failed_sync.take() else { return };
        self.current = durable;
        for change in pending {
            match change {
                Change::Write { offset, bytes } => self.put(offset, &bytes),
                Change::Resize { size } => self.set_length(size),
            }
        }
    }

    /// Simulates a power cut. A prefix of the length changes survives, and `loss` decides which sectors do.
    pub fn cut_power(&mut self, loss: ByteLoss, entropy: &mut Entropy) {
        self.lock_holder = None;
        let count = self.pending_count() as u64;
        let surviving_lengths = match loss {
            ByteLoss::All => 0,
            ByteLoss::None => count,
            ByteLoss::Sectors => entropy.draw(0, count),
        };
        let keep_tenths = entropy.draw(1, 9);
        if count == 0 && self.after_failed_sync.is_none() {
            return;
        }
        let DurableState { mut durable, pending } = self.take_durable_state();
        for (index, change) in pending.into_iter().enumerate() {
            let mode =
                if (index as u64) < surviving_lengths { ApplyMode::BytesAndLength } else { ApplyMode::BytesOnly };
            change.apply(&mut durable, mode, &mut |_| match loss {
                ByteLoss::All => false,
                ByteLoss::None => true,
                ByteLoss::Sectors => entropy.draw(1, 10) <= keep_tenths,
            });
        }
        self.current = durable;
    }

    /// Number of unsynced changes.
    fn pending_count(&self) -> usize {
        self.after_failed_sync.as_ref().map_or(self.undo.len(), |state| state.pending.len())
    }

    fn covered_count(&self, sync_point: u64) -> usize {
        let newer = (self.change_count - sync_point) as usize;
        self.pending_count().saturating_sub(newer)
    }

    fn put(&mut self, offset: u64, bytes: &[u8]) {
        let size = self.current.len();
        let start = offset as usize;
        let overlap = start.min(size)..(start + bytes.len()).min(size);
        if self.after_failed_sync.is_none() {
            let before = self.current[overlap.clone()].to_vec();
            self.undo.push(Undo { size: size as u64, kind: UndoKind::Write { offset, length: bytes.len(), before } });
        }
        if size < start {
            self.current.resize(start, 0);
        }
        let (overlapping, appended) = bytes.split_at(overlap.len());
        self.current[overlap].copy_from_slice(overlapping);
        self.current.extend_from_slice(appended);
    }

    fn set_length(&mut self, size: u64) {
        if self.after_failed_sync.is_none() {
            let truncated = self.current.get(size as usize..).unwrap_or_default().to_vec();
            self.undo.push(Undo { size: self.current.len() as u64, kind: UndoKind::Resize { truncated } });
        }
        self.current.resize(size as usize, 0);
    }

    /// Takes the durable bytes and the pending changes on top of them.
    fn take_durable_state(&mut self) -> DurableState {
        if let Some(state) = self.after_failed_sync.take() {
            return state;
        }
        let mut durable = self.current.clone();
        let mut pending: Vec<Change> = self.undo.drain(..).rev().map(|undo| undo.revert(&mut durable)).collect();
        pending.reverse();
        DurableState { durable, pending }
    }
}

impl Undo {
    /// Reverts this change, which must be the newest, and returns it.
    fn revert(self, bytes: &mut Vec<u8>) -> Change {
        let size = bytes.len() as u64;
        match self.kind {
            UndoKind::Write { offset, length, before } => {
                let start = offset as usize;
                let written = bytes[start..start + length].to_vec();
                bytes.truncate(self.size as usize);
                let restore_at = start.min(bytes.len());
                bytes[restore_at..restore_at + before.len()].copy_from_slice(&before);
                Change::Write { offset, bytes: written }
            }
            UndoKind::Resize { truncated } => {
                bytes.truncate(self.size as usize);
                bytes.extend_from_slice(&truncated);
                Change::Resize { size }
            }
        }
    }
}

/// Whether applying a change also changes the file length.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum ApplyMode {
    BytesAndLength,
    /// The file keeps its length, and bytes beyond it are lost.
    BytesOnly,
}

impl Change {
    fn apply(&self, bytes: &mut Vec<u8>, mode: ApplyMode, keep: &mut dyn FnMut(u64) -> bool) {
        match self {
            Self::Resize { size } => {
                if mode == ApplyMode::BytesAndLength {
                    bytes.resize(*size as usize, 0);
                }
            }
            Self::Write { offset, bytes: new } => {
                let end = *offset + new.len() as u64;
                if mode == ApplyMode::BytesAndLength && (bytes.len() as u64) < end {
                    bytes.resize(end as usize, 0);
                }
                let mut position = *offset;
                while position < end {
                    let next = ((position / SECTOR_BYTES + 1) * SECTOR_BYTES).min(end);
                    let limit = next.min(bytes.len() as u64);
                    if keep(position / SECTOR_BYTES) && position < limit {
                        let range = (position - offset) as usize..(limit - offset) as usize;
                        bytes[position as usize..limit as usize].copy_from_slice(&new[range]);
                    }
                    position = next;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn zeros_then_ones() -> Content {
        let mut content = Content::default();
        content.resize(4 * SECTOR_BYTES);
        let sync_point = content.sync_point();
        content.sync(sync_point);
        content.write(100, &[1; 1500]);
        content
    }

    #[test]
    fn power_cut_keeps_synced_data_and_tears_at_sector_boundaries() {
        let mut is_torn = false;
        for seed in 0..20 {
            let mut content = zeros_then_ones();
            content.cut_power(ByteLoss::Sectors, &mut Entropy::seeded(seed));
            assert_eq!(content.bytes().len(), 2048);
            let sectors = [100..512, 512..1024, 1024..1536, 1536..1600];
            let sector_values = sectors.map(|sector| {
                let first = content.bytes()[sector.start];
                assert!(content.bytes()[sector].iter().all(|byte| *byte == first), "sector writes are atomic");
                first
            });
            is_torn |= sector_values.contains(&0) && sector_values.contains(&1);
        }
        assert!(is_torn);
        let mut content = zeros_then_ones();
        let sync_point = content.sync_point();
        content.write(2000, &[2; 8]);
        content.sync(sync_point);
        content.cut_power(ByteLoss::All, &mut Entropy::seeded(1));
        assert_eq!(content.bytes()[1599..1601], [1, 0], "the sync covers earlier writes");
        assert_eq!(content.bytes()[2000], 0, "the sync does not cover later writes");
    }

    /// Reference implementation that keeps full copies of the current and the durable bytes.
    #[derive(Default)]
    struct ReferenceContent {
        current: Vec<u8>,
        durable: Vec<u8>,
        pending: Vec<Change>,
        change_count: u64,
        has_failed_sync: bool,
    }

    impl ReferenceContent {
        fn add(&mut self, change: Change) {
            change.apply(&mut self.current, ApplyMode::BytesAndLength, &mut |_| true);
            self.pending.push(change);
            self.change_count += 1;
        }

        fn sync(&mut self, sync_point: u64, keep: &mut dyn FnMut(u64) -> bool) {
            let covered = self.pending.len().saturating_sub((self.change_count - sync_point) as usize);
            for change in self.pending.drain(..covered) {
                change.apply(&mut self.durable, ApplyMode::BytesAndLength, keep);
            }
        }

        fn end_process(&mut self) {
            if std::mem::take(&mut self.has_failed_sync) {
                self.current.clone_from(&self.durable);
                for change in &self.pending {
                    change.apply(&mut self.current, ApplyMode::BytesAndLength, &mut |_| true);
                }
            }
        }

        fn cut_power(&mut self, loss: ByteLoss, entropy: &mut Entropy) {
            self.has_failed_sync = false;
            let surviving_lengths =
                if loss == ByteLoss::Sectors { entropy.draw(0, self.pending.len() as u64) } else { 0 };
            let keep_tenths = entropy.draw(1, 9);
            for (index, change) in std::mem::take(&mut self.pending).into_iter().enumerate() {
                let length_survives = loss == ByteLoss::None || (index as u64) < surviving_lengths;
                let mode = if length_survives { ApplyMode::BytesAndLength } else { ApplyMode::BytesOnly };
                change.apply(&mut self.durable, mode, &mut |_| match loss {
                    ByteLoss::All => false,
                    ByteLoss::None => true,
                    ByteLoss::Sectors => entropy.draw(1, 10) <= keep_tenths,
                });
            }
            self.current.clone_from(&self.durable);
        }
    }

    #[test]
    fn content_matches_reference_implementation() {
        for seed in 0..200 {
            let (mut content, mut reference) = (Content::default(), ReferenceContent::default());
            let (mut rng, mut loss_rng, mut reference_loss_rng) =
                (Entropy::seeded(seed), Entropy::seeded(!seed), Entropy::seeded(!seed));
            let mut sync_point = 0;
            for step in 0..60_u8 {
                let (position, length) = (rng.draw(0, 3_000), rng.draw(0, 2_000));
                match rng.draw(0, 9) {
                    0..=4 => {
                        let bytes = vec![step + 1; length as usize];
                        content.write(position, &bytes);
                        reference.add(Change::Write { offset: position, bytes });
                    }
                    5 if position != content.bytes().len() as u64 => {
                        content.resize(position);
                        reference.add(Change::Resize { size: position });
                    }
                    6 => {
                        content.sync(sync_point);
                        reference.sync(sync_point, &mut |_| true);
                    }
                    7 if rng.draw(0, 3) == 0 => {
                        content.fail_sync(sync_point, &mut loss_rng);
                        reference.sync(sync_point, &mut |_| reference_loss_rng.draw(0, 3) == 0);
                        reference.has_failed_sync = true;
                    }
                    8 if rng.draw(0, 3) == 0 => {
                        content.end_process();
                        reference.end_process();
                    }
                    9 if rng.draw(0, 3) == 0 => {
                        let loss = [ByteLoss::All, ByteLoss::None, ByteLoss::Sectors][rng.draw(0, 2) as usize];
                        content.cut_power(loss, &mut loss_rng);
                        reference.cut_power(loss, &mut reference_loss_rng);
                    }
                    _ => sync_point = content.sync_point(),
                }
                assert_eq!(content.bytes(), reference.current, "seed {seed}, step {step}");
            }
            content.cut_power(ByteLoss::All, &mut loss_rng);
            reference.cut_power(ByteLoss::All, &mut reference_loss_rng);
            assert_eq!(content.bytes(), reference.current, "seed {seed}, after the final power cut");
        }
    }

    #[test]
    fn failed_sync_marks_pages_clean_and_loses_them() {
        let mut content = zeros_then_ones();
        let sync_point = content.sync_point();
        content.fail_sync(sync_point, &mut Entropy::seeded(3));
        assert_eq!(content.bytes()[100], 1, "the page cache still holds the data");
        let sync_point = content.sync_point();
        content.sync(sync_point);
        let cached = content.bytes().to_vec();
        content.end_process();
        assert_ne!(content.bytes(), cached, "a second sync must not write the lost pages");
    }
}
