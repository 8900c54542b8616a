//! `backup restore`.

use clap::Args;
use detcd_backup::replay::History;
use detcd_core::backup::catalog::unused_revision;
use detcd_io::clock::wall_millis;
use tokio::runtime::Handle;

use crate::archive::{ArchiveArguments, Listing, Target, TargetArguments, describe_time};
use crate::failure::{Exit, Outcome};
use crate::offline::restore::Restore;
use crate::offline::restore::arguments::{MemberArguments, parse_bump};
use crate::offline::source::Source;
use crate::text::eprint_line;
use crate::times::format_millis;

/// Creates the data directory of one member of a new cluster from a restore point, by default the latest.
#[derive(Args)]
pub(in crate::offline) struct RestoreBackup {
    #[command(flatten)]
    archive: ArchiveArguments,
    #[command(flatten)]
    target: TargetArguments,
    #[command(flatten)]
    member: MemberArguments,
    /// Increases the revision by this amount, and forces watchers to relist. The default goes beyond every timeline;
    /// 0 keeps the revision and the history.
    #[arg(long, value_parser = parse_bump)]
    bump_revision: Option<i64>,
    /// Accepted as in snapshot restore. A revision bump always implies it.
    #[arg(long)]
    mark_compacted: bool,
    /// Accepted as in snapshot restore. An archive is always checked.
    #[arg(long)]
    skip_hash_check: bool,
}

impl RestoreBackup {
    pub(super) fn run(self, runtime: &Handle) -> Outcome {
        if self.mark_compacted && self.bump_revision == Some(0) {
            return Err(Exit::BAD_ARGUMENTS.with_message("--mark-compacted cannot be used with --bump-revision 0"));
        }
        // A member that grew into a cluster after an earlier restore had the same flags. With the same IDs too, its
        // peers would overwrite this restore.
        let restore = self.member.to_restore(&format!("/{}", wall_millis()))?;
        self.archive.read(runtime, |listing, timeline| self.restore(restore.clone(), listing, timeline, runtime))
    }

    fn restore(&self, mut restore: Restore, listing: &mut Listing, timeline: u64, runtime: &Handle) -> Outcome {
        let target = self.target.target();
        let history = if self.bump_revision == Some(0) { History::Uncompacted } else { History::Discarded };
        let replay = runtime.block_on(listing.replay(timeline, target, history))?;
        let revision = replay.plan().revision;
        let whole = *replay.plan().last_whole();
        let when = describe_time(replay.plan());
        let bump =
            self.bump_revision.unwrap_or_else(|| unused_revision(listing.timelines.values(), wall_millis()) - revision);
        let has_peers = 1 < restore.cluster.initial_members.len();
        if has_peers {
            // Members with different data get different cluster IDs, so they refuse each other instead of diverging.
            restore = self.member.to_restore(&format!("/{timeline:x}/{}/{revision}/{bump}", whole.index))?;
        }
        // The bump counts from the last row, and an empty store has none at its revision 1.
        restore.bump = bump + i64::from(revision == 1 && 0 < bump);
        let restored = restore.run(Source::from_archive(&self.archive.url, replay, runtime).0, None)?;
        eprint_line(format!("read revision {revision} of timeline {timeline:016x}, {when}"));
        restore.report(restored);
        if has_peers {
            let point = match target {
                Target::Time(millis) => format!("--to-time {}", format_millis(millis)),
                Target::Latest | Target::Revision(_) => format!("--to-revision {revision}"),
            };
            eprint_line(format!(
                "restore the other members with: --timeline {timeline:016x} {point} --bump-revision {bump}"
            ));
        }
        Ok(())
    }
}
