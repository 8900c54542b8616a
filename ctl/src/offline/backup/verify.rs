//! `backup verify`: restores as `backup restore` does, reads the result back, and loads it as a member would.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use detcd_backup::error::BackupError;
use detcd_backup::replay::History;
use detcd_core::backup::catalog::Target;
use detcd_io::clock::wall_millis;
use detcd_io::fault::Fault;
use detcd_io::store::backend::Backend as _;
use detcd_io::store::buckets::Bucket;
use tokio::runtime::Handle;

use crate::archive::{ArchiveArguments, TargetArguments, describe_time};
use crate::failure::{Exit, Outcome};
use crate::offline::restore::arguments::MemberArguments;
use crate::offline::source::Source;
use crate::offline::{lmdb_copy, load_store};
use crate::output::Printer;
use crate::output::json::Object;
use crate::text::eprint_line;
use crate::times::format_millis;

/// The tables with users' data. A restore rewrites the membership.
const COMPARED: [Bucket; 5] = [Bucket::Key, Bucket::Lease, Bucket::Auth, Bucket::AuthUsers, Bucket::AuthRoles];

/// Restores into a scratch directory, and compares the result with the hash recorded at backup time. Defaults to the
/// latest state of the most recently written timeline.
#[derive(Args)]
pub(in crate::offline) struct VerifyBackup {
    #[command(flatten)]
    archive: ArchiveArguments,
    #[command(flatten)]
    target: TargetArguments,
    /// Where to create the scratch directory, which needs twice the size of the data. Defaults to TMPDIR.
    #[arg(long, value_name = "DIR")]
    scratch_dir: Option<PathBuf>,
}

impl VerifyBackup {
    pub(super) fn run(self, runtime: &Handle, printer: Printer) -> Outcome {
        let listing = runtime.block_on(self.archive.list())?;
        let target = self.target.target();
        let mut others = listing.candidates();
        let timeline = others.pop().expect("a listing has a timeline");
        for other in others {
            eprint_line(format!("Warning: timeline {other:016x} is not verified; select one with --timeline"));
        }
        let replay = runtime.block_on(listing.replay(timeline, target, History::Uncompacted))?;
        let revision = replay.plan().revision;
        let whole = *replay.plan().last_whole();
        let when = describe_time(replay.plan());
        // The restore would fall back to an older snapshot, but the operator must learn of the loss.
        let mut missing = listing.timelines[&timeline].missing_parts();
        if let Some((segment, part)) =
            missing.find(|(segment, _)| (replay.plan().segments[0]..=whole).contains(*segment))
        {
            return Err(BackupError::Missing(segment.name(part)).into());
        }
        let parent = self.scratch_dir.unwrap_or_else(std::env::temp_dir);
        let scratch = tempfile::tempdir_in(&parent).map_err(Fault::disk("create a scratch directory in", &parent))?;
        let (data_dir, (source, archive)) =
            (scratch.path().join("data"), Source::from_archive(&self.archive.url, replay, runtime));
        MemberArguments::standalone(&data_dir).to_restore("")?.run(source, None)?;
        let store = load_store(lmdb_copy::copy(&Source::open(&data_dir, Duration::ZERO)?, &data_dir.join("lmdb"))?)?;
        let recorded = archive.recorded_digests();
        let restored = store.backend().digests()?.unwrap_or_default();
        let mut hash = 0_u64;
        // No lease table was recorded between two uploads.
        for table in COMPARED.into_iter().filter(|table| *table != Bucket::Lease || revision == whole.revision) {
            if recorded[table.position()] != restored[table.position()] || store.current() != revision {
                let message =
                    format!("the restored table {} does not match the hash recorded at backup time", table.name());
                return Err(Exit::ERROR
                    .with_message(message)
                    .hint("take a backup with detcdctl snapshot save, and report this"));
            }
            hash = hash.wrapping_add(restored[table.position()].sum);
        }
        if target == Target::Latest
            && let Err(error) = runtime.block_on(listing.archive.set_verified(timeline, wall_millis(), revision))
        {
            eprint_line(format!("Warning: failed to record the result for the members' metrics: {error}"));
        }
        let timeline = format!("{timeline:016x}");
        let time = format_millis(whole.millis);
        let keys = store.live_keys();
        let hash = format!("{hash:016x}");
        let line =
            format!("verified revision {revision} of timeline {timeline}, {when}: key count {keys}, hash {hash}");
        let object =
            Object::default().with_text("timeline", &timeline).with("revision", revision).with_text("time", &time);
        printer.output().line(line).json(|| object.with("keys", keys).with_text("hash", &hash).to_string()).print()
    }
}
