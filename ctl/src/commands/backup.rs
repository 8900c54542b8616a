//! `backup recover`, which copies keys from a restore point into the running cluster.
//!
//! The whole restore point is read and checked before the first write. Each write is guarded by the key's revision,
//! so a concurrent change is never lost, and an interrupted run can be repeated.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use bytes::Bytes;
use clap::{Args, Subcommand};
use detcd_backup::replay::{History, Replay};
use detcd_core::mvcc::KeyValue;
use detcd_io::fault::Fault;
use detcd_io::store::buckets::{self, RevisionKey, RowHead, RowKind};
use detcd_proto::etcdserverpb as pb;
use futures_util::{StreamExt as _, stream};

use super::Context;
use crate::archive::{ArchiveArguments, Listing, Target, TargetArguments, describe_time};
use crate::client::Client;
use crate::command_line::RawArg;
use crate::failure::{Exit, Outcome};
use crate::output::Format;
use crate::output::json::{self, Object};
use crate::text::{self, eprint_line};

const CONCURRENT_KEYS: usize = 16;

/// Flushes the continuous backup, or recovers keys from it. Use detcdutl to list, verify and restore it.
#[derive(Subcommand)]
pub(super) enum Backup {
    /// Copies the keys with a prefix from a restore point into the running cluster. It deletes nothing.
    Recover(Recover),
    /// Uploads the pending changes, and returns when all acknowledged writes are stored.
    Flush,
    /// Uploads a full snapshot and the pending changes, and returns when they are stored.
    Snapshot,
}

#[derive(Args)]
pub(super) struct Recover {
    #[command(flatten)]
    archive: ArchiveArguments,
    #[command(flatten)]
    target: TargetArguments,
    /// Recovers the keys with this prefix.
    #[arg(long)]
    prefix: RawArg,
    /// Prints the changes without making them.
    #[arg(long)]
    dry_run: bool,
    /// Also replaces existing keys that have another value.
    #[arg(long)]
    overwrite: bool,
}

/// The archived keys. Their rows wait in an unlinked file.
struct ArchivedKeys {
    file: File,
    rows: BTreeMap<Vec<u8>, Range<u64>>,
}

impl ArchivedKeys {
    async fn read(replay: &Replay, prefix: &[u8]) -> Outcome<Self> {
        let directory = std::env::temp_dir();
        let file =
            tempfile::tempfile().map_err(|error| Exit::IO.with_message(format!("cannot use TMPDIR: {error}")))?;
        let mut rows = BTreeMap::new();
        let mut end = 0;
        let mut on_row = |revision: &[u8], row: &[u8]| {
            // A revision bump leaves a row without a key.
            let key = RowHead::read(row).map(|head| head.key).filter(|key| !key.is_empty() && key.starts_with(prefix));
            match key.zip(RevisionKey::parse(revision)) {
                Some((key, (_, RowKind::Put))) => {
                    file.write_all_at(row, end).map_err(Fault::disk("write to", &directory))?;
                    rows.insert(key.to_vec(), end..end + row.len() as u64);
                    end += row.len() as u64;
                }
                Some((key, (_, RowKind::Tombstone))) => drop(rows.remove(key)),
                None => {}
            }
            Ok(())
        };
        replay.scan_keys(&mut on_row).await?;
        Ok(Self { file, rows })
    }

    fn load(&self, span: &Range<u64>) -> Outcome<KeyValue> {
        let mut row = vec![0; (span.end - span.start) as usize];
        self.file.read_exact_at(&mut row, span.start).map_err(|error| Exit::IO.with_message(error))?;
        buckets::decode_key_value(row.into()).map_err(|error| Exit::ERROR.with_message(error))
    }
}

impl Recover {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        if self.target.target() == Target::Latest {
            let failure = Exit::BAD_ARGUMENTS.with_message("specify --to-time or --to-revision");
            return Err(failure.hint("select a moment before the mistake, such as --to-time '10m ago'"));
        }
        if !matches!(context.printer.format, Format::Simple | Format::Json) {
            return Err(Exit::UNSUPPORTED.with_message("this command supports only -w simple and -w json"));
        }
        let client = context.client().await?;
        let mut listing = self.archive.list().await?;
        let timeline = listing.only_timeline()?;
        listing.warn_of_damage(timeline);
        let (point, archived) = loop {
            match self.read(&mut listing, timeline).await {
                Ok(found) => break found,
                Err(failure) => listing.bypass_damage(timeline, failure)?,
            }
        };
        if archived.rows.is_empty() {
            let message = format!("no key has the prefix {} at {point}", text::quoted(&self.prefix.0));
            return Err(Exit::ERROR.with_message(message).hint("check the prefix, or select an earlier moment"));
        }
        let recoveries = archived.rows.values().map(|span| async {
            let kv = archived.load(span)?;
            let key = kv.key.clone();
            let change = self
                .recover(&client, kv)
                .await
                .map_err(|failure| failure.context(format!("cannot recover {}", text::quoted(&key))));
            change.map(|change| (change, key))
        });
        let (mut results, mut counts) =
            (stream::iter(recoveries).buffered(CONCURRENT_KEYS), BTreeMap::<&str, u64>::new());
        while let Some((change, key)) = results.next().await.transpose()? {
            *counts.entry(change).or_default() += 1;
            let output = context.printer.output().line(format!("{change} {}", text::one_line(&key)));
            output
                .json(|| Object::default().with_text("result", change).with("key", json::bytes(&key)).to_string())
                .print()?;
        }
        let counts: Vec<String> = counts.iter().map(|(change, count)| format!("{count} {change}")).collect();
        let mode = if self.dry_run { "dry run" } else { "recovered" };
        eprint_line(format!("{mode} from {point}: {}", counts.join(", ")));
        Ok(())
    }

    /// Returns a description of the restore point, and its keys.
    async fn read(&self, listing: &mut Listing, timeline: u64) -> Outcome<(String, ArchivedKeys)> {
        let replay = listing.replay(timeline, self.target.target(), History::Discarded).await?;
        let point = format!("revision {}, {}", replay.plan().revision, describe_time(replay.plan()));
        Ok((point, ArchivedKeys::read(&replay, &self.prefix.0).await?))
    }

    /// Returns the word that reports the result.
    async fn recover(&self, client: &Client, kv: KeyValue) -> Outcome<&'static str> {
        let current = client.call(pb::RangeRequest { key: kv.key.clone(), ..Default::default() }).await?.kvs.pop();
        let (change, revision) = match current {
            None => ("create", 0),
            Some(current) if current.value == kv.value => return Ok("unchanged"),
            Some(current) if self.overwrite => ("overwrite", current.mod_revision),
            Some(_) => return Ok("skip-existing"),
        };
        // Without its lease, a lock or a registration would never expire.
        if kv.lease.0 != 0 && client.call(pb::LeaseTimeToLiveRequest { id: kv.lease.0, keys: false }).await?.ttl < 0 {
            return Ok("skip-expired");
        }
        if self.dry_run {
            return Ok(change);
        }
        let guard = pb::Compare {
            result: pb::compare::CompareResult::Equal.into(),
            target: pb::compare::CompareTarget::Mod.into(),
            key: kv.key.clone(),
            range_end: Bytes::new(),
            target_union: Some(pb::compare::TargetUnion::ModRevision(revision)),
        };
        let put = pb::PutRequest { key: kv.key, value: kv.value, lease: kv.lease.0, ..Default::default() };
        let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }];
        let response = client.call(pb::TxnRequest { compare: vec![guard], success, failure: Vec::new() }).await?;
        Ok(if response.succeeded { change } else { "skip-existing" })
    }
}
