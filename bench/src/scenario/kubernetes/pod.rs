//! Builds the pod template of a synthetic Deployment, modelled on Kubernetes' protobuf encoding.
//!
//! A pod reaches its size through more containers, environment variables, volumes and annotations, each with its entry
//! in `managedFields`. There is no padding.

use super::template::{HEX, NAME_LETTERS, Template, UID};
use crate::load::requests::splitmix;

pub(super) const NAMESPACE: &str = "team-<d3 namespace>";
const POD_IP: &str = "10.1<d2 ip1>.1<d2 ip2>.1<d2 ip3>";
const HOST_IP: &str = "172.2<d1 host1>.1<d2 host2>.1<d2 host3>";
const NODE: &str = "ip-172-2<d1 host1>-1<d2 host2>-1<d2 host3>.ec2.internal";
const CONDITIONS: [&str; 5] = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"];
const WORDS: &str = "access account address admin agent alert analytics api archive audit auth backend backup batch \
    billing broker bucket buffer cache cart catalog cert channel checkout client cluster collector config connect \
    consumer cookie customer data database deadline debug delivery discovery domain driver edge email enabled endpoint \
    engine envoy exporter feature filter flush format fraud frontend gateway graph group grpc header health heap host \
    http identity idle index ingest internal interval inventory issuer java kafka ledger level limit listener locale \
    logging max media mesh metrics mode model monitor notify oauth order otel partition password path payment policy \
    pool port postgres prefix pricing primary profile protocol provider proxy public query queue ranking redis region \
    release replica report retry role router runtime sampler schema search secret server service session shard size \
    socket storage stream sync tenant thread timeout token topic trace upload upstream user vault version worker zone";

/// A seeded source of names and values.
struct Vocabulary {
    words: Vec<&'static str>,
    state: u64,
}

impl Vocabulary {
    fn below(&mut self, limit: usize) -> usize {
        self.state = splitmix(self.state, 0);
        self.state as usize % limit
    }

    fn name(&mut self, words: usize, separator: &str) -> String {
        let indexes: Vec<_> = (0..words).map(|_| self.below(self.words.len())).collect();
        indexes.iter().map(|&index| self.words[index]).collect::<Vec<_>>().join(separator)
    }

    fn hash(&mut self, length: usize, alphabet: &[u8]) -> String {
        (0..length).map(|_| char::from(alphabet[self.below(alphabet.len())])).collect()
    }

    fn value(&mut self) -> String {
        match self.below(8) {
            0 | 1 => ["true", "false", "info", "production"][self.below(4)].to_owned(),
            2 | 3 => self.below(10_000).to_string(),
            4 => format!("http://{}.svc.cluster.local:{}", self.name(2, "."), 8000 + self.below(100)),
            5 => format!("/etc/{}.yaml", self.name(2, "/")),
            6 => self.hash(16, HEX),
            _ => self.name(2, "-"),
        }
    }
}

/// The elements of a repeated field, and their entries in `managedFields`.
#[derive(Default)]
struct Managed {
    messages: Vec<Template>,
    json: String,
}

impl Managed {
    /// Returns about how many bytes the pod grows.
    fn push(&mut self, message: Template, json: &str) -> usize {
        let bytes = message.size() + json.len() + 3;
        self.messages.push(message);
        self.json.extend([",", json]);
        bytes
    }

    fn push_pair(&mut self, key: &str, value: &str) -> usize {
        self.push(Template::strings(&[key, value]), &format!(r#""f:{key}":{{}}"#))
    }

    fn fields(&self, name: &str) -> String {
        format!(r#""f:{name}":{{".":{{}}{}}}"#, self.json)
    }
}

/// The `FieldsV1` JSON of scalar fields, whose names are separated by spaces.
pub(super) fn scalars(names: &str) -> String {
    names.split(' ').map(|name| format!(r#""f:{name}":{{}}"#)).collect::<Vec<_>>().join(",")
}

fn nested(name: &str, fields: &str) -> String {
    format!(r#""f:{name}":{{{fields}}}"#)
}

/// The `FieldsV1` JSON of a list element.
pub(super) fn element(key: &str, value: &str, fields: &str) -> String {
    format!(r#""k:{{\"{key}\":\"{value}\"}}":{{".":{{}},{fields}}}"#)
}

pub(super) fn managed_fields(manager: &str, fields: &str) -> Template {
    let entry = Template::strings(&[manager, "Update", "v1"]).time(4, fields.len() as u64).text(6, "FieldsV1");
    entry.message(7, Template::strings(&[&format!("{{{fields}}}")]))
}

struct Container {
    name: String,
    image: String,
    digest: String,
    resources: Template,
    env: Managed,
    mounts: Managed,
}

impl Container {
    fn new(vocabulary: &mut Vocabulary) -> Self {
        let name = vocabulary.name(2, "-");
        let image = format!("registry.example.com/{}/{name}:v1.{}", vocabulary.name(1, ""), vocabulary.below(90));
        let quantities = [("cpu", "m"), ("memory", "Mi")].map(|(resource, unit)| {
            let quantity = format!("{}{unit}", 50 * (1 + vocabulary.below(40)));
            Template::strings(&[resource]).message(2, Template::strings(&[&quantity]))
        });
        let resources = Template::default().repeated(1, quantities.clone()).repeated(2, quantities);
        let mut mounts = Managed::default();
        let token = Template::strings(&["kube-api-access-<n5 token>"]).number(2, 1);
        mounts.messages.push(token.text(3, "/var/run/secrets/kubernetes.io/serviceaccount"));
        Self { name, image, digest: vocabulary.hash(64, HEX), resources, env: Managed::default(), mounts }
    }

    fn spec(&self) -> Template {
        let probe = Template::default().message(1, Template::strings(&["/healthz", "http", "", "HTTP"])).number(4, 10);
        Template::strings(&[&self.name, &self.image])
            .message(6, Template::strings(&["http"]).number(3, 8080).text(4, "TCP"))
            .repeated(7, self.env.messages.clone())
            .message(8, self.resources.clone())
            .repeated(9, self.mounts.messages.clone())
            .message(10, probe.clone())
            .message(11, probe)
            .text(13, "/dev/termination-log")
            .text(14, "IfNotPresent")
            .text(20, "File")
    }

    fn status(&self) -> Template {
        Template::strings(&[&self.name])
            .message(2, Template::default().message(2, Template::default().time(1, self.image.len() as u64)))
            .number(4, 1)
            .text(6, &self.image)
            .text(7, &format!("{}@sha256:{}", self.image, self.digest))
            .text(8, &format!("containerd://<x64 {}>", self.name))
            .message(11, self.resources.clone())
            .repeated(12, self.mounts.messages.clone())
    }

    fn fields(&self) -> String {
        let http_get = nested("httpGet", &scalars("path port scheme"));
        let probe = format!("{http_get},{}", scalars("failureThreshold periodSeconds successThreshold timeoutSeconds"));
        let fields = [
            self.env.fields("env"),
            scalars("image imagePullPolicy name"),
            nested("livenessProbe", &probe),
            nested("ports", &element("protocol", "TCP", &scalars("containerPort name protocol"))),
            nested("readinessProbe", &probe),
            nested("resources", &["limits", "requests"].map(|name| nested(name, &scalars("cpu memory"))).join(",")),
            scalars("terminationMessagePath terminationMessagePolicy"),
            self.mounts.fields("volumeMounts"),
        ];
        element("name", &self.name, &fields.join(","))
    }
}

pub(super) struct Pod {
    replica_set: String,
    owner_uid: String,
    labels: Managed,
    annotations: Managed,
    volumes: Managed,
    containers: Vec<Container>,
}

impl Pod {
    /// The smallest pod has about 4 kB, whatever `bytes` is.
    pub(super) fn new(seed: u64, bytes: usize) -> Self {
        let mut vocabulary = Vocabulary { words: WORDS.split(' ').collect(), state: seed };
        let (app, hash) = (vocabulary.name(2, "-"), vocabulary.hash(10, NAME_LETTERS));
        let mut pod = Self {
            replica_set: format!("{app}-{hash}"),
            owner_uid: [8, 4, 4, 4, 12].map(|length| vocabulary.hash(length, HEX)).join("-"),
            labels: Managed::default(),
            annotations: Managed::default(),
            volumes: Managed::default(),
            containers: (0..=bytes / 7000).map(|_| Container::new(&mut vocabulary)).collect(),
        };
        pod.labels.push_pair("app.kubernetes.io/name", &app);
        pod.labels.push_pair("pod-template-hash", &hash);
        pod.annotations.push_pair("cni.projectcalico.org/containerID", "<x64 sandbox>");
        pod.annotations.push_pair("cni.projectcalico.org/podIP", POD_IP);
        let mut size = pod.value().size();
        while size < bytes {
            size += pod.grow(&mut vocabulary);
        }
        pod
    }

    /// Adds one random element, and returns about how many bytes it takes.
    fn grow(&mut self, vocabulary: &mut Vocabulary) -> usize {
        let index = vocabulary.below(self.containers.len());
        let container = &mut self.containers[index];
        let name = vocabulary.name(2, "-");
        let variable = vocabulary.name(3, "_").to_uppercase();
        match vocabulary.below(24) {
            0 => self.annotations.push_pair(&format!("checksum/{name}"), &vocabulary.hash(64, HEX)),
            1 | 2 => self.annotations.push_pair(&format!("platform.example.com/{name}"), &vocabulary.value()),
            3 => self.labels.push_pair(&format!("example.com/{name}"), &vocabulary.name(1, "")),
            4..=6 => {
                let path = format!("/etc/{name}");
                let source = Template::strings(&[&format!("{name}-{}", vocabulary.hash(10, NAME_LETTERS))]);
                let volume = Template::strings(&[&name]).message(2, source.number(3, 0o644));
                let mount = Template::strings(&[&name]).number(2, 1).text(3, &path);
                let status_bytes = mount.size() + 2;
                let fields = nested("configMap", &scalars("defaultMode name"));
                status_bytes
                    + self.volumes.push(volume, &element("name", &name, &fields))
                    + container.mounts.push(mount, &element("mountPath", &path, &scalars("mountPath name readOnly")))
            }
            7..=10 => {
                let source = Template::default().message(4, Template::strings(&[&name, &vocabulary.name(1, "")]));
                let fields = [scalars("name"), nested("valueFrom", &scalars("secretKeyRef"))].join(",");
                let message = Template::strings(&[&variable, ""]).message(3, source);
                container.env.push(message, &element("name", &variable, &fields))
            }
            _ => {
                let message = Template::strings(&[&variable, &vocabulary.value()]);
                container.env.push(message, &element("name", &variable, &scalars("name value")))
            }
        }
    }

    pub(super) fn name(&self) -> String {
        format!("{}-<u5 name>", self.replica_set)
    }

    pub(super) fn value(&self) -> Template {
        let pod = Template::default().message(1, self.metadata()).message(2, self.spec()).message(3, self.status());
        pod.envelope("v1", "Pod")
    }

    fn metadata(&self) -> Template {
        let metadata = [
            self.annotations.fields("annotations"),
            scalars("generateName"),
            self.labels.fields("labels"),
            nested("ownerReferences", &element("uid", &self.owner_uid, &scalars("name"))),
        ];
        let spec = [
            nested("containers", &self.containers.iter().map(Container::fields).collect::<Vec<_>>().join(",")),
            scalars("dnsPolicy enableServiceLinks restartPolicy schedulerName terminationGracePeriodSeconds"),
            self.volumes.fields("volumes"),
        ];
        let condition = scalars("lastProbeTime lastTransitionTime status type");
        let status = [
            nested("conditions", &CONDITIONS.map(|name| element("type", name, &condition)).join(",")),
            scalars("containerStatuses hostIP hostIPs phase podIP startTime"),
            nested("podIPs", &element("ip", POD_IP, &scalars("ip"))),
        ];
        let controller = [nested("metadata", &metadata.join(",")), nested("spec", &spec.join(","))].join(",");
        Template::strings(&[&self.name(), &format!("{}-", self.replica_set), NAMESPACE, "", UID, ""])
            .time(8, 0)
            .repeated(11, self.labels.messages.clone())
            .repeated(12, self.annotations.messages.clone())
            .message(13, Template::strings(&["ReplicaSet", "", &self.replica_set, &self.owner_uid, "apps/v1"]))
            .message(17, managed_fields("kube-controller-manager", &controller))
            .message(17, managed_fields("kubelet", &nested("status", &status.join(","))))
    }

    fn spec(&self) -> Template {
        let tolerations = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"]
            .map(|taint| Template::strings(&[taint, "Exists", "", "NoExecute"]).number(5, 300));
        let sources = Template::strings(&["token", "kube-root-ca.crt", "ca.crt", "metadata.namespace"]);
        Template::default()
            .repeated(1, self.volumes.messages.clone())
            .message(1, Template::strings(&["kube-api-access-<n5 token>"]).message(2, sources))
            .repeated(2, self.containers.iter().map(Container::spec))
            .text(3, "Always")
            .number(4, 30)
            .text(6, "ClusterFirst")
            .text(10, NODE)
            .text(19, "default-scheduler")
            .repeated(22, tolerations)
            .text(31, "PreemptLowerPriority")
    }

    fn status(&self) -> Template {
        let conditions = (0..).zip(CONDITIONS).map(|(seed, name)| Template::strings(&[name, "True", ""]).time(4, seed));
        Template::strings(&["Running"])
            .repeated(2, conditions)
            .text(5, HOST_IP)
            .text(6, POD_IP)
            .time(7, 0)
            .repeated(8, self.containers.iter().map(Container::status))
            .text(9, "Guaranteed")
            .message(12, Template::strings(&[POD_IP]))
            .message(16, Template::strings(&[HOST_IP]))
    }
}
