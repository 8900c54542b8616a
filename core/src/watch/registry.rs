//! Indexes watchers by key: single keys in a map, and ranges in an interval tree.
//!
//! Watchers of an identical range form a group. A change finds its matching groups without visiting the others, and its
//! events are computed once per group, whether that has one watcher or thousands.

use alloc::collections::BTreeMap;

use bytes::Bytes;

use super::interval::Intervals;
use super::watcher::Watcher;
use super::{StreamId, WatchedRange, WatcherId};
use crate::mvcc::key_range::{KeyRange, KeyRangeEnd};

/// Identifies a group of watchers with the same range. IDs are not reused.
pub(super) type GroupId = u64;

/// All watchers.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub(super) struct Registry {
    keys: BTreeMap<Bytes, GroupId>,
    ranges: Intervals,
    groups: BTreeMap<GroupId, Group>,
    group_ids: BTreeMap<WatcherId, GroupId>,
    last_group: GroupId,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct Group {
    range: KeyRange,
    members: BTreeMap<WatcherId, Watcher>,
}

impl Registry {
    pub(super) fn len(&self) -> usize {
        self.group_ids.len()
    }

    /// The ID of the newest group.
    pub(super) const fn last_group(&self) -> GroupId {
        self.last_group
    }

    pub(super) fn contains(&self, id: WatcherId) -> bool {
        self.group_ids.contains_key(&id)
    }

    pub(super) fn add(&mut self, id: WatcherId, range: KeyRange, watcher: Watcher) {
        let group = self.group_of(&range).unwrap_or_else(|| self.new_group(range));
        self.group_mut(group).members.insert(id, watcher);
        let previous = self.group_ids.insert(id, group);
        assert!(previous.is_none(), "the caller checks for duplicate IDs");
    }

    pub(super) fn remove(&mut self, id: WatcherId) -> Option<Watcher> {
        let group_id = self.group_ids.remove(&id)?;
        let group = self.group_mut(group_id);
        let watcher = group.members.remove(&id).expect("a watcher is in its group");
        if group.members.is_empty() {
            let group = self.groups.remove(&group_id).expect("looked up above");
            match group.range.end {
                KeyRangeEnd::One => drop(self.keys.remove(&group.range.key)),
                KeyRangeEnd::Before(_) | KeyRangeEnd::Open => self.ranges.remove(&group.range),
            }
        }
        Some(watcher)
    }

    pub(super) fn get(&self, id: WatcherId) -> Option<&Watcher> {
        self.groups.get(self.group_ids.get(&id)?)?.members.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: WatcherId) -> Option<&mut Watcher> {
        self.groups.get_mut(self.group_ids.get(&id)?)?.members.get_mut(&id)
    }

    /// The group of a watcher, which must exist.
    pub(super) fn group_id(&self, id: WatcherId) -> GroupId {
        self.group_ids[&id]
    }

    /// The watchers of a stream, ordered by ID.
    pub(super) fn of_stream(&self, stream: StreamId) -> impl Iterator<Item = WatcherId> + use<> {
        let (first, last) = (WatcherId { stream, id: i64::MIN }, WatcherId { stream, id: i64::MAX });
        let ids: alloc::vec::Vec<WatcherId> = self.group_ids.range(first..=last).map(|(id, _)| *id).collect();
        ids.into_iter()
    }

    /// The groups from ID `first` on, with their ranges and sizes.
    pub(super) fn groups_from(&self, first: GroupId) -> impl Iterator<Item = WatchedRange> {
        let groups = self.groups.range(first..);
        groups.map(|(id, group)| WatchedRange { id: *id, range: group.range.clone(), watchers: group.members.len() })
    }

    /// The watchers of a group.
    pub(super) fn members_mut(&mut self, group: GroupId) -> impl Iterator<Item = (WatcherId, &mut Watcher)> {
        self.group_mut(group).members.iter_mut().map(|(id, watcher)| (*id, watcher))
    }

    /// All watchers.
    pub(super) fn all_mut(&mut self) -> impl Iterator<Item = (WatcherId, &mut Watcher)> {
        self.groups.values_mut().flat_map(|group| group.members.iter_mut().map(|(id, watcher)| (*id, watcher)))
    }

    /// Calls `visit` for every group whose range contains `key`.
    pub(super) fn for_each_matching(&self, key: &[u8], visit: &mut impl FnMut(GroupId)) {
        if let Some(group) = self.keys.get(key) {
            visit(*group);
        }
        self.ranges.stab(key, visit);
    }

    fn group_of(&self, range: &KeyRange) -> Option<GroupId> {
        match range.end {
            KeyRangeEnd::One => self.keys.get(&range.key).copied(),
            KeyRangeEnd::Before(_) | KeyRangeEnd::Open => self.ranges.get(range),
        }
    }

    fn new_group(&mut self, range: KeyRange) -> GroupId {
        self.last_group += 1;
        let group_id = self.last_group;
        match range.end {
            KeyRangeEnd::One => drop(self.keys.insert(range.key.clone(), group_id)),
            KeyRangeEnd::Before(_) | KeyRangeEnd::Open => self.ranges.insert(&range, group_id),
        }
        self.groups.insert(group_id, Group { range, members: BTreeMap::new() });
        group_id
    }

    fn group_mut(&mut self, group: GroupId) -> &mut Group {
        self.groups.get_mut(&group).expect("the group exists")
    }
}
