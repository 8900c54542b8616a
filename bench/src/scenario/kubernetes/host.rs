//! Reads memory use, store size, free disk space and block device counters, and evicts files from the page cache.

use std::cell::Cell;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::statvfs::statvfs;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::host::device::DeviceWrites;
use crate::host::process::{anonymous_bytes, store_bytes};

pub(super) const MEGA: f64 = 1e6;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// Completes when the file system of `directory` has less than `free_bytes_min` available, or cannot be queried.
pub(super) async fn wait_for_low_disk(directory: &Path, free_bytes_min: u64) -> io::Error {
    loop {
        let free = match statvfs(directory) {
            Ok(stats) => stats.blocks_available() * stats.fragment_size(),
            Err(errno) => return errno.into(),
        };
        if free < free_bytes_min {
            let [free, limit] = [free, free_bytes_min].map(|bytes| bytes as f64 / 1e9);
            let message = format!("{free:.1} GB of disk space is free, below --free-gb-min={limit}");
            return io::Error::new(io::ErrorKind::StorageFull, message);
        }
        sleep(SAMPLE_INTERVAL).await;
    }
}

/// Runs `work`. Also returns the highest anonymous memory of any one member meanwhile, in MB.
pub(super) async fn with_peak_memory<T>(cluster: &Cluster, work: impl Future<Output = T>) -> (T, f64) {
    let pids = cluster.process_ids();
    let peak = Cell::new(0);
    // A member that has exited fails the run elsewhere.
    let sample = || peak.set(pids.iter().filter_map(|&pid| anonymous_bytes(pid).ok()).fold(peak.get(), u64::max));
    let mut work = std::pin::pin!(work);
    loop {
        let result = tokio::time::timeout(SAMPLE_INTERVAL, &mut work).await;
        sample();
        if let Ok(output) = result {
            return (output, peak.get() as f64 / MEGA);
        }
    }
}

/// The size of the largest member's store.
pub(super) fn store_megabytes(cluster: &Cluster) -> io::Result<f64> {
    cluster
        .configs()
        .iter()
        .try_fold(0.0, |largest, config| Ok((store_bytes(&config.data)? as f64 / MEGA).max(largest)))
}

/// MB that all processes have written to the cluster's block device since boot. NaN if the file system reports no block
/// device, as tmpfs and overlayfs do.
pub(super) fn written_megabytes(cluster: &Cluster) -> io::Result<f64> {
    Ok(DeviceWrites::of(&cluster.configs()[0].data)?.map_or(f64::NAN, |writes| writes.bytes as f64 / MEGA))
}

/// Evicts the files under `directory` from the page cache. No process may have them mapped.
pub(super) fn evict(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            evict(&entry.path())?;
        } else if entry.file_type()?.is_file() {
            let file = File::open(entry.path())?;
            // The kernel does not evict dirty pages.
            file.sync_data()?;
            posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn disk_guard_fires_only_below_its_limit() {
        let directory = tempfile::tempdir().unwrap();
        let poll_once = |limit| tokio::time::timeout(Duration::ZERO, wait_for_low_disk(directory.path(), limit));
        assert_eq!(poll_once(u64::MAX).await.unwrap().kind(), io::ErrorKind::StorageFull);
        assert!(poll_once(0).await.is_err());
    }
}
