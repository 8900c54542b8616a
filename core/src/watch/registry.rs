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
    homes: BTreeMap<WatcherId, GroupId>,
    last_group: GroupId,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct Group {
    span: KeyRange,
    members: BTreeMap<WatcherId, Watcher>,
}

impl Registry {
    pub(super) fn len(&self) -> usize {
        self.homes.len()
    }

    /// The ID of the newest group.
    pub(super) const fn last_group(&self) -> GroupId {
        self.last_group
    }

    pub(super) fn contains(&self, id: WatcherId) -> bool {
        self.homes.contains_key(&id)
    }

    pub(super) fn add(&mut self, id: WatcherId, span: KeyRange, watcher: Watcher) {
        let group = self.group_of(&span).unwrap_or_else(|| self.new_group(span));
        self.group_mut(group).members.insert(id, watcher);
        let before = self.homes.insert(id, group);
        assert!(before.is_none(), "ids are checked before");
    }

    pub(super) fn remove(&mut self, id: WatcherId) -> Option<Watcher> {
        let number = self.homes.remove(&id)?;
        let group = self.group_mut(number);
        let watcher = group.members.remove(&id).expect("a home has its watcher");
        if group.members.is_empty() {
            let group = self.groups.remove(&number).expect("it was just looked at");
            match group.span.end {
                KeyRangeEnd::One => drop(self.keys.remove(&group.span.key)),
                KeyRangeEnd::Before(_) | KeyRangeEnd::Open => self.ranges.remove(&group.span),
            }
        }
        Some(watcher)
    }

    pub(super) fn get(&self, id: WatcherId) -> Option<&Watcher> {
        self.groups.get(self.homes.get(&id)?)?.members.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: WatcherId) -> Option<&mut Watcher> {
        self.groups.get_mut(self.homes.get(&id)?)?.members.get_mut(&id)
    }

    /// The group of a watcher, which must exist.
    pub(super) fn home(&self, id: WatcherId) -> GroupId {
        self.homes[&id]
    }

    /// The watchers of a stream, ordered by ID.
    pub(super) fn of_stream(&self, stream: StreamId) -> impl Iterator<Item = WatcherId> + use<> {
        let (first, last) = (WatcherId { stream, id: i64::MIN }, WatcherId { stream, id: i64::MAX });
        let ids: alloc::vec::Vec<WatcherId> = self.homes.range(first..=last).map(|(id, _)| *id).collect();
        ids.into_iter()
    }

    /// The groups from ID `first` on, with their ranges and sizes.
    pub(super) fn groups_from(&self, first: GroupId) -> impl Iterator<Item = WatchedRange> {
        let groups = self.groups.range(first..);
        groups.map(|(id, group)| WatchedRange { id: *id, range: group.span.clone(), watchers: group.members.len() })
    }

    /// The watchers of a group.
    pub(super) fn members_mut(&mut self, group: GroupId) -> impl Iterator<Item = (WatcherId, &mut Watcher)> {
        self.group_mut(group).members.iter_mut().map(|(id, watcher)| (*id, watcher))
    }

    /// All watchers.
    pub(super) fn all_mut(&mut self) -> impl Iterator<Item = (WatcherId, &mut Watcher)> {
        self.groups.values_mut().flat_map(|group| group.members.iter_mut().map(|(id, watcher)| (*id, watcher)))
    }

    /// Calls `each` for every group whose range contains `key`.
    pub(super) fn wanting(&self, key: &[u8], each: &mut impl FnMut(GroupId)) {
        if let Some(group) = self.keys.get(key) {
            each(*group);
        }
        self.ranges.stab(key, each);
    }

    fn group_of(&self, span: &KeyRange) -> Option<GroupId> {
        match span.end {
            KeyRangeEnd::One => self.keys.get(&span.key).copied(),
            KeyRangeEnd::Before(_) | KeyRangeEnd::Open => self.ranges.get(span),
        }
    }

    fn new_group(&mut self, span: KeyRange) -> GroupId {
        self.last_group += 1;
        let number = self.last_group;
        match span.end {
            KeyRangeEnd::One => drop(self.keys.insert(span.key.clone(), number)),
            KeyRangeEnd::Before(_) | KeyRangeEnd::Open => self.ranges.insert(&span, number),
        }
        self.groups.insert(number, Group { span, members: BTreeMap::new() });
        number
    }

    fn group_mut(&mut self, group: GroupId) -> &mut Group {
        self.groups.get_mut(&group).expect("a named group exists")
    }
}
