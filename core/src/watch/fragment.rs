//! Splits a large watch response into fragments. As in etcd, a fragment may reach the limit only if it holds a single
//! event.

use alloc::vec;
use alloc::vec::Vec;

/// Returns the number of events in each fragment.
///
/// `events` holds the encoded size of each event. `whole` and `piece` are the sizes of a response without events, the
/// latter with the fragment flag set.
#[must_use]
pub fn pieces(events: &[usize], whole: usize, piece: usize, limit: usize) -> Vec<usize> {
    if events.len() < 2 || whole + events.iter().sum::<usize>() < limit {
        return vec![events.len()];
    }
    let mut pieces = Vec::new();
    let (mut count, mut bytes) = (0, piece);
    for event in events {
        if 0 < count && limit <= bytes + event {
            pieces.push(count);
            (count, bytes) = (0, piece);
        }
        count += 1;
        bytes += event;
    }
    pieces.push(count);
    pieces
}
