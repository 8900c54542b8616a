//! The `snapshot status` command, which summarizes a store in `etcdutl`'s format.

use std::collections::BTreeSet;

use detcd_io::store::buckets::{self, Bucket, RowKind};

use super::checksum;
use super::database::Digest;
use super::source::Source;
use crate::failure::Outcome;
use crate::output::Printer;
use crate::output::json::Object;
use crate::text;

pub(super) fn run(source: &Source, printer: Printer) -> Outcome {
    checksum::warn_if_corrupt(&source.path);
    let mut digest = Digest::default();
    let mut live_keys = BTreeSet::<Box<[u8]>>::new();
    let mut revision = 0;
    for bucket_name in source.bucket_names()? {
        digest.add_bucket(&bucket_name);
        source.scan(&bucket_name, &mut |key, value| {
            digest.add(key, value);
            if bucket_name == Bucket::Key.name() {
                let (kind, kv) = source.decode_key_row(key, value)?;
                revision = kv.modified;
                match kind {
                    // Copy the key: a slice would keep the whole row, including the value, in memory.
                    RowKind::Put => live_keys.insert(kv.key[..].into()),
                    RowKind::Tombstone => live_keys.remove(&kv.key[..]),
                };
            }
            Ok(())
        })?;
    }
    let version = text::one_line(&source.row(Bucket::Meta, buckets::STORAGE_VERSION)?.unwrap_or_default());
    let hash = digest.hash;
    let keys = live_keys.len();
    let size = source.size()?;
    let row = vec![format!("{hash:x}"), revision.to_string(), keys.to_string(), text::size(size), version.clone()];
    printer
        .output()
        .rows(&["hash", "revision", "total keys", "total size", "version"], &[row])
        .json(|| {
            let object = Object::default().with("hash", hash).with("revision", revision).with("totalKey", keys);
            object.with("totalSize", size).with_text("version", &version).to_string()
        })
        .fields(|out| {
            out.plain("Hash", hash);
            out.plain("Revision", revision);
            out.plain("Keys", keys);
            out.plain("Size", size);
            out.plain("Version", &version);
        })
        .print()
}
