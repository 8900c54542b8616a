//! `backup prune`.

use std::time::Duration;

use clap::Args;
use detcd_core::backup::catalog::Target;
use detcd_io::clock::wall_millis;

use crate::archive::ArchiveArguments;
use crate::failure::{Exit, Outcome};
use crate::output::json::Object;
use crate::output::{Format, Printer};
use crate::text::{self, eprint_line};
use crate::times::{format_millis, parse_period};

/// Longer than a running cluster goes without an upload.
const ABANDONED_MIN: Duration = Duration::from_hours(24);

/// Deletes abandoned timelines. It always keeps one that can be restored.
#[derive(Args)]
pub(in crate::offline) struct Prune {
    #[command(flatten)]
    archive: ArchiveArguments,
    /// Deletes a timeline only if another one has continued for this long after its last upload, such as 30d.
    /// With --timeline, only if its last upload is this old.
    #[arg(long, value_name = "DURATION", value_parser = parse_period)]
    older_than: Duration,
    /// Prints the decisions without deleting anything.
    #[arg(long)]
    dry_run: bool,
}

impl Prune {
    pub(super) async fn run(self, printer: Printer) -> Outcome {
        if !matches!(printer.format, Format::Simple | Format::Json) {
            return Err(Exit::UNSUPPORTED.with_message("this command supports only -w simple and -w json"));
        }
        let selected = self.archive.timeline;
        if selected.is_none() && self.older_than < ABANDONED_MIN {
            return Err(Exit::BAD_ARGUMENTS
                .with_message("--older-than below 1d could select the timeline of a running cluster")
                .hint("name the timeline with --timeline ID"));
        }
        let mut listing = self.archive.list().await?;
        for id in listing.timelines.keys().copied().collect::<Vec<_>>() {
            let corrupt = listing.archive.records(id).await?.corrupt_segments();
            listing.mark_corrupt(id, &corrupt);
        }
        let restorable = listing
            .timelines
            .iter()
            .filter(|(id, catalog)| Some(**id) != selected && catalog.plan(Target::Latest).is_ok());
        // The earliest clock counts here, and the latest one below, so no single clock makes a timeline look old.
        let successor = restorable.filter_map(|(_, catalog)| catalog.last_upload_millis()).max();
        let newest =
            successor.map_or(0, |millis| if selected.is_some() { u64::MAX } else { millis }).min(wall_millis());
        let mut remaining = 0;
        for id in listing.candidates() {
            let catalog = &listing.timelines[&id];
            let last =
                catalog.segments().map(|segment| segment.millis.max(catalog.stored_millis(segment))).max().unwrap_or(0);
            let is_abandoned = self.older_than < Duration::from_millis(newest.saturating_sub(last));
            let result = if is_abandoned { "delete" } else { "keep" };
            let reason = if is_abandoned {
                ""
            } else if successor.is_none() {
                ": no other timeline can be restored"
            } else {
                ": within --older-than"
            };
            let revision = catalog.segments().next_back().map_or(0, |last| last.revision);
            let bytes: u64 = catalog.segments().map(|segment| catalog.bytes(segment)).sum();
            let (timeline, time) = (format!("{id:016x}"), format_millis(last));
            let line = format!(
                "{result} timeline {timeline}, {}, revision {revision}, last written at {time}{reason}",
                text::size(bytes)
            );
            let object = Object::default().with_text("result", result).with_text("timeline", &timeline);
            printer
                .output()
                .line(line)
                .json(|| object.with("revision", revision).with("bytes", bytes).with_text("time", &time).to_string())
                .print()?;
            if is_abandoned && !self.dry_run {
                remaining += listing.archive.delete_timeline(id, catalog).await?;
            }
        }
        if self.dry_run {
            eprint_line("dry run: nothing was deleted");
        }
        if 0 < remaining {
            let failure = Exit::ERROR.with_message(format!("the storage refused to delete {remaining} objects"));
            return Err(failure.hint("repeat this after their locks expire, with permission to delete"));
        }
        Ok(())
    }
}
