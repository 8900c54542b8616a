//! The write counters of block devices.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::sys::stat::{major, minor};

/// The unit of a block device's `stat` file, regardless of its sector size.
const SECTOR_BYTES: u64 = 512;
/// Positions in that file, from the kernel's `Documentation/block/stat.rst`.
const WRITE_SECTORS_FIELD: usize = 6;
const FLUSHES_FIELD: usize = 15;

/// What all processes have sent to a block device since it was created.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct DeviceWrites {
    pub bytes: u64,
    pub flushes: u64,
}

impl DeviceWrites {
    /// Reads the counters of the device that holds `path`. `None` if there is none, as with tmpfs and overlayfs.
    pub fn of(path: &Path) -> io::Result<Option<Self>> {
        let device = fs::metadata(path)?.dev();
        let stat = fs::read_to_string(format!("/sys/dev/block/{}:{}/stat", major(device), minor(device)));
        Ok(stat.ok().as_deref().and_then(Self::parse))
    }

    fn parse(stat: &str) -> Option<Self> {
        let field = |index| stat.split_whitespace().nth(index)?.parse::<u64>().ok();
        Some(Self { bytes: field(WRITE_SECTORS_FIELD)? * SECTOR_BYTES, flushes: field(FLUSHES_FIELD)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_writes_come_from_the_write_sectors_and_flushes_fields() {
        let stat = "  11  12  13  14  21  22  1000  24  0  31  32  41  42  43  44  77  52\n";
        assert_eq!(DeviceWrites::parse(stat), Some(DeviceWrites { bytes: 512_000, flushes: 77 }));
        assert_eq!(DeviceWrites::parse("11 12"), None);
    }
}
