//! The `backup` commands, which read the archive that `--backup-url` writes.

mod list;
mod prune;
mod restore;
mod verify;

use std::path::PathBuf;

use clap::Subcommand;
use detcd_backup::replay::History;
use detcd_io::fault::Fault;
use tokio::runtime::Builder;

use super::bbolt_copy::{BboltCopy, Edits};
use super::checksum;
use super::source::Source;
use crate::archive::{ArchiveArguments, TargetArguments};
use crate::failure::{Exit, Outcome};
use crate::output::{Printer, print_line};

#[derive(Subcommand)]
pub(super) enum Backup {
    /// Lists timelines, restore points and gaps.
    List(ArchiveArguments),
    Restore(Box<restore::RestoreBackup>),
    Verify(verify::VerifyBackup),
    Prune(prune::Prune),
    /// Writes a restore point, by default the latest, as a snapshot file that etcdutl can restore.
    Export {
        #[command(flatten)]
        archive: ArchiveArguments,
        /// The file to write.
        file: PathBuf,
        #[command(flatten)]
        target: TargetArguments,
    },
}

impl Backup {
    pub(super) fn run(self, printer: Printer) -> Outcome {
        // The worker drives the connections while this thread writes files.
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(|error| Exit::ERROR.with_message(error))?;
        let runtime = runtime.handle();
        match self {
            Self::List(archive) => runtime.block_on(list::run(&archive, printer)),
            Self::Prune(prune) => runtime.block_on(prune.run(printer)),
            Self::Restore(restore) => restore.run(runtime),
            Self::Verify(verify) => verify.run(runtime, printer),
            Self::Export { archive, file, target } => archive.read(runtime, |listing, timeline| {
                let replay = listing.replay(timeline, target.target(), History::Uncompacted);
                let replay = runtime.block_on(replay)?;
                let (revision, (source, _)) =
                    (replay.plan().revision, Source::from_archive(&archive.url, replay, runtime));
                let mut copy = BboltCopy::create(&source, &file)?;
                source.bucket_names()?.iter().try_for_each(|name| copy.copy_bucket(name, Edits::new()))?;
                let staged = copy.into_staged()?;
                checksum::append(staged.path()).and_then(|()| staged.commit()).map_err(Fault::disk("write", &file))?;
                print_line(format!("exported revision {revision} to {}", file.display()))
            }),
        }
    }
}
