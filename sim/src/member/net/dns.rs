//! Stale DNS: one member resolves a peer's name to an address that another member now has.

use std::collections::BTreeMap;

use super::{Inner, Net};

impl Net {
    /// Makes each `(from, to)` link lead to the given slot, and all other links to their destination.
    pub(crate) fn set_stale_dns(&self, records: BTreeMap<(usize, usize), usize>) {
        let mut inner = self.lock();
        inner.trace.log(|| format!("stale DNS: {records:?}"));
        inner.stale_dns = records;
    }

    /// The slot that `from` reaches under the name of `to`.
    pub(crate) fn resolve(&self, from: usize, to: usize) -> usize {
        self.lock().resolve(from, to)
    }
}

impl Inner {
    pub(super) fn resolve(&self, from: usize, to: usize) -> usize {
        self.stale_dns.get(&(from, to)).copied().unwrap_or(to)
    }
}
