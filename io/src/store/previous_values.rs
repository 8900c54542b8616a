//! Keeps the previous values that watchers have read last, because other watchers of the same keys need them next.
//!
//! A row never changes, so no entry can be outdated. Callers check first that their row is not compacted.

use std::collections::{BTreeMap, VecDeque};

use detcd_core::ids::Revision;
use detcd_core::mvcc::KeyValue;

#[derive(Debug, Default)]
pub(super) struct PreviousValueCache {
    values: BTreeMap<Revision, KeyValue>,
    /// The oldest entry comes first.
    order: VecDeque<Revision>,
    bytes: usize,
    bytes_max: usize,
}

impl PreviousValueCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn get(&self, row: Revision) -> Option<KeyValue> {
        self.values.get(&row).cloned()
    }

    pub(super) fn insert(&mut self, row: Revision, value: &KeyValue) {
        if self.bytes_max < cost_bytes(value) || self.values.insert(row, value.clone()).is_some() {
            return;
        }
        self.order.push_back(row);
        self.bytes += cost_bytes(value);
        while self.bytes_max < self.bytes {
            let oldest = self.order.pop_front().and_then(|row| self.values.remove(&row));
            self.bytes -= cost_bytes(&oldest.expect("the counted bytes belong to an entry"));
        }
    }
}

/// A node of the map may be half empty.
fn cost_bytes(value: &KeyValue) -> usize {
    2 * size_of::<(Revision, KeyValue)>() + value.key.len() + value.value.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_were_inserted_first_are_evicted_first() {
        let value = |bytes| KeyValue { value: vec![b'v'; bytes].into(), ..KeyValue::default() };
        let mut cache = PreviousValueCache::new(2 * cost_bytes(&value(100)));
        for (main, bytes) in [(9, 100), (9, 100), (3, 100), (4, 5_000), (5, 100)] {
            cache.insert(Revision::new(main, 0), &value(bytes));
        }
        assert_eq!([9, 3, 4, 5].map(|main| cache.get(Revision::new(main, 0)).is_some()), [false, true, false, true]);
        assert_eq!(cache.bytes(), 2 * cost_bytes(&value(100)));
    }
}
