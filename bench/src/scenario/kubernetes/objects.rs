//! The keys and values of node leases, pods and events, as functions of an object's number and version.

use std::f64::consts::TAU;

use bytes::Bytes;

use super::pod::{NAMESPACE, Pod, element, managed_fields, scalars};
use super::template::{Template, UID};
use crate::load::requests::splitmix;

/// Limits the generator's memory. Beyond it, Deployments have more replicas.
const DEPLOYMENTS_MAX: u64 = 5000;
const REPLICAS_MIN: u64 = 10;
/// The standard deviation of the logarithm of a pod's size.
const SIZE_SIGMA: f64 = 0.5;
/// Only the bytes beyond the smallest pod are log-normal.
const POD_BYTES_MIN: f64 = 4000.0;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Resource {
    NodeLeases,
    Pods,
    Events,
}

impl Resource {
    fn prefix(self) -> &'static str {
        match self {
            Self::NodeLeases => "/registry/leases",
            Self::Pods => "/registry/pods",
            Self::Events => "/registry/events",
        }
    }

    /// The `key` and `range_end` that cover all objects.
    pub(super) fn range(self) -> (Bytes, Bytes) {
        (format!("{}/", self.prefix()).into(), format!("{}0", self.prefix()).into())
    }

    fn key(self, namespace: &str, name: &str) -> Template {
        Template::parse(&format!("{}/{namespace}/{name}", self.prefix()))
    }
}

pub(super) struct Objects {
    /// Key and value templates, by resource.
    templates: [Vec<(Template, Template)>; 3],
    has_random_values: bool,
}

impl Objects {
    pub(super) fn new(pods: u64, pod_bytes: u64, has_random_values: bool) -> Self {
        let weights: Vec<f64> = (0..(pods / REPLICAS_MIN).clamp(1, DEPLOYMENTS_MAX)).map(log_normal).collect();
        let scale = (pod_bytes as f64 - POD_BYTES_MIN) * weights.len() as f64 / weights.iter().sum::<f64>();
        let templates = (0..).zip(weights).map(|(seed, weight)| {
            let pod = Pod::new(seed, (POD_BYTES_MIN + weight * scale) as usize);
            ((Resource::Pods.key(NAMESPACE, &pod.name()), pod.value()), event(&pod.name()))
        });
        let (pods, events) = templates.unzip();
        Self { templates: [vec![node_lease()], pods, events], has_random_values }
    }

    pub(super) fn key(&self, resource: Resource, object: u64) -> Bytes {
        self.template(resource, object).0.render(object, 0).into()
    }

    pub(super) fn value(&self, resource: Resource, object: u64, version: u64) -> Vec<u8> {
        let template = &self.template(resource, object).1;
        if !self.has_random_values {
            return template.render(object, version);
        }
        let seed = splitmix(splitmix(resource as u64, object), version);
        let words = (0..template.size().div_ceil(8) as u64).map(|index| splitmix(seed, index).to_le_bytes());
        let mut value = words.collect::<Vec<_>>().into_flattened();
        value.truncate(template.size());
        value
    }

    fn template(&self, resource: Resource, object: u64) -> &(Template, Template) {
        let templates = &self.templates[resource as usize];
        &templates[object as usize % templates.len()]
    }
}

/// Samples with the Box-Muller transform.
fn log_normal(seed: u64) -> f64 {
    let [radius, angle] = [1, 2].map(|stream| (splitmix(stream, seed) as f64 + 1.0) / u64::MAX as f64);
    (SIZE_SIGMA * (-2.0 * radius.ln()).sqrt() * (TAU * angle).cos()).exp()
}

fn node_lease() -> (Template, Template) {
    let namespace = "kube-node-lease";
    let name = "pool-<x8 pool>-<u5 name>";
    let node_uid = UID.replace("uid", "node");
    let fields = format!(
        r#""f:metadata":{{"f:ownerReferences":{{{}}}}},"f:spec":{{{}}}"#,
        element("uid", &node_uid, &scalars("name")),
        scalars("holderIdentity leaseDurationSeconds renewTime"),
    );
    let metadata = Template::strings(&[name, "", namespace, "", UID, ""])
        .time(8, 0)
        .message(13, Template::strings(&["Node", "", name, &node_uid, "v1"]))
        .message(17, managed_fields("kubelet", &fields));
    let lease =
        Template::default().message(1, metadata).message(2, Template::strings(&[name]).number(2, 40).time(4, 1));
    (Resource::NodeLeases.key(namespace, name), lease.envelope("coordination.k8s.io/v1", "Lease"))
}

fn event(pod: &str) -> (Template, Template) {
    let name = format!("{pod}.18<x14 nanos>");
    let fields = scalars("count firstTimestamp involvedObject lastTimestamp message reason source type");
    let metadata = Template::strings(&[&name, "", NAMESPACE, "", &UID.replace("uid", "event"), ""])
        .time(8, 0)
        .message(17, managed_fields("kube-scheduler", &fields));
    let event = Template::default()
        .message(1, metadata)
        .message(2, Template::strings(&["Pod", NAMESPACE, pod, UID, "v1", "<d9 version>"]))
        .text(3, "Scheduled")
        .text(4, &format!("Successfully assigned {NAMESPACE}/{pod} to pool-<x8 pool>-<n5 node>"))
        .message(5, Template::strings(&["default-scheduler"]))
        .time(6, 0)
        .time(7, 0)
        .text(9, "Normal");
    (Resource::Events.key(NAMESPACE, &name), event.envelope("v1", "Event"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::DeflateEncoder;

    use super::*;

    fn pods(pod_bytes: u64, has_random_values: bool) -> Vec<Vec<u8>> {
        let objects = Objects::new(500, pod_bytes, has_random_values);
        (0..50).map(|pod| objects.value(Resource::Pods, pod, 0)).collect()
    }

    fn deflate_ratio(values: &[Vec<u8>]) -> f64 {
        let compressed = values.iter().map(|value| {
            let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
            encoder.write_all(value).unwrap();
            encoder.finish().unwrap().len()
        });
        values.concat().len() as f64 / compressed.sum::<usize>() as f64
    }

    #[test]
    fn pod_sizes_are_skewed_around_the_requested_mean() {
        for mean in [5_000, 12_000, 30_000] {
            let mut sizes: Vec<_> = pods(mean, false).iter().map(|pod| pod.len() as u64).collect();
            sizes.sort_unstable();
            assert!((sizes.iter().sum::<u64>() / 50).abs_diff(mean) < mean / 40, "{sizes:?}");
            assert!(mean - sizes[0] < sizes[49] - mean, "{sizes:?}");
        }
    }

    #[test]
    fn pods_compress_three_to_four_times() {
        let ratio = deflate_ratio(&pods(12_000, false));
        assert!((3.0..4.0).contains(&ratio), "{ratio}");
    }

    #[test]
    fn random_values_keep_their_sizes_and_do_not_compress() {
        let random = pods(12_000, true);
        assert!(random.iter().map(Vec::len).eq(pods(12_000, false).iter().map(Vec::len)));
        assert!(deflate_ratio(&[random.concat()]) < 1.001);
    }

    #[test]
    fn replicas_differ_in_identity_and_versions_in_timestamps() {
        let objects = Objects::new(1, 12_000, false);
        let first = objects.value(Resource::Pods, 0, 0);
        let changed = |other: Vec<u8>| first.iter().zip(&other).filter(|(left, right)| left != right).count();
        assert!(200 < changed(objects.value(Resource::Pods, 1, 0)));
        assert!((10..50).contains(&changed(objects.value(Resource::Pods, 0, 1))));
    }

    #[test]
    fn keys_are_unique_and_inside_their_resource_range() {
        let objects = Objects::new(1, 5_000, false);
        for resource in [Resource::NodeLeases, Resource::Pods, Resource::Events] {
            let keys: BTreeSet<_> = (0..10_000).map(|object| objects.key(resource, object)).collect();
            let (start, end) = resource.range();
            assert_eq!(keys.range(start..end).count(), 10_000);
        }
    }

    #[test]
    fn node_lease_has_half_a_kilobyte() {
        let bytes = node_lease().1.size();
        assert!((450..550).contains(&bytes), "{bytes}");
    }
}
