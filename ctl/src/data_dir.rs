//! Finds the files in a directory that a user names.

use std::path::PathBuf;

use detcd_io::boot::inspect::MemberPaths;

/// The files of a data directory, or of a member that was set aside.
pub(crate) fn member_paths(directory: PathBuf, wal_dir: Option<PathBuf>) -> MemberPaths {
    if directory.join("lmdb").is_dir() && !directory.join("member").exists() {
        MemberPaths::set_aside(directory, wal_dir)
    } else {
        MemberPaths::new(directory, wal_dir)
    }
}
