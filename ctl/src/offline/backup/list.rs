//! `backup list`. It reads only names, so it needs no decryption key.

use detcd_core::backup::catalog::Catalog;
use detcd_core::backup::segment::Segment;
use detcd_io::clock::wall_millis;

use crate::archive::ArchiveArguments;
use crate::failure::Outcome;
use crate::output::Printer;
use crate::output::json::{self, Object};
use crate::text::{self, eprint_line};
use crate::times::format_millis;

/// A range of revisions, and the period in which they were written.
struct Span {
    kind: &'static str,
    revisions: [i64; 2],
    times: [String; 2],
}

impl Span {
    fn new(kind: &'static str, revisions: [i64; 2], ends: [&Segment; 2]) -> Self {
        Self { kind, revisions, times: ends.map(|segment| format_millis(segment.millis)) }
    }
}

struct TimelineReport {
    id: String,
    bytes: u64,
    verified: Option<String>,
    spans: Vec<Span>,
}

fn spans(catalog: &Catalog) -> Vec<Span> {
    let windows = catalog.windows();
    let mut spans = Vec::new();
    for (position, window) in windows.iter().enumerate() {
        let (first, last) = (&window.first, &window.last);
        spans.push(Span::new("restorable", [first.revision, last.revision], [first, last]));
        let gap_end = match windows.get(position + 1) {
            Some(next) => Some((next.first.revision - 1, &next.first)),
            None => catalog.finished().next_back().map(|newest| (newest.revision, newest)),
        };
        let gap_end = gap_end.filter(|(revision, _)| last.revision < *revision);
        spans.extend(gap_end.map(|(revision, next)| Span::new("gap", [last.revision + 1, revision], [last, next])));
    }
    spans.extend(catalog.snapshots().map(|snapshot| Span::new("snapshot", [snapshot.revision; 2], [snapshot; 2])));
    spans
}

impl TimelineReport {
    fn lines(&self) -> impl Iterator<Item = String> {
        let verified =
            self.verified.as_ref().map_or_else(|| "never verified".to_owned(), |time| format!("verified at {time}"));
        let spans = self.spans.iter().map(|Span { kind, revisions: [first, last], times: [from, to] }| match *kind {
            "snapshot" => format!("  {kind:<10}  revision {first} at {from}"),
            _ => format!("  {kind:<10}  revisions {first} to {last}, {from} to {to}"),
        });
        let empty = self.spans.is_empty().then(|| "  no complete snapshot".to_owned());
        [format!("timeline {}, {}, {verified}", self.id, text::size(self.bytes))].into_iter().chain(spans).chain(empty)
    }

    fn rows(&self) -> impl Iterator<Item = Vec<String>> {
        self.spans.iter().map(|span| {
            [
                [self.id.clone(), span.kind.to_owned()],
                span.revisions.map(|revision| revision.to_string()),
                span.times.clone(),
            ]
            .concat()
        })
    }

    fn json(&self) -> Object {
        let spans = self.spans.iter().map(|Span { kind, revisions: [first, last], times: [from, to] }| {
            let object =
                Object::default().with_text("type", kind).with("first_revision", first).with("last_revision", last);
            object.with_text("from", from).with_text("to", to)
        });
        let object = Object::default().with_text("timeline", &self.id).with("bytes", self.bytes);
        self.verified
            .iter()
            .fold(object, |object, time| object.with_text("verified", time))
            .with("ranges", json::array(spans))
    }
}

pub(super) async fn run(archive: &ArchiveArguments, printer: Printer) -> Outcome {
    let mut listing = archive.list().await?;
    let mut reports = Vec::new();
    for id in listing.candidates() {
        let records = listing.archive.records(id).await?;
        listing.mark_corrupt(id, &records.corrupt_segments());
        listing.warn_of_damage(id);
        if let Some(time) = records.failed_millis(wall_millis()).map(format_millis) {
            eprint_line(format!("Warning: the last verification of timeline {id:016x} failed at {time}"));
        }
        let catalog = &listing.timelines[&id];
        reports.push(TimelineReport {
            id: format!("{id:016x}"),
            bytes: catalog.finished().map(|segment| catalog.bytes(segment)).sum(),
            verified: listing.archive.verified_millis(id, &records).await.map(format_millis),
            spans: spans(catalog),
        });
    }
    let rows: Vec<Vec<String>> = reports.iter().flat_map(TimelineReport::rows).collect();
    let output =
        printer.output().simple(|out| reports.iter().flat_map(TimelineReport::lines).for_each(|line| out.line(line)));
    let output = output.rows(&["timeline", "type", "first revision", "last revision", "from", "to"], &rows);
    output.json(|| json::array(reports.iter().map(TimelineReport::json))).print()
}
