//! Encodes the membership as the JSON of etcd's v2 store. This is the payload of a `.snap` file, which etcd 3.6 reads
//! after a downgrade.
//!
//! Invariant: the output has exactly etcd's shape: the node tree, the event history that would have built it, and the
//! counters, with Go's field order and escaping. The tree is rebuilt from the current membership each time.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;

use detcd_core::ids::MemberId;
use detcd_core::membership::Membership;

use crate::codec::json::go_json;

const NEVER: &str = "0001-01-01T00:00:00Z";
const HISTORY_CAPACITY: usize = 1000;
const STORE_VERSION: u64 = 2;

/// Encodes a membership as v2 store JSON.
#[must_use]
pub fn json(membership: &Membership) -> Vec<u8> {
    let steps = steps(membership);
    let mut root = Node::directory("/", 0);
    for top in ["0", "1"] {
        root.child(top, 0, None);
    }
    let mut history = History::new();
    for (position, step) in steps.iter().enumerate() {
        let index = position as u64 + 1;
        root.insert(step, index);
        history.push(Event::new(step, index));
    }
    let count = |action| steps.iter().filter(|step| step.action == action).count() as u64;
    let store = Store {
        root,
        watcher_hub: WatcherHub { event_history: history },
        current_index: steps.len() as u64,
        stats: Stats {
            // etcd's one lookup of the version, before it is set.
            gets_fail: 1,
            sets_success: count(Action::Set),
            create_success: count(Action::Create),
            ..Stats::default()
        },
        current_version: STORE_VERSION,
    };
    go_json(&store).into_bytes()
}

/// Reads the members' peer URLs from v2 store JSON. Whatever is missing or invalid is skipped.
#[must_use]
pub fn peer_urls(json: &[u8]) -> Vec<(MemberId, Vec<String>)> {
    let store: Value = serde_json::from_slice(json).unwrap_or_default();
    let members = store.pointer("/Root/Children/0/Children/members/Children").and_then(Value::as_object);
    let parse = |(id, node): (&String, &Value)| {
        let attributes: Value = serde_json::from_str(node.pointer("/Children/raftAttributes/Value")?.as_str()?).ok()?;
        let urls = serde_json::from_value(attributes.get("peerURLs")?.clone()).ok()?;
        Some((MemberId(u64::from_str_radix(id, 16).ok()?), urls))
    };
    members.into_iter().flatten().filter_map(parse).collect()
}

#[derive(Clone, Copy, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Create,
    Set,
}

/// One write to the v2 store.
struct Step {
    action: Action,
    path: String,
    value: String,
}

fn steps(membership: &Membership) -> Vec<Step> {
    let mut steps = Vec::new();
    for member in membership.iter() {
        let attributes = RaftAttributes { peer_urls: &member.peer_urls, is_learner: member.is_learner };
        let path = format!("/0/members/{}/raftAttributes", member.id);
        steps.push(Step { action: Action::Create, path, value: go_json(&attributes) });
        if !member.client_urls.is_empty() {
            let attributes = Attributes { name: &member.name, client_urls: &member.client_urls };
            let path = format!("/0/members/{}/attributes", member.id);
            steps.push(Step { action: Action::Set, path, value: go_json(&attributes) });
        }
    }
    for id in membership.removed() {
        let path = format!("/0/removed_members/{id}");
        steps.push(Step { action: Action::Create, path, value: String::new() });
    }
    if let Some(version) = membership.cluster_version() {
        steps.push(Step { action: Action::Set, path: "/0/version".to_owned(), value: version.to_string() });
    }
    steps
}

#[derive(Serialize)]
struct RaftAttributes<'a> {
    #[serde(rename = "peerURLs")]
    peer_urls: &'a [String],
    #[serde(rename = "isLearner", skip_serializing_if = "is_false")]
    is_learner: bool,
}

#[derive(Serialize)]
struct Attributes<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(rename = "clientURLs")]
    client_urls: &'a [String],
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Store {
    root: Node,
    watcher_hub: WatcherHub,
    current_index: u64,
    stats: Stats,
    current_version: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Node {
    path: String,
    created_index: u64,
    modified_index: u64,
    expire_time: &'static str,
    value: String,
    /// `None` for a leaf.
    children: Option<BTreeMap<String, Self>>,
}

impl Node {
    fn directory(path: &str, index: u64) -> Self {
        Self { children: Some(BTreeMap::new()), ..Self::value(path, index, String::new()) }
    }

    fn value(path: &str, index: u64, value: String) -> Self {
        let path = path.to_owned();
        Self { path, created_index: index, modified_index: index, expire_time: NEVER, value, children: None }
    }

    /// Returns the named child, creating it if needed: a leaf if `value` is set, otherwise a directory.
    fn child(&mut self, name: &str, index: u64, value: Option<String>) -> &mut Self {
        let separator = if self.path.ends_with('/') { "" } else { "/" };
        let path = format!("{}{separator}{name}", self.path);
        let children = self.children.get_or_insert_with(BTreeMap::new);
        children.entry(name.to_owned()).or_insert_with(|| match value {
            Some(value) => Self::value(&path, index, value),
            None => Self::directory(&path, index),
        })
    }

    /// Inserts a step's value, creating its parent directories.
    fn insert(&mut self, step: &Step, index: u64) {
        let (parent, name) = step.path.rsplit_once('/').expect("paths are absolute");
        let mut node = self;
        for part in parent.split('/').filter(|part| !part.is_empty()) {
            node = node.child(part, index, None);
        }
        node.child(name, index, Some(step.value.clone()));
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct WatcherHub {
    event_history: History,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct History {
    queue: Queue,
    start_index: u64,
    last_index: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Queue {
    events: Vec<Option<Event>>,
    size: usize,
    front: usize,
    back: usize,
    capacity: usize,
}

impl History {
    fn new() -> Self {
        let mut events = Vec::new();
        events.resize_with(HISTORY_CAPACITY, || None);
        let queue = Queue { events, size: 0, front: 0, back: 0, capacity: HISTORY_CAPACITY };
        Self { queue, start_index: 0, last_index: 0 }
    }

    /// Appends to the ring buffer, overwriting the oldest event when it is full.
    fn push(&mut self, event: Event) {
        let queue = &mut self.queue;
        self.last_index = event.node.modified_index;
        queue.events[queue.back] = Some(event);
        queue.back = (queue.back + 1) % HISTORY_CAPACITY;
        if queue.size == HISTORY_CAPACITY {
            queue.front = (queue.front + 1) % HISTORY_CAPACITY;
        } else {
            queue.size += 1;
        }
        self.start_index = queue.events[queue.front].as_ref().map_or(0, |oldest| oldest.node.modified_index);
    }
}

#[derive(Serialize)]
struct Event {
    action: Action,
    node: EventNode,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct EventNode {
    key: String,
    value: String,
    modified_index: u64,
    created_index: u64,
}

impl Event {
    fn new(step: &Step, index: u64) -> Self {
        let (key, value) = (step.path.clone(), step.value.clone());
        Self { action: step.action, node: EventNode { key, value, modified_index: index, created_index: index } }
    }
}

/// The v2 store's counters. Only three are non-zero.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Stats {
    gets_success: u64,
    gets_fail: u64,
    sets_success: u64,
    sets_fail: u64,
    #[serde(flatten)]
    changes: Changes,
    create_success: u64,
    create_fail: u64,
    #[serde(flatten)]
    rest: Rest,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Changes {
    delete_success: u64,
    delete_fail: u64,
    update_success: u64,
    update_fail: u64,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Rest {
    compare_and_swap_success: u64,
    compare_and_swap_fail: u64,
    compare_and_delete_success: u64,
    compare_and_delete_fail: u64,
    expire_count: u64,
    watchers: u64,
}

fn is_false(flag: &bool) -> bool {
    !flag
}

#[cfg(test)]
mod tests {
    use detcd_core::ids::MemberId;
    use detcd_core::membership::{Member, Version};

    use super::*;

    fn member() -> Member {
        Member {
            id: MemberId(0xab),
            name: "a&b".to_owned(),
            peer_urls: vec!["http://p:2380".to_owned()],
            client_urls: vec!["http://c:2379".to_owned()],
            is_learner: false,
        }
    }

    fn membership(member: Option<Member>, removed: &[u64], version: Option<Version>) -> Membership {
        Membership::restore(member, removed.iter().copied().map(MemberId), version).unwrap()
    }

    fn text(membership: &Membership) -> String {
        String::from_utf8(json(membership)).unwrap()
    }

    #[test]
    fn single_member_json_matches_etcd_exactly() {
        let membership = membership(Some(member()), &[9], Some(Version::new(3, 7, 0)));
        let node = |path: &str, index: u64, value: &str, children: &str| {
            format!(
                r#"{{"Path":"{path}","CreatedIndex":{index},"ModifiedIndex":{index},"ExpireTime":"0001-01-01T00:00:00Z","Value":"{value}","Children":{children}}}"#
            )
        };
        let raft = r#"{\"peerURLs\":[\"http://p:2380\"]}"#;
        let attributes = r#"{\"name\":\"a\\u0026b\",\"clientURLs\":[\"http://c:2379\"]}"#;
        let one = format!(
            r#"{{"attributes":{},"raftAttributes":{}}}"#,
            node("/0/members/ab/attributes", 2, attributes, "null"),
            node("/0/members/ab/raftAttributes", 1, raft, "null"),
        );
        let members = format!(r#"{{"ab":{}}}"#, node("/0/members/ab", 1, "", &one));
        let removed = format!(r#"{{"9":{}}}"#, node("/0/removed_members/9", 3, "", "null"));
        let zero = format!(
            r#"{{"members":{},"removed_members":{},"version":{}}}"#,
            node("/0/members", 1, "", &members),
            node("/0/removed_members", 3, "", &removed),
            node("/0/version", 4, "3.7.0", "null"),
        );
        let tops = format!(r#"{{"0":{},"1":{}}}"#, node("/0", 0, "", &zero), node("/1", 0, "", "{}"));
        let event = |action: &str, key: &str, value: &str, index: u64| {
            format!(
                r#"{{"action":"{action}","node":{{"key":"{key}","value":"{value}","modifiedIndex":{index},"createdIndex":{index}}}}},"#
            )
        };
        let events = [
            event("create", "/0/members/ab/raftAttributes", raft, 1),
            event("set", "/0/members/ab/attributes", attributes, 2),
            event("create", "/0/removed_members/9", "", 3),
            event("set", "/0/version", "3.7.0", 4),
        ]
        .concat();
        let expected = format!(
            concat!(
                r#"{{"Root":{},"WatcherHub":{{"EventHistory":{{"Queue":{{"Events":[{}{}],"Size":4,"Front":0,"Back":4,"#,
                r#""Capacity":1000}},"StartIndex":1,"LastIndex":4}}}},"CurrentIndex":4,"Stats":{{"getsSuccess":0,"#,
                r#""getsFail":1,"setsSuccess":2,"setsFail":0,"deleteSuccess":0,"deleteFail":0,"updateSuccess":0,"#,
                r#""updateFail":0,"createSuccess":2,"createFail":0,"compareAndSwapSuccess":0,"compareAndSwapFail":0,"#,
                r#""compareAndDeleteSuccess":0,"compareAndDeleteFail":0,"expireCount":0,"watchers":0}},"CurrentVersion":2}}"#
            ),
            node("/", 0, "", &tops),
            events,
            ["null"; 996].join(","),
        );
        assert_eq!(text(&membership), expected);
    }

    #[test]
    fn unpublished_learner_has_no_attributes_node() {
        let learner = Member { is_learner: true, client_urls: Vec::new(), ..member() };
        let encoded = text(&membership(Some(learner), &[], None));
        assert!(encoded.contains(r#"{\"peerURLs\":[\"http://p:2380\"],\"isLearner\":true}"#));
        assert!(!encoded.contains("/attributes"));
    }

    #[test]
    fn event_history_wraps_at_capacity() {
        let removed: Vec<u64> = (1..=1002).collect();
        let encoded = text(&membership(None, &removed, None));
        assert!(encoded.contains(r#""Size":1000,"Front":2,"Back":2,"Capacity":1000},"StartIndex":3,"LastIndex":1002"#));
    }
}
