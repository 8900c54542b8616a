//! Reproduces etcd's ordering of a role's permissions that share a first key.
//!
//! The order matters because a grant either replaces the first permission with its key or adds a new one. etcd sorts by
//! that key alone with Go's unstable sort, so the order of equal keys depends on the algorithm. This module therefore
//! follows the same steps (pattern-defeating quicksort). Members that ordered them differently would soon allow
//! different things.

use alloc::vec::Vec;

use crate::command::Permission;

/// Slices up to this length use insertion sort, which is stable.
const INSERTION_SORT_LEN_MAX: usize = 12;
/// Above this length, Go's sort also moves the appended element into place as insertion sort would.
const QUICKSORT_LEN_MAX: usize = 49;

/// Inserts a permission into a role's sorted permissions.
pub(crate) fn insert(permissions: &mut Vec<Permission>, permission: Permission) {
    permissions.push(permission);
    let count = permissions.len();
    if count <= QUICKSORT_LEN_MAX {
        sort(permissions, 0, count);
    } else {
        stable_sort(permissions);
    }
}

fn stable_sort(part: &mut [Permission]) {
    part.sort_by(|a, b| a.key.cmp(&b.key));
}

fn sort(all: &mut [Permission], mut from: usize, mut to: usize) {
    let (mut is_balanced, mut was_sorted) = (true, true);
    while INSERTION_SORT_LEN_MAX < to - from {
        if !is_balanced {
            break_patterns(&mut all[from..to]);
        }
        let (pivot, is_ascending) = choose_pivot(all, from, to);
        if is_balanced && was_sorted && is_ascending && all[from..to].is_sorted_by_key(|permission| &permission.key) {
            return;
        }
        if 0 < from && all[pivot].key <= all[from - 1].key {
            // Elements equal to the end of the preceding partition are already in place.
            (from, _) = partition(all, from, to, pivot, |item, pivot| item.key <= pivot.key);
            continue;
        }
        let (begin, is_sorted) = partition(all, from, to, pivot, |item, pivot| item.key < pivot.key);
        was_sorted = is_sorted;
        let middle = begin - 1;
        all.swap(from, middle);
        let (left, right) = (middle - from, to - middle);
        is_balanced = (to - from) / 8 <= left.min(right);
        if left < right {
            sort(all, from, middle);
            from = middle + 1;
        } else {
            sort(all, middle + 1, to);
            to = middle;
        }
    }
    stable_sort(&mut all[from..to]);
}

/// The index of the median of three samples, and whether the samples were in ascending order.
fn choose_pivot(all: &[Permission], from: usize, to: usize) -> (usize, bool) {
    let quarter = (to - from) / 4;
    let mut indices = [1, 2, 3].map(|times| from + times * quarter);
    let mut is_ascending = true;
    for index in [0, 1, 0] {
        if all[indices[index + 1]].key < all[indices[index]].key {
            indices.swap(index, index + 1);
            is_ascending = false;
        }
    }
    (indices[1], is_ascending)
}

/// Moves the pivot to the front, followed by the elements for which `stays_left` holds. Returns the index where the
/// other elements begin, and whether the slice was already partitioned.
fn partition(
    all: &mut [Permission],
    from: usize,
    to: usize,
    pivot: usize,
    stays_left: fn(&Permission, &Permission) -> bool,
) -> (usize, bool) {
    all.swap(from, pivot);
    let mut left = from + 1;
    let mut right = to;
    let mut is_sorted = true;
    loop {
        while left < right && stays_left(&all[left], &all[from]) {
            left += 1;
        }
        while left < right && !stays_left(&all[right - 1], &all[from]) {
            right -= 1;
        }
        if left == right {
            return (left, is_sorted);
        }
        all.swap(left, right - 1);
        (left, right, is_sorted) = (left + 1, right - 1, false);
    }
}

/// After a bad pivot, swaps three elements in the middle with pseudorandom ones. The RNG is seeded with the length.
fn break_patterns(part: &mut [Permission]) {
    let length = part.len();
    let mut state = length as u64;
    let mask = (length + 1).next_power_of_two() - 1;
    let middle = length / 4 * 2;
    for index in middle - 1..=middle + 1 {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        let random = usize::try_from(state & mask as u64).expect("less than twice the length");
        part.swap(index, random.checked_sub(length).unwrap_or(random));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::command::PermissionKind;

    /// The checksum of Go's own results. `TestOrderOfPermissions` in `tests/conformance/internal/refusals` computes it
    /// with Go's sort.
    const GO_CHECKSUM: u32 = 1_375_887_906;

    #[test]
    fn order_of_permissions_with_equal_keys_matches_go_sort() {
        let mut state = 1_u64;
        let mut random_below = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            u8::try_from(usize::try_from(state >> 33).expect("31 bits") % bound).expect("fits in u8")
        };
        let mut checksum = 0_u32;
        for _ in 0..400 {
            let keys = usize::from(1 + random_below(20));
            let mut role = Vec::new();
            for serial in 0..60_u8 {
                let (key, range_end) = (Bytes::from(alloc::vec![random_below(keys)]), Bytes::from(alloc::vec![serial]));
                insert(&mut role, Permission { kind: PermissionKind::Read, key, range_end });
                for permission in &role {
                    checksum = checksum.wrapping_mul(31).wrapping_add(permission.range_end[0].into());
                }
            }
        }
        assert_eq!(checksum, GO_CHECKSUM);
    }
}
