//! What each prefix with a quota may have, has, and was refused.

use detcd_core::tenant::{Quota, Resource, Tenants};

use super::families::Families;

pub(super) fn add(out: &mut Families, tenants: &Tenants) {
    let all: Vec<_> =
        tenants.all().iter().map(|(prefix, tenant)| (prefix.escape_ascii().to_string(), tenant)).collect();
    let mut series =
        out.gauges("etcd_server_prefix_quota", "Bytes, keys and requests a second that a prefix may have.");
    for (prefix, tenant) in &all {
        let Quota { bytes, keys, rate } = tenant.quota;
        for (resource, limit) in Resource::ALL.into_iter().zip([bytes, keys, rate]) {
            if let Some(limit) = limit {
                series.gauge(&labels(prefix, resource), limit as f64);
            }
        }
    }
    let mut series = out.gauges("etcd_server_prefix_used", "Bytes and keys that a prefix with a quota holds.");
    for (prefix, used) in all.iter().filter_map(|(prefix, tenant)| Some((prefix, tenant.used()?))) {
        series.gauge(&labels(prefix, Resource::Bytes), used.bytes as f64);
        series.gauge(&labels(prefix, Resource::Keys), used.keys as f64);
    }
    let mut series = out.counters("etcd_server_prefix_requests_total", "Requests within the quota of a prefix.");
    all.iter().for_each(|(prefix, tenant)| series.count(&[("prefix", prefix)], tenant.admitted));
    let mut series = out.counters("etcd_server_prefix_refusals_total", "Requests beyond the quota of a prefix.");
    for (prefix, tenant) in &all {
        for resource in Resource::ALL {
            series.count(&labels(prefix, resource), tenant.refused[resource as usize]);
        }
    }
}

const fn labels(prefix: &str, resource: Resource) -> [(&str, &str); 2] {
    [("prefix", prefix), ("resource", resource.name())]
}
