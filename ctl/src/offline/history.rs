//! The `history` command, which prints the values of keys revision by revision.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use detcd_core::mvcc::KeyValue;
use detcd_io::store::buckets::{Bucket, RowKind};

use super::checksum;
use super::source::Source;
use crate::command_line::RawArg;
use crate::failure::{Exit, Outcome};
use crate::output::Printer;
use crate::output::json::{self, Object};
use crate::text::{self, eprint_line};
use crate::times::{self, RevisionTimes};

/// Prints each uncompacted change to a key, oldest first. For a detcd data directory, also prints its time.
#[derive(Args)]
pub(super) struct History {
    /// The key to look up.
    key: RawArg,
    /// A backup file or a data directory.
    #[arg(required_unless_present = "data_dir")]
    file: Option<PathBuf>,
    /// Alternative to the FILE argument.
    #[arg(long, conflicts_with = "file")]
    data_dir: Option<PathBuf>,
    /// Selects all keys with the prefix KEY.
    #[arg(long)]
    prefix: bool,
    /// Omits the values.
    #[arg(long)]
    keys_only: bool,
}

impl History {
    pub(super) fn run(self, timeout: Duration, printer: Printer) -> Outcome {
        let path = self.file.as_ref().or(self.data_dir.as_ref()).expect("clap requires FILE or --data-dir");
        let source = Source::open(path, timeout)?;
        checksum::warn_if_corrupt(&source.path);
        let times = if path.is_dir() { RevisionTimes::read(path)? } else { RevisionTimes::default() };
        let mut print_result = None;
        source.scan(Bucket::Key.name(), &mut |key, value| {
            let (kind, kv) = source.decode_key_row(key, value)?;
            let is_match = kv.key == self.key.0 || self.prefix && kv.key.starts_with(&self.key.0);
            if is_match && !kv.key.is_empty() && print_result.as_ref().is_none_or(Outcome::is_ok) {
                print_result =
                    Some(self.print(printer, kind, &kv, times.time_of(kv.modified).map(times::format_millis)));
            }
            Ok(())
        })?;
        if path.file_name().is_some_and(detcd_io::boot::volume::is_set_aside) {
            eprint_line("Note: the last writes may be only in the WAL; to see them, restore this directory first");
        }
        let compacted = source.compacted()?;
        if compacted > 0 {
            eprint_line(format!("Note: the history before revision {compacted} is compacted"));
        }
        print_result.unwrap_or_else(|| {
            let message = format!("{} has no revision of {}", path.display(), text::quoted(&self.key.0));
            Err(Exit::ERROR.with_message(message).hint(self.hint_without_match(compacted > 0)))
        })
    }

    fn hint_without_match(&self, is_compacted: bool) -> String {
        let hints = [
            (!self.prefix).then_some("try --prefix"),
            Some("the last writes of a killed member are only in its WAL, so restore its directory first"),
            is_compacted.then_some("for a compacted key, restore an older backup with --from-data-dir and --to-time"),
        ];
        Vec::from_iter(hints.into_iter().flatten()).join("; ")
    }

    fn print(&self, printer: Printer, kind: RowKind, kv: &KeyValue, time: Option<String>) -> Outcome {
        let name = if kind == RowKind::Put { "PUT" } else { "DELETE" };
        let value = (kind == RowKind::Put && !self.keys_only).then_some(&kv.value);
        let output = printer.output().simple(|out| {
            let when = time.as_ref().map(|time| format!(", by {time}")).unwrap_or_default();
            let lease = if kv.lease.0 == 0 { String::new() } else { format!(", lease {}", text::lease(kv.lease.0)) };
            out.line(format!("revision {}{when}{lease}: {name} {}", kv.modified, text::one_line(&kv.key)));
            value.into_iter().for_each(|value| out.value(value));
        });
        let output = output.json(|| {
            let object = Object::default()
                .with("revision", kv.modified)
                .with_text("type", name)
                .with("key", json::bytes(&kv.key));
            let object =
                object.with("create_revision", kv.created).with("version", kv.version).with("lease", kv.lease.0);
            let object = value.into_iter().fold(object, |object, value| object.with("value", json::bytes(value)));
            time.iter().fold(object, |object, time| object.with_text("time", time)).to_string()
        });
        output.print()
    }
}
