//! Scales WAL segments and the store's reserve to their volume.
//!
//! The sizes depend on the volume's capacity, not on its free space, so a restart on a full disk keeps its reserves.

use std::path::Path;

use crate::platform;

/// Volumes from this capacity on get the full sizes. That includes 1 GiB, less the file system's overhead.
const LARGE_VOLUME_BYTES: u64 = 900_000_000;
/// Holds a request of the default maximum size.
const SEGMENT_BYTES_MIN: u64 = 2_000_000;
/// Holds a few such requests in flight, and the minimum reserve.
const RESERVE_BYTES_MIN: u64 = 8 << 20;

/// The size of a WAL segment in `directory`, which need not exist yet.
#[must_use]
pub fn segment_bytes(directory: &Path, bytes_max: u64) -> u64 {
    scale(bytes_max, SEGMENT_BYTES_MIN, capacity(directory))
}

/// The reserve of a store in `directory`, which need not exist yet.
#[must_use]
pub fn reserve_bytes(directory: &Path, bytes_max: u64) -> u64 {
    scale(bytes_max, RESERVE_BYTES_MIN, capacity(directory))
}

fn capacity(directory: &Path) -> Option<u64> {
    platform::capacity_bytes(std::path::absolute(directory).ok()?.ancestors().find(|path| path.exists())?)
}

/// Halves the size each time that the capacity halves.
fn scale(bytes_max: u64, bytes_min: u64, capacity: Option<u64>) -> u64 {
    let divisor = capacity.map_or(1, |capacity| LARGE_VOLUME_BYTES.div_ceil(capacity).next_power_of_two());
    (bytes_max / divisor).max(bytes_min).min(bytes_max)
}
