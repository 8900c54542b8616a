//! Splits a large watch response into fragments. As in etcd, a fragment may reach the limit only if it holds a single
//! event.

use alloc::vec;
use alloc::vec::Vec;

/// Returns the number of events in each fragment.
///
/// `events` holds the encoded size of each event. `base_bytes` and `fragment_base_bytes` are the sizes of a response
/// without events, the latter with the fragment flag set.
#[must_use]
pub fn fragment_counts(events: &[usize], base_bytes: usize, fragment_base_bytes: usize, limit: usize) -> Vec<usize> {
    if events.len() < 2 || base_bytes + events.iter().sum::<usize>() < limit {
        return vec![events.len()];
    }
    let mut counts = Vec::new();
    let (mut count, mut bytes) = (0, fragment_base_bytes);
    for event in events {
        if 0 < count && limit <= bytes + event {
            counts.push(count);
            (count, bytes) = (0, fragment_base_bytes);
        }
        count += 1;
        bytes += event;
    }
    counts.push(count);
    counts
}
