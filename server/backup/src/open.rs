//! Opens a member's archive, if this build has the object stores.

use std::path::PathBuf;

use crate::archive::Archive;
use crate::error::BackupError;

/// Validates the URL and the public keys. It sends no request, so an unreachable bucket does not prevent a start.
#[cfg(feature = "providers")]
pub fn open_archive(url: &str, recipients: &[String], data_dir: Option<PathBuf>) -> Result<Archive, BackupError> {
    let mut archive = Archive { storage: crate::providers::open(url, data_dir)?, cipher: None };
    if !recipients.is_empty() {
        archive.cipher = Some(std::sync::Arc::new(crate::encryption::AgeKeys::from_recipients(recipients)?));
    }
    Ok(archive)
}

#[cfg(not(feature = "providers"))]
pub fn open_archive(_url: &str, _recipients: &[String], _data_dir: Option<PathBuf>) -> Result<Archive, BackupError> {
    Err(BackupError::Config("--backup-url needs the `backup` feature of detcd-embed; enable it".to_owned()))
}
