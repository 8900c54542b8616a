//! Compares the key map with a `BTreeMap` across splits, merges and runs of consecutive keys.

use alloc::{format, vec};
use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Action {
    Insert(Vec<u8>),
    /// Inserts a run of consecutive keys.
    Run(u16, u16),
    Remove(u16),
    /// Removes consecutive entries starting at a position, as a compaction would.
    RemoveRun(u16, u16),
    Change(u16),
    MergeSorted(Vec<Vec<u8>>),
}

/// Keys with a small alphabet, long common prefixes and the occasional large key.
fn key() -> impl Strategy<Value = Vec<u8>> {
    let prefix = prop_oneof![Just(""), Just("a"), Just("/registry/pods/"), Just("/registry/pods/default/"), Just("z")];
    let suffix = prop_oneof![
        20 => prop::collection::vec(b'a'..=b'e', 0..5),
        1 => (b'a'..=b'c', 1_usize..20_000).prop_map(|(letter, length)| vec![letter; length]),
    ];
    (prefix, suffix).prop_map(|(prefix, suffix)| [prefix.as_bytes(), &suffix].concat())
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        20 => key().prop_map(Action::Insert),
        2 => (any::<u16>(), 1_u16..300).prop_map(|(from, length)| Action::Run(from, length)),
        8 => any::<u16>().prop_map(Action::Remove),
        2 => (any::<u16>(), 1_u16..200).prop_map(|(from, length)| Action::RemoveRun(from, length)),
        2 => any::<u16>().prop_map(Action::Change),
        2 => prop::collection::vec(key(), 0..200).prop_map(Action::MergeSorted),
    ]
}

fn apply_action(action: Action, map: &mut KeyMap<u64>, reference: &mut BTreeMap<Vec<u8>, u64>, number: u64) {
    let nth = |reference: &BTreeMap<Vec<u8>, u64>, position: u16| {
        reference.keys().nth(usize::from(position) % reference.len().max(1)).cloned()
    };
    let insert = |key: Vec<u8>, map: &mut KeyMap<u64>, reference: &mut BTreeMap<_, _>| {
        if reference.insert(key.clone(), number).is_none() {
            map.insert(&key, number);
        } else {
            *map.get_mut(&key).unwrap() = number;
        }
    };
    match action {
        Action::Insert(key) => insert(key, map, reference),
        Action::Run(from, length) => {
            for serial in from..=from.saturating_add(length) {
                insert(format!("/registry/pods/{serial:05}").into_bytes(), map, reference);
            }
        }
        Action::Remove(position) => {
            let Some(key) = nth(reference, position) else { return };
            assert_eq!(map.remove(&key), reference.remove(&key));
            assert_eq!(map.remove(&key), None);
        }
        Action::RemoveRun(position, length) => {
            for _ in 0..length {
                let Some(key) = nth(reference, position) else { return };
                assert_eq!(map.remove(&key), reference.remove(&key));
            }
        }
        Action::Change(position) => {
            let Some(start) = nth(reference, position) else { return };
            let (mut seen, mut changed) = (0, 0);
            map.walk_mut(Bound::Excluded(&start), |_, value| {
                seen += 1;
                *value += 1;
                if seen == 100 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            for (_, value) in reference.range_mut((Bound::Excluded(start), Bound::Unbounded)).take(100) {
                *value += 1;
                changed += 1;
            }
            assert_eq!(seen, changed);
        }
        Action::MergeSorted(mut keys) => {
            keys.sort();
            keys.dedup();
            let result: Result<(), ()> =
                map.merge_sorted(keys.iter().map(|key| (key.as_slice(), number)), |existing, number| match existing {
                    Some(value) => {
                        *value += number;
                        Ok(None)
                    }
                    None => Ok(Some(number)),
                });
            result.unwrap();
            for key in keys {
                reference.entry(key).and_modify(|value| *value += number).or_insert(number);
            }
        }
    }
}

/// Checks the leaf invariants.
fn check_leaves(map: &KeyMap<u64>) {
    let mut previous: Option<Vec<u8>> = None;
    for (bound, leaf) in &map.leaves {
        let (first, last) = (leaf.key(0).to_vec(), leaf.key(leaf.len() - 1).to_vec());
        assert!(
            **bound <= *first && previous.is_none_or(|previous| *previous < **bound),
            "bounds must separate the leaves"
        );
        assert!(leaf.len() <= LEN_MAX, "a leaf has too many entries");
        // Before the split, one insertion may have removed the keys' common prefix.
        assert!(leaf.len() == 1 || leaf.bytes() <= LEN_MAX * BYTES_MAX, "{} bytes in a leaf", leaf.bytes());
        previous = Some(last);
    }
}

fn collect_range(map: &KeyMap<u64>, bounds: Bounds<'_>) -> Vec<(Vec<u8>, u64)> {
    let mut entries = Vec::new();
    map.walk(bounds, |key, value| {
        entries.push((key.to_vec(), *value));
        ControlFlow::Continue(())
    });
    entries
}

fn bound(key: &[u8], kind: u8) -> Bound<&[u8]> {
    match kind {
        0 => Bound::Unbounded,
        1 => Bound::Included(key),
        _ => Bound::Excluded(key),
    }
}

fn is_within(key: &[u8], (start, end): Bounds<'_>) -> bool {
    let is_after = match start {
        Bound::Unbounded => true,
        Bound::Included(start) => start <= key,
        Bound::Excluded(start) => start < key,
    };
    is_after
        && match end {
            Bound::Unbounded => true,
            Bound::Included(end) => key <= end,
            Bound::Excluded(end) => key < end,
        }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn key_map_matches_btree_map(
        actions in prop::collection::vec(action(), 1..150),
        queries in prop::collection::vec((key(), key(), 0_u8..3, 0_u8..3), 10),
    ) {
        let (mut map, mut reference) = (KeyMap::default(), BTreeMap::new());
        for (action, number) in actions.into_iter().zip(1..) {
            apply_action(action, &mut map, &mut reference, number);
            check_leaves(&map);
            prop_assert_eq!(map.len(), reference.len());
        }
        let all: Vec<(Vec<u8>, u64)> = reference.iter().map(|(key, value)| (key.clone(), *value)).collect();
        prop_assert_eq!(&collect_range(&map, (Bound::Unbounded, Bound::Unbounded)), &all);
        for (a, b, start, end) in queries {
            prop_assert_eq!(map.get(&a), reference.get(&a));
            let bounds = (bound(&a, start), bound(&b, end));
            let within: Vec<_> = all.iter().filter(|(key, _)| is_within(key, bounds)).cloned().collect();
            prop_assert_eq!(collect_range(&map, bounds), within);
        }
        // Equality does not depend on the division into leaves.
        let mut rebuilt = KeyMap::default();
        let result: Result<(), ()> = rebuilt.merge_sorted(all.iter().map(|(key, value)| (key.as_slice(), *value)), |_, value| Ok(Some(value)));
        result.unwrap();
        prop_assert_eq!(rebuilt, map);
    }
}

#[test]
fn sequential_inserts_fill_leaves() {
    let mut map = KeyMap::default();
    for number in 0..10_000 {
        map.insert(format!("/registry/events/{number:08}").as_bytes(), number);
    }
    assert_eq!(map.leaves.len(), 10_000_usize.div_ceil(LEN_MAX));
    let bytes: usize = map.leaves.values().map(Leaf::bytes).sum();
    assert!(bytes < 10_000 * 4, "{bytes} bytes: the common prefix must be stored once per leaf");
}

#[test]
fn sparse_leaves_are_merged() {
    let mut map = KeyMap::default();
    for number in 0..10_000_u64 {
        map.insert(&number.to_be_bytes(), number);
    }
    for number in (0..10_000_u64).filter(|number| number % 100 != 0) {
        map.remove(&number.to_be_bytes());
    }
    assert_eq!(map.len(), 100);
    assert!(map.leaves.len() <= 10, "{} leaves for 100 keys", map.leaves.len());
}

#[test]
fn removing_large_key_releases_capacity() {
    let mut map = KeyMap::default();
    for number in 0..24 {
        map.insert(format!("a{number:03}").as_bytes(), number);
        map.insert(format!("z{number:03}").as_bytes(), number);
    }
    let large = vec![b'k'; 1 << 20];
    map.insert(&large, 0);
    map.remove(&large);
    let capacity: usize = map.leaves.values().map(Leaf::capacity).sum();
    assert!(capacity < 4_096, "{capacity} bytes of capacity for a few small keys");
}

/// Two full leaves of small keys.
fn two_leaves() -> KeyMap<u64> {
    let mut map = KeyMap::default();
    (0..2 * LEN_MAX as u64).for_each(|number| map.insert(&number.to_be_bytes(), number));
    assert_eq!(map.leaves.len(), 2);
    map
}

#[test]
fn removing_one_small_key_does_not_reallocate_its_leaf() {
    let mut map = two_leaves();
    let capacity = |map: &KeyMap<u64>| map.leaves.values().map(Leaf::capacity).sum::<usize>();
    let before = capacity(&map);
    map.remove(&5_u64.to_be_bytes());
    assert_eq!(capacity(&map), before);
}

#[test]
fn large_keys_split_a_leaf_before_it_has_many_entries() {
    let mut map = KeyMap::default();
    (0..8).for_each(|letter| map.insert(&vec![letter; BYTES_MAX / 2], 0));
    assert_eq!(map.leaves.len(), 4);
}

/// A walk that went on to the end of the map would give the same result, but slowly. A misplaced key reveals it.
#[test]
fn walk_stops_in_the_leaf_where_its_range_ends() {
    let mut map = two_leaves();
    let mut misplaced = Leaf::EMPTY;
    misplaced.insert(0, b"\0", 0);
    map.leaves.insert(Box::from(*b"z"), misplaced);
    assert_eq!(collect_range(&map, (Bound::Unbounded, Bound::Excluded(&5_u64.to_be_bytes()))).len(), 5);
}
