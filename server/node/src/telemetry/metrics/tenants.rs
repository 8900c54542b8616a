//! Per-prefix quota metrics: limits, usage and rejections.
//!
//! `/metrics` needs no credentials. With authentication on, the `prefix` label is therefore an id that says nothing
//! about the prefix. A hash would not do, because prefixes are easy to guess.

use std::collections::BTreeMap;

use detcd_core::ids::Revision;
use detcd_core::mvcc::View as _;
use detcd_core::quota::tenant::{QUOTAS, Quota, Resource, Tenants};
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;

use super::families::Families;

/// The `prefix` label of each tenant. An id is `id:` and the create revision of the quota's key, so it is the same on
/// every member and after a restart. Further quotas of the same transaction get `.2`, `.3`, in key order.
fn prefix_labels<B: Backend>(store: &Store<B>, tenants: &Tenants) -> Vec<String> {
    let prefixes = tenants.all().keys();
    if !store.is_auth_enabled() {
        return prefixes.map(|prefix| prefix.escape_ascii().to_string()).collect();
    }
    let view = store.view();
    let mut counts = BTreeMap::new();
    let id = |prefix: &bytes::Bytes| {
        let key = view.key_at(&[QUOTAS, prefix].concat(), Revision::end_of(view.current()));
        let created = key.map_or(0, |key| key.created);
        match *counts.entry(created).and_modify(|count| *count += 1).or_insert(1) {
            1 => format!("id:{created}"),
            count => format!("id:{created}.{count}"),
        }
    };
    prefixes.map(id).collect()
}

pub(super) fn add<B: Backend>(out: &mut Families, store: &Store<B>) {
    let tenants = store.tenants().clone();
    let all: Vec<_> = prefix_labels(store, &tenants).into_iter().zip(tenants.all().values()).collect();
    let mut series = out.gauges("etcd_server_prefix_quota", "Quota of a prefix in bytes, keys or requests per second.");
    for (prefix, tenant) in &all {
        let Quota { bytes, keys, rate } = tenant.quota;
        for (resource, limit) in Resource::ALL.into_iter().zip([bytes, keys, rate]) {
            if let Some(limit) = limit {
                series.gauge(&labels(prefix, resource), limit as f64);
            }
        }
    }
    let mut series = out.gauges("etcd_server_prefix_used", "Bytes and keys used by a prefix with a quota.");
    for (prefix, used) in all.iter().filter_map(|(prefix, tenant)| Some((prefix, tenant.used()?))) {
        series.gauge(&labels(prefix, Resource::Bytes), used.bytes as f64);
        series.gauge(&labels(prefix, Resource::Keys), used.keys as f64);
    }
    let mut series = out.counters("etcd_server_prefix_requests_total", "Requests admitted by a prefix quota.");
    all.iter().for_each(|(prefix, tenant)| series.count(&[("prefix", prefix)], tenant.admitted));
    let mut series = out.counters("etcd_server_prefix_refusals_total", "Requests rejected by a prefix quota.");
    for (prefix, tenant) in &all {
        for resource in Resource::ALL {
            series.count(&labels(prefix, resource), tenant.refused[resource as usize]);
        }
    }
}

const fn labels(prefix: &str, resource: Resource) -> [(&str, &str); 2] {
    [("prefix", prefix), ("resource", resource.name())]
}
