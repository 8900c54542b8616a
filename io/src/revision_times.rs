//! Records when a member reached each revision, for point-in-time restore. etcd's WAL has no timestamps, so they are
//! kept in a separate file.
//!
//! Each line has a Unix time in milliseconds and a revision that was applied by then. The file is never synced: a lost
//! line only makes a restore pick an earlier revision.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

pub use detcd_core::backup::times::RevisionTime;

use crate::disk::{Disk, read_all};

/// File names in `member/`.
const CURRENT_FILE: &str = "revision-times";
const ROTATED_FILE: &str = "revision-times.old";
/// The size at which the file is rotated: more than a day at one line per second.
const BYTES_MAX: u64 = 4 << 20;

/// Appends a record to the file in a `member` directory, and rotates the file if it is full.
///
/// # Errors
/// The disk failed.
pub fn append(member: &Path, RevisionTime { millis, revision }: RevisionTime) -> io::Result<()> {
    let mut file = File::options().append(true).create(true).mode(0o600).open(member.join(CURRENT_FILE))?;
    file.write_all(format!("ms={millis} revision={revision}\n").as_bytes())?;
    if BYTES_MAX <= file.metadata()?.len() {
        fs::rename(member.join(CURRENT_FILE), member.join(ROTATED_FILE))?;
    }
    Ok(())
}

/// Returns all records in order, skipping lines that a crash or a full disk truncated.
///
/// # Errors
/// The disk failed.
pub fn read(member: &Path) -> io::Result<Vec<RevisionTime>> {
    let mut times = Vec::new();
    for name in [ROTATED_FILE, CURRENT_FILE] {
        match fs::read(member.join(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            bytes => times.extend(String::from_utf8_lossy(&bytes?).split_inclusive('\n').filter_map(parse)),
        }
    }
    Ok(times)
}

/// Like [`read`], but through a member's disk. It skips a file that it cannot read.
pub async fn read_available(disk: &impl Disk, member: &Path) -> Vec<RevisionTime> {
    let mut times = Vec::new();
    for name in [ROTATED_FILE, CURRENT_FILE] {
        let bytes = read_all(disk, &member.join(name), 2 * BYTES_MAX).await.unwrap_or_default();
        times.extend(String::from_utf8_lossy(&bytes).split_inclusive('\n').filter_map(parse));
    }
    times
}

fn parse(line: &str) -> Option<RevisionTime> {
    let (millis, revision) = line.strip_suffix('\n')?.rsplit_once("ms=")?.1.split_once(" revision=")?;
    Some(RevisionTime { millis: millis.parse().ok()?, revision: revision.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_lines_are_skipped_and_rotation_keeps_two_files() {
        let root = tempfile::tempdir().unwrap();
        let (member, time) = (root.path(), |revision| RevisionTime { millis: 7, revision });
        fs::write(member.join(ROTATED_FILE), "ms=7 revision=1\n").unwrap();
        fs::write(member.join(CURRENT_FILE), "ms=7 revision=2").unwrap();
        assert_eq!(read(member).unwrap(), [time(1)]);
        File::options().write(true).open(member.join(CURRENT_FILE)).unwrap().set_len(BYTES_MAX).unwrap();
        append(member, time(30)).unwrap();
        append(member, time(31)).unwrap();
        assert_eq!(read(member).unwrap(), [time(30), time(31)]);
    }
}
