//! The offline `hashkv` command. It runs the server's own hashing code, so the result matches that of a member on this
//! store.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use detcd_common::status;
use detcd_io::fault::Fault;
use detcd_io::store::Store;
use detcd_io::store::hash::{HashKeys, HashProgress, KeysHash};
use detcd_io::store::lmdb::Lmdb;

use super::source::{Format, Source};
use super::{checksum, lmdb_copy, load_store};
use crate::command_line::number;
use crate::failure::{Exit, Outcome};
use crate::output::Printer;
use crate::output::json::Object;

/// Prints the hash of the key history, its revision and the compaction revision, like endpoint hashkv.
#[derive(Args)]
pub(super) struct HashKv {
    /// A backup file or a data directory. A store in etcd's format is temporarily copied to TMPDIR.
    file: PathBuf,
    /// Hashes up to this revision; 0 means the latest.
    #[arg(long, default_value_t = 0, value_parser = number::<i64>)]
    rev: i64,
}

impl HashKv {
    pub(super) fn run(self, timeout: Duration, printer: Printer) -> Outcome {
        let source = Source::open(&self.file, timeout)?;
        checksum::warn_if_corrupt(&source.path);
        let KeysHash { hash, revision, compacted, .. } = match &source.format {
            Format::Lmdb(store) => hash(&load_store(store.clone())?, self.rev)?,
            Format::Bbolt(_) | Format::Archive(_) => {
                let scratch = tempfile::tempdir().map_err(Fault::disk("make a copy in", &std::env::temp_dir()))?;
                hash(&load_store(lmdb_copy::copy(&source, &scratch.path().join("lmdb"))?)?, self.rev)?
            }
        };
        printer
            .output()
            .rows(
                &["hash", "hash revision", "compact revision"],
                &[vec![hash.to_string(), revision.to_string(), compacted.to_string()]],
            )
            .json(|| {
                Object::default()
                    .with("hash", hash)
                    .with("hashRevision", revision)
                    .with("compactRevision", compacted)
                    .to_string()
            })
            .fields(|out| {
                out.plain("Hash", hash);
                out.plain("Hash revision", revision);
                out.plain("Compact revision", compacted);
            })
            .print()
    }
}

pub(super) fn hash(store: &Store<Lmdb>, revision: i64) -> Outcome<KeysHash> {
    let mut hasher = HashKeys::new(store, revision).map_err(|reason| {
        let failure = Exit::ERROR.with_message(status::rejected(reason).1.trim_start_matches("etcdserver: "));
        failure.hint(format!("the store has revisions {} to {}", store.compacted().max(1), store.current()))
    })?;
    loop {
        match hasher.advance(1 << 16)? {
            HashProgress::More => {}
            HashProgress::Done(hash) => return Ok(hash),
            HashProgress::Compacted => unreachable!("an offline store is never compacted concurrently"),
        }
    }
}
