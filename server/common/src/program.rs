//! How the programs present themselves in place of etcd.

/// The etcd version that this server reports.
pub const VERSION: &str = "3.7.5";

/// Whether the program was started under one of etcd's names, through a link or as a copy.
#[must_use]
pub fn is_called_as_etcd() -> bool {
    let program = std::path::PathBuf::from(std::env::args_os().next().unwrap_or_default());
    program.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"etcd"))
}
