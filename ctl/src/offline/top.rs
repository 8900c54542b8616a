//! The offline `top` command. Its write counts cover all revisions that have not been compacted.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use detcd_core::mvcc::key_range::KeyRange;
use detcd_io::store::buckets::{Bucket, RowKind};

use super::source::Source;
use crate::failure::Outcome;
use crate::output::Printer;
use crate::text::size;
use crate::usage::{self, Usage, UsageOptions};

/// Shows storage use by prefix, key and lease, including history.
#[derive(Args)]
pub(super) struct Top {
    /// A backup file or a data directory.
    file: PathBuf,
    #[command(flatten)]
    options: UsageOptions,
}

impl Top {
    pub(super) fn run(self, timeout: Duration, printer: Printer) -> Outcome {
        let source = Source::open(&self.file, timeout)?;
        let mut usage = Usage::default();
        super::checksum::warn_if_corrupt(&source.path);
        source.scan(Bucket::Key.name(), &mut |key, value| {
            let (kind, kv) = source.decode_key_row(key, value)?;
            // A restore with `--bump-revision` leaves a row with an empty key.
            if !kv.key.is_empty() && kv.key.starts_with(&self.options.prefix.0) {
                usage.on_write(&kv.key, (kind == RowKind::Put).then_some(&kv.value), kv.lease.0);
            }
            Ok(())
        })?;
        let totals = usage.totals(&KeyRange::all());
        let db_size = source.size()?;
        let summary = format!(
            "{} keys hold {}. With their history that is {} writes of {}, in a store of {}.",
            totals.keys,
            size(totals.bytes),
            totals.writes,
            size(totals.written),
            size(db_size)
        );
        usage::print(printer, &summary, totals.json().with("db_size", db_size), &usage.sections(&self.options), None)
    }
}
