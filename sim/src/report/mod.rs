//! Renders a run as an HTML page: members and clients side by side, time running downward, the violation at the top.
//!
//! The page is one self-contained file and needs no network or server. It opens at the violation, and the rest of the
//! run is reachable by scrolling. Its size is limited: the events farthest from the violation are omitted, and the page
//! reports how many. Text from members and clients is always escaped, never treated as markup.

mod data;
pub mod history;
pub(crate) mod json;
pub mod run_spec;
mod suspects;

use std::fmt::Write as _;
use std::time::Duration;

use self::data::DiagramData;
use self::suspects::Suspect;
use crate::check::Violation;
use crate::record::History;
use crate::record::timeline::TimelineEntry;
use crate::run::Verdict;
use crate::scenario::options::Options;
use crate::scenario::overrides::Overrides;

/// Maximum page size. The budgets of all parts add up to less than this.
pub const PAGE_BYTES_MAX: usize = 8 << 20;
/// Maximum length of a text in the page header, in characters.
const TEXT_MAX: usize = 4_000;
/// Minimum and maximum span of virtual time in the initial view.
const FOCUS_MIN: Duration = Duration::from_millis(250);
const FOCUS_MAX: Duration = Duration::from_secs(3);

/// The inputs of a report page.
#[derive(Clone, Copy, Debug)]
pub struct ReportInput<'a> {
    /// The options, with the overrides applied.
    pub options: &'a Options,
    pub overrides: &'a Overrides,
    /// The requested seed. The seed in the options differs if an override reseeded the run.
    pub seed: u64,
    /// The name of the injected mutant, if any.
    pub mutant: Option<&'a str>,
    /// The Git commit of the code under test.
    pub commit: &'a str,
    pub verdict: &'a Verdict,
    pub timeline: &'a [TimelineEntry],
    /// The client-visible history.
    pub history: &'a History,
}

impl ReportInput<'_> {
    /// The command that reproduces the run.
    #[must_use]
    pub fn command(&self) -> String {
        let mut command = format!("make sim KIND={} SEED={} N=1", self.options.kind.name(), self.seed);
        if !self.overrides.is_empty() {
            let _ = write!(command, " OVERRIDES={}", self.overrides);
        }
        if let Some(mutant) = self.mutant {
            let _ = write!(command, " MUTANT={mutant}");
        }
        command
    }
}

/// Renders the report as HTML.
#[must_use]
pub fn page(input: &ReportInput<'_>) -> String {
    let suspects = suspects::find(input.verdict.violation.as_ref(), input.history);
    let data = DiagramData::build(input, &suspects);
    let mut page = String::with_capacity(1 << 20);
    let title = match &input.verdict.violation {
        Some(violation) => format!("{} violation: seed {}", violation.invariant, input.seed),
        None => format!("seed {} has no violations", input.seed),
    };
    let _ = write!(
        page,
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\"/>\n<title>{}</title>\n<style>\n{}</style>\n</head>\n<body>\n",
        escape(&title),
        include_str!("page.css")
    );
    write_header(&mut page, input, &title, &data);
    write_suspects(&mut page, &suspects, &data);
    write_lanes(&mut page, &data);
    let _ = write!(
        page,
        "<script type=\"application/json\" id=\"data\">{}</script>\n<script>\n{}</script>\n</body>\n</html>\n",
        data.to_json(),
        include_str!("page.js")
    );
    assert!(page.len() <= PAGE_BYTES_MAX, "report exceeds the page size limit");
    page
}

fn write_header(page: &mut String, input: &ReportInput<'_>, title: &str, data: &DiagramData) {
    let ReportInput { options, mutant, commit, verdict, .. } = input;
    let _ = writeln!(page, "<h1>{}</h1>", escape(title));
    if let Some(Violation { message, .. }) = &verdict.violation {
        let _ =
            writeln!(page, "<p class=\"violation\">{}</p>", escape(&truncate(&data.shorten_ids(message), TEXT_MAX)));
    }
    let omitted = data.omitted_summary();
    let members = data.member_legend();
    let fields = [
        ("reproduce", format!("{} REPORT=1", input.command())),
        ("mutant", mutant.unwrap_or("none").to_owned()),
        ("commit", if commit.is_empty() { "unknown".to_owned() } else { (*commit).to_owned() }),
        ("trace", format!("{:016x}", verdict.hash)),
        ("members", if members.is_empty() { "m0".to_owned() } else { members }),
        ("operations", verdict.operations.to_string()),
        ("omitted from this page", if omitted.is_empty() { "nothing".to_owned() } else { omitted }),
    ];
    page.push_str("<dl>\n");
    for (name, value) in fields {
        let (class, tag) = if value.starts_with("make ") { (" class=\"wide\"", "code") } else { ("", "span") };
        let _ = writeln!(page, "<dt>{name}</dt><dd{class}><{tag}>{}</{tag}></dd>", escape(&value));
    }
    page.push_str("</dl>\n");
    let options = escape(&truncate(&format!("{options:#?}"), 4 * TEXT_MAX));
    let _ = writeln!(page, "<details><summary>run options</summary><pre>{options}</pre></details>");
}

/// Writes the table of conflicting operations.
fn write_suspects(page: &mut String, suspects: &[Suspect<'_>], data: &DiagramData) {
    if suspects.is_empty() {
        return;
    }
    page.push_str("<table class=\"suspects\">\n<tr><th></th><th>client</th><th>operation</th><th>from – to, seconds</th><th>request</th><th>outcome</th></tr>\n");
    for (number, suspect) in (1..).zip(suspects) {
        let operation = suspect.operation;
        let _ = writeln!(
            page,
            "<tr class=\"{}\" data-operation=\"{}\"><td>{number}</td><td>{}</td><td>{}<br/>{}</td><td>{}</td><td>{}</td><td>{}</td></tr>",
            if suspect.is_primary { "first" } else { "other" },
            operation.invoked,
            operation.client,
            operation.invoked,
            escape(&suspect.role),
            data.format_span(operation.invoked),
            escape(&truncate(&operation.request.summary(), TEXT_MAX / 4)),
            escape(&truncate(&operation.outcome.summary(), TEXT_MAX / 4)),
        );
    }
    page.push_str("</table>\n");
}

/// Writes the elements that the script draws into: one lane per member and per client.
fn write_lanes(page: &mut String, data: &DiagramData) {
    page.push_str("<div id=\"tools\"></div>\n<noscript>The diagram needs JavaScript.</noscript>\n<div id=\"lanes\">\n");
    for index in 0..data.members {
        let _ = writeln!(page, "<span class=\"lane\" data-member=\"{index}\">m{index}</span>");
    }
    for client in &data.clients {
        let _ = writeln!(page, "<span class=\"lane\" data-client=\"{client}\">{client}</span>");
    }
    page.push_str("</div>\n<div id=\"diagram\"></div>\n<p id=\"legend\"></p>\n");
}

/// Truncates a text to at most this many characters, and appends an ellipsis if it was longer.
fn truncate(text: &str, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
