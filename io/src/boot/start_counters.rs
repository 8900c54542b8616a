//! Startup counters that persist across restarts.
//!
//! A failed start serves no metrics, so the failure is recorded in a small journal file that the next start exports.
//!
//! Invariant: reading and writing the journal are best effort. A corrupt or unrecognized file counts as empty, and a
//! write error never prevents a start. The journal is stored next to the data directory and is the only file that a
//! refused start writes.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// Counters accumulated over all previous starts.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct StartCounters {
    /// `etcd_bootstrap_errors_total` by reason.
    pub bootstrap_errors: BTreeMap<String, u64>,
    /// `etcd_listener_failure_total`.
    pub listener_failures: u64,
    /// `etcd_discovery_token_reuse_total`.
    pub discovery_token_reuses: u64,
    /// `etcd_unsupported_arch_runs_total`.
    pub unsupported_arch_runs: u64,
    /// `etcd_bootstrap_ready_seconds` of the last start that became ready.
    pub ready_seconds: Option<f64>,
}

/// A larger file is not a journal and is ignored.
const JOURNAL_BYTES_MAX: u64 = 16 * 1024;

/// Reasons become metric labels, so their number and length are limited even if the file was edited.
const REASONS_MAX: usize = 32;
const REASON_BYTES_MAX: usize = 32;

impl StartCounters {
    /// Records a refused or failed start.
    pub fn on_bootstrap_error(&mut self, reason: &str) {
        if is_reason(reason)
            && (self.bootstrap_errors.len() < REASONS_MAX || self.bootstrap_errors.contains_key(reason))
        {
            let count = self.bootstrap_errors.entry(reason.to_owned()).or_default();
            *count = count.saturating_add(1);
        }
    }

    /// Records a listener that failed to bind or failed later.
    pub fn on_listener_failure(&mut self) {
        self.listener_failures = self.listener_failures.saturating_add(1);
    }

    /// Records a start on an unsupported architecture.
    pub fn on_unsupported_arch(&mut self) {
        self.unsupported_arch_runs = self.unsupported_arch_runs.saturating_add(1);
    }

    /// Records the time from process start until clients are served.
    pub fn on_ready(&mut self, seconds: f64) {
        self.ready_seconds = Some(seconds);
    }

    /// Serializes the journal as one line of JSON.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = serde_json::to_vec(self).expect("numbers and string-keyed maps always serialize");
        bytes.push(b'\n');
        bytes
    }

    /// Parses a journal. Invalid input yields an empty journal.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Self {
        if bytes.len() as u64 > JOURNAL_BYTES_MAX {
            return Self::default();
        }
        let mut journal: Self = serde_json::from_slice(bytes).unwrap_or_default();
        journal.bootstrap_errors.retain(|reason, _| is_reason(reason));
        while journal.bootstrap_errors.len() > REASONS_MAX {
            journal.bootstrap_errors.pop_last();
        }
        journal.ready_seconds = journal.ready_seconds.filter(|seconds| seconds.is_finite() && *seconds >= 0.0);
        journal
    }
}

/// The journal's path, next to the data directory. `None` if the path has no final component, such as `/` or `..`.
#[must_use]
pub fn journal_path(data_dir: &Path) -> Option<PathBuf> {
    let mut name = data_dir.file_name()?.to_owned();
    name.push(".boot.json");
    Some(data_dir.with_file_name(name))
}

/// Reads the journal at a path. A missing or unreadable file is an empty journal.
#[must_use]
pub fn load(path: &Path) -> StartCounters {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_file() && metadata.len() <= JOURNAL_BYTES_MAX => {
            fs::read(path).map(|bytes| StartCounters::decode(&bytes)).unwrap_or_default()
        }
        _ => StartCounters::default(),
    }
}

/// Writes the journal atomically.
///
/// # Errors
/// Any I/O error. The caller logs it and continues.
pub fn save(path: &Path, journal: &StartCounters) -> io::Result<()> {
    let mut temp_path: OsString = path.as_os_str().to_owned();
    temp_path.push(".tmp");
    let mut file = fs::File::create(&temp_path)?;
    file.write_all(&journal.encode())?;
    file.sync_all()?;
    drop(file);
    fs::rename(&temp_path, path)
}

fn is_reason(reason: &str) -> bool {
    !reason.is_empty()
        && reason.len() <= REASON_BYTES_MAX
        && reason.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_counters() -> StartCounters {
        let mut journal = StartCounters::default();
        journal.on_bootstrap_error("locked");
        journal.on_bootstrap_error("locked");
        journal.on_bootstrap_error("fd_limit");
        journal.on_listener_failure();
        journal.on_unsupported_arch();
        journal.on_ready(0.25);
        journal
    }

    #[test]
    fn journal_round_trips_through_json() {
        let text = String::from_utf8(sample_counters().encode()).unwrap();
        assert_eq!(
            text,
            "{\"bootstrap_errors\":{\"fd_limit\":1,\"locked\":2},\"listener_failures\":1,\"discovery_token_reuses\":0,\"unsupported_arch_runs\":1,\"ready_seconds\":0.25}\n"
        );
        assert_eq!(StartCounters::decode(text.as_bytes()), sample_counters());
    }

    #[test]
    fn invalid_journal_decodes_as_empty() {
        let mut oversized = br#"{"listener_failures":1}"#.to_vec();
        assert_eq!(StartCounters::decode(&oversized).listener_failures, 1);
        oversized.resize(16 * 1024 + 1, b' ');
        for bytes in ["", "{", "[]", "nul", r#"{"listener_failures":-1}"#]
            .map(str::as_bytes)
            .iter()
            .chain([&oversized.as_slice()])
        {
            assert_eq!(StartCounters::decode(bytes), StartCounters::default());
        }
        let foreign =
            StartCounters::decode(br#"{"bootstrap_errors":{"ok":1,"Not a label":2},"later":3,"ready_seconds":-1.0}"#);
        assert_eq!(foreign.bootstrap_errors.keys().collect::<Vec<_>>(), ["ok"]);
        assert_eq!(foreign.ready_seconds, None);
    }

    #[test]
    fn reasons_are_bounded() {
        let mut journal = StartCounters::default();
        for first in b'a'..=b'z' {
            for second in b'a'..=b'b' {
                journal.on_bootstrap_error(&String::from_utf8(vec![first, second]).unwrap());
            }
        }
        journal.on_bootstrap_error("aa");
        assert_eq!(journal.bootstrap_errors.len(), REASONS_MAX);
        assert_eq!(journal.bootstrap_errors["aa"], 2);
    }

    #[test]
    fn journal_path_is_next_to_data_dir() {
        let path_for = |path: &str| journal_path(Path::new(path)).map(|path| path.display().to_string());
        assert_eq!(path_for("/var/lib/etcd"), Some("/var/lib/etcd.boot.json".to_owned()));
        assert_eq!(path_for("default.etcd/"), Some("default.etcd.boot.json".to_owned()));
        assert_eq!(path_for("/"), None);
        assert_eq!(path_for(".."), None);
    }

    #[test]
    fn journal_is_saved_atomically_and_loads_empty_if_missing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("d.boot.json");
        assert_eq!(load(&path), StartCounters::default());
        save(&path, &sample_counters()).unwrap();
        assert_eq!(load(&path), sample_counters());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "no temporary file remains");
        assert_eq!(load(dir.path()), StartCounters::default());
    }
}
