//! Tests failure reports: recording a timeline does not change a run, the HTML page is well formed and bounded in size,
//! and shrunk runs are reproducible.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use detcd_sim::check::{Invariant, Violation};
use detcd_sim::cli::failures::Artifacts;
use detcd_sim::cli::shrink::{ATTEMPTS_MAX, FailedRun, SECONDS_MAX, shrink_with};
use detcd_sim::record::timeline::{ProcessStage, Timeline, TimelineEntry, TraceEvent};
use detcd_sim::record::{History, Recorder, Trace, TraceOutput};
use detcd_sim::report::run_spec::RunSpec;
use detcd_sim::report::{PAGE_BYTES_MAX, ReportInput, page};
use detcd_sim::run::{Verdict, run, run_into};
use detcd_sim::scenario::options::{Kind, Options};
use detcd_sim::scenario::overrides::{NUMERIC_OVERRIDES, Overrides, SWITCHES};

const SHORT_RUN: &str = "trouble=6,calm=2";

struct RecordedRun {
    options: Options,
    overrides: Overrides,
    verdict: Verdict,
    entries: Vec<TimelineEntry>,
    history: History,
}

fn record_run(kind: Kind, seed: u64) -> RecordedRun {
    let overrides = Overrides::parse(SHORT_RUN).unwrap();
    let options = overrides.options_for(kind, seed);
    let (timeline, recorder) = (Timeline::default(), Recorder::default());
    let verdict = run_into(&options, None, &Trace::with_timeline(timeline.clone()), &recorder);
    let history = recorder.history().clone();
    RecordedRun { options, overrides, verdict, entries: timeline.entries(), history }
}

impl RecordedRun {
    fn page(&self) -> String {
        page(&ReportInput {
            options: &self.options,
            overrides: &self.overrides,
            seed: self.options.seed,
            mutant: None,
            commit: "c0ffee",
            verdict: &self.verdict,
            timeline: &self.entries,
            history: &self.history,
        })
    }

    /// Injects a violation that points at the middle operation, as an oracle would. Returns that operation's invocation
    /// event.
    fn inject_violation(&mut self, message: &str) -> u64 {
        let invoked = self.history.operations[self.history.operations.len() / 2].invoked;
        self.verdict.violation =
            Some(Violation::new(Invariant::Linear, message.to_owned()).with_operation(invoked).with_revision(2));
        invoked
    }
}

#[test]
fn recording_a_timeline_does_not_change_the_run() {
    for kind in Kind::ALL {
        let recorded = record_run(kind, 7);
        assert!(recorded.entries.len() > 100, "{kind:?}: {} timeline entries", recorded.entries.len());
        assert_eq!(recorded.verdict.hash, run(&recorded.options, None, TraceOutput::Discard).hash, "{kind:?}");
    }
}

/// Asserts that all tags are balanced, and returns the embedded JSON data.
fn check_page(page: &str) -> &str {
    const VOID_TAGS: [&str; 2] = ["meta", "br"];
    let mut open_tags: Vec<&str> = Vec::new();
    let mut rest = page.strip_prefix("<!DOCTYPE html>\n").expect("the page starts with a doctype");
    let mut data = "";
    while let Some(offset) = rest.find('<') {
        rest = &rest[offset + 1..];
        let end = rest.find('>').expect("the tag is terminated");
        let (tag, after) = (&rest[..end], &rest[end + 1..]);
        let name = tag.trim_start_matches('/').split([' ', '/']).next().unwrap();
        rest = after;
        if let Some(closed) = tag.strip_prefix('/') {
            assert_eq!(open_tags.pop(), Some(closed), "mismatched closing tag");
        } else if !VOID_TAGS.contains(&name) {
            open_tags.push(name);
        }
        if matches!(name, "script" | "style") && !tag.starts_with('/') {
            let close = format!("</{name}>");
            let length = rest.find(&close).expect("the element is closed");
            if tag.contains("application/json") {
                data = &rest[..length];
            }
            rest = &rest[length..];
        }
    }
    assert_eq!(open_tags, Vec::<&str>::new(), "unclosed tags");
    data
}

/// Skips one JSON value and returns the remaining text.
fn skip_json(text: &str) -> &str {
    let skip_list = |mut rest: &'_ str, close: char| -> usize {
        let initial_len = rest.len();
        if let Some(after) = rest.strip_prefix(close) {
            return initial_len - after.len();
        }
        loop {
            rest = skip_json(rest);
            if close == '}' {
                rest = skip_json(rest.strip_prefix(':').expect("a colon"));
            }
            match rest.strip_prefix(',') {
                Some(after) => rest = after,
                None => return initial_len - rest.strip_prefix(close).expect("the end of a list").len(),
            }
        }
    };
    match text.chars().next().expect("a value") {
        '[' => &text[1 + skip_list(&text[1..], ']')..],
        '{' => &text[1 + skip_list(&text[1..], '}')..],
        '"' => {
            let mut chars = text[1..].char_indices();
            loop {
                match chars.next().expect("the string is terminated") {
                    (_, '\\') => drop(chars.next()),
                    (offset, '"') => return &text[offset + 2..],
                    (_, ch) => assert!(' ' <= ch && ch != '<', "{ch:?} is unescaped in a string"),
                }
            }
        }
        _ => {
            let end = text.find([',', ']', '}', ':']).unwrap_or(text.len());
            let token = &text[..end];
            assert!(["true", "false", "null"].contains(&token) || token.parse::<i64>().is_ok(), "{token:?}");
            &text[end..]
        }
    }
}

#[test]
fn page_is_well_formed_and_describes_the_violation() {
    for kind in Kind::ALL {
        let mut recorded = record_run(kind, 3);
        let invoked = recorded.inject_violation("it </script> <b>broke & that's it");
        let page = recorded.page();
        if let Some(directory) = std::env::var_os("BROKEN_PAGES") {
            // report-check.sh loads these pages in a browser.
            let path = Path::new(&directory).join(format!("{}.html", kind.name()));
            std::fs::create_dir_all(&directory)
                .and_then(|()| std::fs::write(path, &page))
                .expect("failed to write page");
        }
        let data = check_page(&page);
        assert_eq!(skip_json(data), "", "{kind:?}");
        assert!(page.len() <= PAGE_BYTES_MAX);
        assert!(page.contains("it &lt;/script&gt; &lt;b&gt;broke &amp; that's it"), "the violation is HTML-escaped");
        assert!(page.contains("Linear violation") && page.contains("c0ffee"));
        let command = format!("make sim KIND={} SEED=3 N=1 OVERRIDES={SHORT_RUN}", kind.name());
        assert!(page.contains(&command), "the page shows the command that reproduces the run");
        for index in 0..recorded.options.cluster.slot_count() {
            assert!(page.contains(&format!("data-member=\"{index}\"")), "{kind:?} member {index}");
        }
        for client in 0..recorded.options.load.clients {
            assert!(page.contains(&format!("data-client=\"{client}\"")), "{kind:?} client {client}");
        }
        assert!(page.contains(&format!("data-operation=\"{invoked}\"")), "{kind:?}: the offending operation");
        assert!(data.contains("\"serving\"") && data.contains("\"operations\":[["));
        let is_single_member = matches!(kind, Kind::Engine | Kind::Server);
        assert_eq!(!is_single_member, data.contains("\"messages\":[[") && data.contains("\"roles\":[["));
        assert_eq!(external_references(&page), Vec::<String>::new(), "{kind:?}");
    }
}

/// Returns excerpts of everything in the page that could load an external resource: URLs other than XML namespace
/// names, and constructs that take a URL. The embedded JSON data is inert, so it may contain URLs.
fn external_references(page: &str) -> Vec<String> {
    const URL_SINKS: [&str; 19] = [
        "src=",
        ".src",
        "'src",
        "\"src",
        "srcset",
        "href=",
        ".href",
        "'href",
        "\"href",
        "<link",
        "<base",
        "url(",
        "@import",
        "import(",
        "fetch(",
        "XMLHttpRequest",
        "WebSocket",
        "EventSource",
        "sendBeacon",
    ];
    const NAMESPACES: [&str; 3] =
        ["http://www.w3.org/2000/svg", "http://www.w3.org/1999/xhtml", "http://www.w3.org/1999/xlink"];
    let markup = page.replace(check_page(page), "");
    let is_fragment_link =
        |(offset, sink): &(usize, &str)| markup[offset + sink.len()..].trim_start_matches(['"', '\'']).starts_with('#');
    let sinks = URL_SINKS.iter().flat_map(|sink| markup.match_indices(sink)).filter(|hit| !is_fragment_link(hit));
    let urls = markup.match_indices("://").filter(|(offset, _)| {
        let start = markup[..*offset].rfind(|ch: char| !ch.is_ascii_alphanumeric()).map_or(0, |before| before + 1);
        let end = markup[*offset..].find(['"', '\'', '<', ' ', ')']).map_or(markup.len(), |length| offset + length);
        !NAMESPACES.contains(&&markup[start..end])
    });
    let excerpt = |(offset, _): (usize, &str)| markup[offset..].chars().take(40).collect::<String>();
    sinks.chain(urls).map(excerpt).collect()
}

#[test]
fn external_references_in_a_page_are_detected() {
    let page = |head: &str, script: &str| {
        let data = "<script type=\"application/json\" id=\"data\">[\"http://m0:2380\"]</script>";
        format!("<!DOCTYPE html>\n<html><head>{head}</head><body>{data}<script>{script}</script></body></html>")
    };
    let self_contained = page("<a href=\"#top\">up</a>", "draw(\"http://www.w3.org/2000/svg\", \"url(#hatch)\")");
    assert_eq!(external_references(&self_contained), Vec::<String>::new());
    for head in [
        "<base href=\"/\"></base>",
        "<style>@import '//a'</style>",
        "<style>p { background: url(//a) }</style>",
        "<a href=\"//a\">a</a>",
        "<p>https://a</p>",
        "<p>http://www.w3.org/2000/svg/a.js</p>",
        "<img src=\"//a\"></img>",
    ] {
        assert_ne!(external_references(&page(head, "")), Vec::<String>::new(), "{head}");
    }
    for script in
        ["fetch('//a')", "image.src = '//a'", "new XMLHttpRequest()", "import('/a')", "tag.setAttribute('href', a)"]
    {
        assert_ne!(external_references(&page("", script)), Vec::<String>::new(), "{script}");
    }
}

#[test]
fn passing_run_has_a_page_without_a_violation() {
    let page = record_run(Kind::Engine, 4).page();
    check_page(&page);
    assert!(page.contains("seed 4 has no violations"));
    assert!(!page.contains("<p class=\"violation\">") && !page.contains("<table"));
}

#[test]
fn page_size_is_bounded_and_keeps_events_near_the_violation() {
    let mut recorded = record_run(Kind::Cluster, 3);
    recorded.verdict.violation =
        Some(Violation::new(Invariant::Consensus, "x".repeat(100_000)).with_time(Duration::from_millis(40_000)));
    let long = "<\u{1}\"".repeat(1_000);
    recorded.entries = (0..80_000u64)
        .flat_map(|number| {
            let entry = |event| TimelineEntry { nanos: number * 1_000_000, member_index: Some(0), event };
            let (from, to, client) = (0, 1, number % 5);
            [
                entry(TraceEvent::Sent { number, from, to, text: format!("append {number}# {long}") }),
                entry(TraceEvent::Ended { number, delivery: "arrived" }),
                entry(TraceEvent::Stage(ProcessStage::Starting)),
                entry(TraceEvent::Invoked { client, invoked: number, text: long.clone() }),
                entry(TraceEvent::Note(long.clone())),
            ]
        })
        .collect();
    let page = recorded.page();
    assert!(page.len() <= PAGE_BYTES_MAX, "{} bytes", page.len());
    assert_eq!(skip_json(check_page(&page)), "");
    assert!(page.contains("append 40000#"), "events near the violation are kept");
    assert!(!page.contains("append 1#") && !page.contains("append 79999#"), "distant events are dropped");
    assert!(page.contains(" messages, ") && page.contains("omitted from this page"));
}

#[test]
fn each_run_kind_has_its_own_page_path() {
    let subject = |kind| RunSpec { kind, overrides: Overrides::none(), mutant: None, commit: String::new() };
    let pages: BTreeSet<_> = Kind::ALL.into_iter().map(|kind| subject(kind).report_path(9)).collect();
    assert_eq!(pages.len(), Kind::ALL.len());
    assert!(pages.contains(Path::new("target/sim/cluster-9.html")), "as docs/internals/simulation.md says: {pages:?}");
}

#[test]
fn history_file_has_one_line_per_operation() {
    let directory = std::env::temp_dir().join(format!("detcd-history-{}", std::process::id()));
    let overrides = Overrides::parse(SHORT_RUN).unwrap();
    let subject = RunSpec { kind: Kind::Engine, overrides, mutant: None, commit: "c0ffee".to_owned() };
    let failures_only = Artifacts { history: Some(directory.clone()), only_on_failure: true, ..Artifacts::default() };
    let (verdict, artifacts) = subject.run(5, TraceOutput::Discard, &failures_only).unwrap();
    assert_eq!((verdict.violation, artifacts.len()), (None, 0), "a passing run writes no files");
    let all_runs = Artifacts { only_on_failure: false, ..failures_only };
    let (verdict, artifacts) = subject.run(5, TraceOutput::Discard, &all_runs).unwrap();
    assert_eq!(artifacts.len(), 1);
    let text = std::fs::read_to_string(directory.join("engine-5.jsonl")).unwrap();
    std::fs::remove_dir_all(&directory).unwrap();
    let mut lines = text.lines();
    let header = lines.next().unwrap();
    let lease_operations = text.matches("\"ask\":{\"grant\"").count() + text.matches("\"ask\":{\"revoke\"").count();
    assert!(header.contains(&format!("\"operations\":{}}}", verdict.operations + lease_operations)), "{header}");
    assert!(
        header.contains("\"commit\":\"c0ffee\"") && header.contains(&format!("\"less\":\"{SHORT_RUN}\"")),
        "{header}"
    );
    assert_eq!(lines.clone().count(), verdict.operations + lease_operations);
    assert!(verdict.operations > 500);
    for line in lines {
        assert_eq!(skip_json(line), "");
        assert!(line.contains("\"ask\":{\"") && line.contains("\"outcome\":{\""), "{line}");
    }
}

#[test]
fn overrides_round_trip_and_only_reduce_a_run() {
    let line = "crashes,clients=2,trouble=12,dice=5";
    assert_eq!(Overrides::parse(line).unwrap().to_string(), line);
    assert_eq!(Overrides::parse("trouble=12,crashes,trouble=3").unwrap().to_string(), "crashes,trouble=3");
    assert_eq!(Overrides::parse("").unwrap(), Overrides::none());
    for invalid in ["crash", "clients", "clients=", "clients=two", "crashes=1", "dice=-1"] {
        assert!(Overrides::parse(invalid).is_err(), "{invalid}");
    }
    let has_effect = |overrides: &Overrides| {
        Kind::ALL
            .into_iter()
            .any(|kind| (0..300).any(|seed| overrides.options_for(kind, seed) != Options::draw(kind, seed)))
    };
    for switch in SWITCHES {
        assert!(has_effect(&Overrides::none().with(switch, None)), "{switch} has no effect");
    }
    for name in NUMERIC_OVERRIDES {
        assert!(has_effect(&Overrides::none().with(name, Some(1))), "{name} has no effect");
        let large = Overrides::none().with(name, Some(1_000_000));
        assert_eq!(has_effect(&large), name == "dice", "{name} enlarges the run");
    }
}

#[test]
fn shrinking_preserves_the_conditions_of_the_violation() {
    // A fake failure that needs crashes, at least two clients and more than eleven seconds of faults.
    let fails =
        |options: &Options| options.faults.crash_millis > 0 && options.load.clients >= 2 && options.fault_seconds > 11;
    let overrides = Overrides::none();
    let seed = (1..)
        .find(|seed| {
            fails(&overrides.options_for(Kind::Cluster, *seed))
                && overrides.options_for(Kind::Cluster, *seed).cluster.members == 5
        })
        .unwrap();
    let violation = |invariant| Violation::new(invariant, "seen".to_owned());
    let failure =
        FailedRun { kind: Kind::Cluster, seed, overrides, mutant: None, violation: violation(Invariant::Linear) };
    let mut runs = 0;
    let shrunk = shrink_with(&failure, &mut |options| {
        runs += 1;
        // Runs without those conditions violate a different invariant.
        let invariant = if fails(options) { Invariant::Linear } else { Invariant::Watch };
        Verdict { seed, violation: Some(violation(invariant)), seconds: 1, ..Verdict::default() }
    });
    assert_eq!(runs, shrunk.attempts);
    let options = shrunk.failed_run.overrides.options_for(Kind::Cluster, seed);
    assert!(fails(&options), "{}", shrunk.failed_run.overrides);
    assert_eq!(
        (options.load.clients, options.cluster.members, options.load.keys),
        (2, 3, 3),
        "{}",
        shrunk.failed_run.overrides
    );
    assert!(options.fault_seconds <= 14, "{}", shrunk.failed_run.overrides);
    assert_eq!((options.watch.clients, options.load.lease_clients, options.faults.pause_millis), (0, 0, 0));
    // The printed overrides reproduce the shrunk run.
    assert_eq!(
        Overrides::parse(&shrunk.failed_run.overrides.to_string()).unwrap().options_for(Kind::Cluster, seed),
        options
    );
}

#[test]
fn shrinking_stops_at_its_budget() {
    let violation = Violation::new(Invariant::Linear, "seen".to_owned());
    let failure = FailedRun {
        kind: Kind::Cluster,
        seed: 1,
        overrides: Overrides::none(),
        mutant: None,
        violation: violation.clone(),
    };
    let mut seconds = 0;
    let shrunk = shrink_with(&failure, &mut |options| {
        seconds += 400;
        let _ = options;
        Verdict { seed: 1, violation: Some(violation.clone()), seconds: 400, ..Verdict::default() }
    });
    assert!(shrunk.attempts <= ATTEMPTS_MAX && seconds < SECONDS_MAX + 400, "{seconds} virtual seconds");
}

#[test]
fn write_error_names_the_path() {
    let subject = RunSpec {
        kind: Kind::Engine,
        overrides: Overrides::parse(SHORT_RUN).unwrap(),
        mutant: None,
        commit: String::new(),
    };
    let outputs = Artifacts { history: Some("/proc/nope".into()), ..Artifacts::default() };
    let error = subject.run(5, TraceOutput::Discard, &outputs).unwrap_err();
    assert!(error.to_string().starts_with("cannot write /proc/nope: "), "{error}");
}

#[test]
fn repro_command_for_determinism_violation_runs_twice() {
    let subject = RunSpec {
        kind: Kind::Cluster,
        overrides: Overrides::parse(SHORT_RUN).unwrap(),
        mutant: None,
        commit: String::new(),
    };
    let violation = |invariant| Violation::new(invariant, "seen".to_owned());
    let command = format!("make sim KIND=cluster SEED=9 N=1 OVERRIDES={SHORT_RUN}");
    assert_eq!(subject.repro_command(9, &violation(Invariant::Determinism)), format!("{command} TWICE=1"));
    assert_eq!(subject.repro_command(9, &violation(Invariant::Linear)), command);
}

#[test]
fn unreproducible_failure_produces_no_page() {
    let subject = RunSpec {
        kind: Kind::Engine,
        overrides: Overrides::parse(SHORT_RUN).unwrap(),
        mutant: None,
        commit: String::new(),
    };
    for (invariant, expected) in [(Invariant::Determinism, "TWICE=1 TRACE=1"), (Invariant::Linear, "passes when rerun")]
    {
        let lines = subject.explain(5, &Violation::new(invariant, "seen".to_owned()), &Artifacts::default()).unwrap();
        assert!(lines.len() == 1 && lines[0].contains(expected), "{lines:?}");
        assert!(!subject.report_path(5).exists(), "{invariant}");
    }
}

#[test]
fn run_with_overrides_is_not_shrunk_or_rendered_twice() {
    let subject = RunSpec {
        kind: Kind::Engine,
        overrides: Overrides::parse(SHORT_RUN).unwrap(),
        mutant: None,
        commit: String::new(),
    };
    let with_report = Artifacts { report: true, ..Artifacts::default() };
    let violation = Violation::new(Invariant::Linear, "seen".to_owned());
    assert_eq!(subject.explain(5, &violation, &with_report).unwrap(), Vec::<String>::new());
}
