//! Tracks the storage usage of tenants.
//!
//! Usage is updated with each applied entry. Data that predates a quota or the last restart is counted in the
//! background. Usage is never persisted. Invariant: without a quota, tracking takes no lock and reads no row.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use detcd_core::apply::{Outcome, Write};
use detcd_core::ids::Revision;
use detcd_core::mvcc::key_range::KeyRange;
use detcd_core::mvcc::{KeyValue, Scan, View as _};
use detcd_core::quota::tenant::{QUOTAS, Tenants, Usage, UsageCount};
use detcd_core::types::TombstoneRun;
use tokio::sync::Notify;

use super::backend::Backend;
use super::{ReadView, Store};
use crate::codec::quota;
use crate::coop;
use crate::fault::Fault;
use crate::stats::slow::excerpt;

/// Maximum number of rows read per applied entry or per step of a background count.
const ROWS_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct TenantState {
    has_quotas: AtomicBool,
    tenants: Mutex<Tenants>,
    /// Notified when a tenant may need to be recounted.
    recount: Notify,
}

/// The effect of one entry on tenant quotas and usage.
#[derive(Debug, Default)]
pub(crate) struct TenantChanges {
    /// Encoded quotas by prefix. `None` is a removal.
    quotas: Vec<(Bytes, Option<Bytes>)>,
    usage: BTreeMap<Bytes, Usage>,
    /// Whether the entry replaced too many rows to read them all.
    is_estimated: bool,
}

/// The key of a write and its value, or no value for a delete.
fn written_key_value(write: &Write) -> Option<(&Bytes, Option<&Bytes>)> {
    match write {
        Write::Row { kv, .. } => Some((&kv.key, Some(&kv.value))),
        Write::Tombstone { key, .. } => Some((key, None)),
        _ => None,
    }
}

/// A run has too many keys to read their rows, so their tenants are recounted.
const fn tombstone_run(write: &Write) -> Option<&TombstoneRun> {
    if let Write::Tombstones(run) = write { Some(run) } else { None }
}

impl<B: Backend> ReadView<B> {
    /// Computes the effect of `outcome` on tenants. Must be called before its writes are applied to the store.
    pub(crate) fn tenant_changes(&self, outcome: &Outcome) -> Result<Option<TenantChanges>, Fault> {
        let writes = || outcome.writes.iter().filter_map(written_key_value);
        let mut quotas = Vec::new();
        for write in &outcome.writes {
            if let Some((key, value)) = written_key_value(write).filter(|(key, _)| key.starts_with(QUOTAS)) {
                quotas.push((key.slice(QUOTAS.len()..), value.cloned()));
            }
            let run = tombstone_run(write).filter(|run| run.has_prefix(QUOTAS));
            let prefixes = run.into_iter().flat_map(TombstoneRun::iter).filter_map(|(_, key)| key.strip_prefix(QUOTAS));
            quotas.extend(prefixes.map(|prefix| (Bytes::copy_from_slice(prefix), None)));
        }
        if quotas.is_empty() && !self.store.has_tenants() {
            return Ok(None);
        }
        let mut changes = TenantChanges { quotas, ..TenantChanges::default() };
        let mut keys = BTreeMap::new();
        let tenants = self.store.tenants();
        let mut replaced = 0;
        for ((key, value), event) in writes().zip(&outcome.events) {
            for (nth, prefix) in tenants.prefixes_of(key).enumerate() {
                changes.usage.entry(prefix.clone()).or_default();
                replaced += usize::from(nth == 0 && event.prev.is_some());
                changes.is_estimated = ROWS_MAX < replaced;
                // A transaction may write a key twice. Deletes beyond the row limit are left to the recount.
                if !changes.is_estimated || value.is_some() {
                    let prev = event.prev.filter(|_| !changes.is_estimated);
                    keys.entry((prefix.clone(), key)).or_insert((prev, None)).1 = value;
                }
            }
        }
        let runs = outcome.writes.iter().filter_map(tombstone_run);
        for prefix in runs.flat_map(|run| tenants.all().keys().filter(|prefix| run.has_prefix(prefix))) {
            changes.usage.entry(prefix.clone()).or_default();
            changes.is_estimated = true;
        }
        drop(tenants);
        for ((prefix, key), (prev, value)) in keys {
            let previous_usage = prev.map(|prev| self.row(prev)).transpose()?.map(|row| Usage::of(key, &row.value));
            let sum = changes.usage.entry(prefix).or_default();
            *sum = *sum + value.map(|value| Usage::of(key, value)).unwrap_or_default()
                - previous_usage.unwrap_or_default();
        }
        Ok(Some(changes))
    }

    /// Visits the next chunk of rows under `prefix`, and returns the key to resume after.
    fn scan_prefix_chunk(
        &self,
        prefix: &[u8],
        revision: i64,
        after: Option<&[u8]>,
        mut visit: impl FnMut(KeyValue),
    ) -> Result<Option<Bytes>, Fault> {
        let (span, at) = (KeyRange::of_prefix(prefix), Revision::end_of(revision));
        let chunk = self.keys(&Scan { range: &span, at, after, keys_max: ROWS_MAX, visits_max: ROWS_MAX });
        chunk.keys.iter().try_for_each(|key| self.row(key.metadata.modified).map(&mut visit))?;
        Ok(chunk.resume)
    }
}

impl<B: Backend> Store<B> {
    /// Whether any quota is set.
    #[must_use]
    pub fn has_tenants(&self) -> bool {
        self.shared.tenants.has_quotas.load(Ordering::Acquire)
    }

    /// Locks the tenants. Apply blocks while the guard is held.
    pub fn tenants(&self) -> MutexGuard<'_, Tenants> {
        self.shared.tenants.tenants.lock().expect("lock poisoned")
    }

    /// Loads the quotas. Must not run concurrently with apply. If the store was replaced, existing tenants are
    /// recounted.
    pub(crate) fn load_tenants(&self) -> Result<(), Fault> {
        let mut removed: BTreeSet<Bytes> = self.tenants().all().keys().cloned().collect();
        let usage = removed.iter().map(|prefix| (prefix.clone(), Usage::default())).collect();
        self.apply_tenant_changes(TenantChanges { quotas: Vec::new(), usage, is_estimated: !removed.is_empty() });
        let mut after = None;
        loop {
            let mut changes = TenantChanges::default();
            let add_quota = |kv: KeyValue| changes.quotas.push((kv.key.slice(QUOTAS.len()..), Some(kv.value)));
            after = self.view().scan_prefix_chunk(QUOTAS, self.current(), after.as_deref(), add_quota)?;
            for (prefix, _) in &changes.quotas {
                removed.remove(prefix);
            }
            self.apply_tenant_changes(changes);
            if after.is_none() {
                break;
            }
        }
        let quotas = removed.into_iter().map(|prefix| (prefix, None)).collect();
        self.apply_tenant_changes(TenantChanges { quotas, ..TenantChanges::default() });
        Ok(())
    }

    /// Applies `changes`. Must be called after the entry's writes are applied to the store.
    pub(crate) fn apply_tenant_changes(&self, changes: TenantChanges) {
        let (revision, mut tenants) = (self.current(), self.tenants());
        tenants.on_revision(revision);
        changes.usage.iter().for_each(|(prefix, change)| tenants.on_change(prefix, *change, !changes.is_estimated));
        for (prefix, value) in &changes.quotas {
            // An etcd member accepts any value for a quota key.
            let quota = value.as_ref().and_then(|value| {
                let warn = |error: &String| {
                    tracing::warn!(
                        prefix = excerpt(prefix),
                        error,
                        hint = "set it again or remove it with detcdctl quota",
                        "ignoring invalid quota"
                    )
                };
                quota::decode(value).inspect_err(warn).ok()
            });
            tenants.on_quota(prefix, quota);
        }
        self.shared.tenants.has_quotas.store(!tenants.all().is_empty(), Ordering::Release);
        if changes.is_estimated || !changes.quotas.is_empty() {
            self.shared.tenants.recount.notify_one();
        }
    }

    /// Recounts tenant usage as needed. Returns only if the store fails.
    pub async fn count_tenants(&self) -> Fault {
        loop {
            let next = self.tenants().next_count();
            match next {
                None => self.shared.tenants.recount.notified().await,
                Some(count) => {
                    if let Err(fault) = self.count_tenant(&count).await {
                        return fault;
                    }
                }
            }
        }
    }

    /// Counts one tenant's usage. A count whose revision is compacted is abandoned, and the caller restarts it.
    async fn count_tenant(&self, count: &UsageCount) -> Result<(), Fault> {
        let mut usage = Usage::default();
        let mut after = None;
        loop {
            coop::yield_now().await;
            let result = self.view().scan_prefix_chunk(&count.prefix, count.revision, after.as_deref(), |kv| {
                if !kv.key.starts_with(QUOTAS) {
                    usage = usage + Usage::of(&kv.key, &kv.value);
                }
            });
            if count.revision < self.compacted() {
                return Ok(());
            }
            after = result?;
            if after.is_none() {
                self.tenants().on_counted(count, usage);
                return Ok(());
            }
        }
    }
}
