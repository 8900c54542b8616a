//! The server log, in etcd's formats: one JSON object per line, or tab-separated console output.
//!
//! Invariant: a line is written completely or not at all, and a failing log output never stops the member.
//!
//! There are two entry points. The composition root calls [`Log::write`], because it needs severities and list fields
//! that `tracing` lacks. All other code logs through a `tracing` layer.

mod buffered;
mod journal;
mod output;
mod queue;
mod recent;
pub mod repeats;
mod rotate;

use std::fmt::{self, Write as _};
use std::io::Write;
use std::panic::Location;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

pub use buffered::BufferedLog;
pub use output::{OpenError, Output, open};
pub use queue::LineQueue;
use recent::RecentLines;
pub use rotate::Rotation;

/// The span around the events of a member that shares its process. Its `name` is added to each line.
pub const MEMBER_SPAN: &str = "member";

/// The log level, in ascending order of severity.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Severity {
    Debug,
    Info,
    /// Needs an operator's attention.
    Warn,
    Error,
    /// Only a threshold; nothing is logged at it.
    DPanic,
    /// The process is about to abort.
    Panic,
    /// The process is about to exit.
    Fatal,
}

/// The value of `--log-format`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Format {
    /// One JSON object per line.
    Json,
    /// Tab-separated columns.
    Console,
}

/// A log record without its timestamp and caller.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Line {
    pub severity: Severity,
    pub message: String,
    pub fields: Vec<(&'static str, Value)>,
}

/// A handle to the server log. Clones share the output.
#[derive(Clone)]
pub struct Log {
    threshold: Severity,
    format: Format,
    sink: Arc<Mutex<Sink>>,
    forwards_to_tracing: bool,
}

struct Sink {
    output: Box<dyn Write + Send>,
    /// Lines dropped since the last successful write.
    lost: u64,
    recent: RecentLines,
}

impl Severity {
    /// Parses `--log-level`. Returns `None` for an unknown level.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Some(match text.to_ascii_lowercase().as_str() {
            "debug" => Self::Debug,
            "info" | "" => Self::Info,
            "warn" | "warning" => Self::Warn,
            "error" => Self::Error,
            "dpanic" => Self::DPanic,
            "panic" => Self::Panic,
            "fatal" => Self::Fatal,
            _ => return None,
        })
    }

    /// The level as it appears in the log.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Debug => "debug",
            Self::Info => "info",
            Self::Warn => "warn",
            Self::Error => "error",
            Self::DPanic => "dpanic",
            Self::Panic => "panic",
            Self::Fatal => "fatal",
        }
    }

    fn from_level(level: Level) -> Self {
        match level {
            Level::ERROR => Self::Error,
            Level::WARN => Self::Warn,
            Level::INFO => Self::Info,
            _ => Self::Debug,
        }
    }
}

impl Line {
    /// Creates a line without fields.
    #[must_use]
    pub fn new(severity: Severity, message: impl Into<String>) -> Self {
        Self { severity, message: message.into(), fields: Vec::new() }
    }

    /// Adds a field.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.fields.push((name, value.into()));
        self
    }
}

impl Log {
    /// Creates a log that writes lines at or above `threshold` to `sink`.
    #[must_use]
    pub fn new(threshold: Severity, format: Format, sink: Box<dyn Write + Send>) -> Self {
        Self {
            threshold,
            format,
            sink: Arc::new(Mutex::new(Sink { output: sink, lost: 0, recent: RecentLines::default() })),
            forwards_to_tracing: false,
        }
    }

    /// Creates a log that turns its lines into `tracing` events, for a member in another program.
    #[must_use]
    pub fn to_tracing() -> Self {
        Self { forwards_to_tracing: true, ..Self::new(Severity::Info, Format::Json, Box::new(std::io::sink())) }
    }

    /// Writes one line with the caller's source location.
    #[track_caller]
    pub fn write(&self, line: &Line) {
        if self.forwards_to_tracing {
            match line.severity {
                Severity::Debug => tracing::debug!("{line}"),
                Severity::Info => tracing::info!("{line}"),
                Severity::Warn => tracing::warn!("{line}"),
                _ => tracing::error!("{line}"),
            }
        }
        let location = Location::caller();
        self.write_at(line, &short_location(location.file(), location.line()), SystemTime::now());
    }

    fn write_at(&self, line: &Line, caller: &str, now: SystemTime) {
        if line.severity < self.threshold {
            return;
        }
        let time = timestamp(now);
        let render = |line: &Line| match self.format {
            Format::Json => format_json(line, caller, &time) + "\n",
            Format::Console => format_console(line, caller, &time) + "\n",
        };
        let mut text = render(line);
        let mut sink = self.sink.lock().unwrap_or_else(PoisonError::into_inner);
        sink.recent.push(&text);
        if sink.lost > 0 {
            let lost = Line::new(Severity::Warn, "log lines were lost: failed to write to the log output");
            text.insert_str(0, &render(&lost.with("lines", sink.lost)));
        }
        sink.lost = if sink.output.write_all(text.as_bytes()).is_ok() { 0 } else { sink.lost + 1 };
    }

    /// The most recent lines, including those that could not be written.
    #[must_use]
    pub fn recent(&self) -> String {
        self.sink.lock().unwrap_or_else(PoisonError::into_inner).recent.text()
    }

    /// Flushes queued lines before the process exits.
    pub fn flush(&self) {
        // There is nowhere to report a logging failure.
        let _ = self.sink.lock().unwrap_or_else(PoisonError::into_inner).output.flush();
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.fields.iter().try_for_each(|(name, value)| write!(f, " {name}={value}"))
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log").field("threshold", &self.threshold).field("format", &self.format).finish_non_exhaustive()
    }
}

/// The name in a [`MEMBER_SPAN`].
struct MemberName(Value);

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Log {
    fn enabled(&self, metadata: &Metadata<'_>, _context: Context<'_, S>) -> bool {
        // h2 warns about the acknowledgements of the pings that measure a connection's backlog.
        self.threshold <= Severity::from_level(*metadata.level()) && metadata.target() != "h2::proto::ping_pong"
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(match self.threshold {
            Severity::Debug => LevelFilter::DEBUG,
            Severity::Info => LevelFilter::INFO,
            Severity::Warn => LevelFilter::WARN,
            Severity::Error => LevelFilter::ERROR,
            Severity::DPanic | Severity::Panic | Severity::Fatal => LevelFilter::OFF,
        })
    }

    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let Some(span) = context.span(id).filter(|span| span.name() == MEMBER_SPAN) else { return };
        let mut line = Line::new(Severity::Info, "");
        attributes.record(&mut FieldVisitor(&mut line));
        if let Some((_, name)) = line.fields.into_iter().find(|(field, _)| *field == "name") {
            span.extensions_mut().replace(MemberName(name));
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let metadata = event.metadata();
        let mut line = Line::new(Severity::from_level(*metadata.level()), "");
        event.record(&mut FieldVisitor(&mut line));
        let mut spans = context.event_scope(event).into_iter().flatten();
        let member = spans.find_map(|span| span.extensions().get::<MemberName>().map(|name| name.0.clone()));
        line.fields.extend(member.map(|name| ("local-member-name", name)));
        let caller = match metadata.file() {
            Some(file) => short_location(file, metadata.line().unwrap_or(0)),
            None => metadata.target().to_owned(),
        };
        self.write_at(&line, &caller, SystemTime::now());
    }
}

/// Collects the fields of an event into a line.
struct FieldVisitor<'a>(&'a mut Line);

impl FieldVisitor<'_> {
    fn add_field(&mut self, field: &Field, value: impl Into<Value>) {
        let value = value.into();
        match (field.name(), value) {
            ("message", Value::String(text)) => self.0.message = text,
            (name, value) => self.0.fields.push((name, value)),
        }
    }
}

impl Visit for FieldVisitor<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add_field(field, format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add_field(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add_field(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add_field(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add_field(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add_field(field, value);
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.add_field(field, value.to_string());
    }
}

fn format_json(line: &Line, caller: &str, time: &str) -> String {
    let mut text = format!(
        "{{\"level\":\"{}\",\"ts\":\"{time}\",\"caller\":{},\"msg\":{}",
        line.severity.name(),
        Value::from(caller),
        Value::from(line.message.as_str())
    );
    for (name, value) in &line.fields {
        write!(text, ",{}:{value}", Value::from(*name)).expect("writing to a String cannot fail");
    }
    text.push('}');
    text
}

fn format_console(line: &Line, caller: &str, time: &str) -> String {
    let mut text = format!("{time}\t{}\t{caller}\t{}", line.severity.name(), line.message.replace('\n', "\\n"));
    let fields: Vec<String> =
        line.fields.iter().map(|(name, value)| format!("{}: {value}", Value::from(*name))).collect();
    if !fields.is_empty() {
        write!(text, "\t{{{}}}", fields.join(", ")).expect("writing to a String cannot fail");
    }
    text
}

/// Formats a source location as directory, file and line, omitting `src`: `server/main.rs:64`.
fn short_location(file: &str, line: u32) -> String {
    let mut parts = file.rsplit(['/', '\\']).filter(|component| *component != "src" && !component.is_empty());
    let name = parts.next().unwrap_or(file);
    match parts.next() {
        Some(folder) => format!("{folder}/{name}:{line}"),
        None => format!("{name}:{line}"),
    }
}

/// RFC 3339 in UTC, with microseconds. A clock before 1970 counts as 1970.
#[must_use]
pub fn timestamp(now: SystemTime) -> String {
    let since = now.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    let seconds = since.as_secs();
    let days = seconds / 86_400;
    let second_of_day = seconds % 86_400;
    let (year, month, day) = civil_from_days(days);
    let hour = second_of_day / 3_600;
    let minute = second_of_day / 60 % 60;
    let second = second_of_day % 60;
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{:06}Z", since.subsec_micros())
}

/// Converts days since 1970 to year, month and day. Works in 400-year eras that start in March, so that the leap day
/// comes last.
fn civil_from_days(days: u64) -> (u64, u64, u64) {
    let shifted = days + 719_468;
    let era = shifted / 146_097;
    let day_of_era = shifted % 146_097;
    let year_of_era = (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * from_march + 2) / 5 + 1;
    let month = if from_march < 10 { from_march + 3 } else { from_march - 9 };
    let year = era * 400 + year_of_era + u64::from(month <= 2);
    (year, month, day)
}

#[cfg(test)]
mod tests {
    use std::io;

    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    /// An in-memory sink.
    #[derive(Clone, Default)]
    struct MemorySink(Arc<Mutex<Vec<u8>>>);

    impl Write for MemorySink {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl MemorySink {
        fn log(&self, threshold: Severity, format: Format) -> Log {
            Log::new(threshold, format, Box::new(self.clone()))
        }

        fn text(&self) -> String {
            String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
        }
    }

    fn at(micros: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_micros(micros)
    }

    #[test]
    fn lines_match_etcd_json_and_console_formats() {
        let line = Line::new(Severity::Fatal, "say \"no\"\n").with("path", "a\tb").with("args", vec!["x", "y"]);
        let line = line.with("count", 3);
        let sink = MemorySink::default();
        sink.log(Severity::Info, Format::Json).write_at(&line, "server/main.rs:7", at(1));
        sink.log(Severity::Info, Format::Console).write_at(&line, "server/main.rs:7", at(1));
        assert_eq!(
            sink.text(),
            concat!(
                r#"{"level":"fatal","ts":"1970-01-01T00:00:00.000001Z","caller":"server/main.rs:7","msg":"say \"no\"\n","path":"a\tb","args":["x","y"],"count":3}"#,
                "\n",
                "1970-01-01T00:00:00.000001Z\tfatal\tserver/main.rs:7\tsay \"no\"\\n\t",
                r#"{"path": "a\tb", "args": ["x","y"], "count": 3}"#,
                "\n"
            )
        );
    }

    #[test]
    fn tracing_events_at_or_above_threshold_are_logged() {
        let sink = MemorySink::default();
        let subscriber = tracing_subscriber::registry().with(sink.log(Severity::Info, Format::Json));
        tracing::subscriber::with_default(subscriber, || {
            tracing::debug!("not shown");
            tracing::info!(port = 2379_u64, ok = true, who = "me", from = %"display", "serving {}", "clients");
        });
        let text = sink.text();
        let line: Value = serde_json::from_str(&text).expect("exactly one line");
        assert_eq!(line["level"], "info");
        assert_eq!(line["msg"], "serving clients");
        assert_eq!((&line["port"], &line["ok"]), (&Value::from(2379), &Value::from(true)));
        assert_eq!((&line["who"], &line["from"]), (&Value::from("me"), &Value::from("display")));
        assert!(line["caller"].as_str().unwrap().starts_with("common/log.rs:"), "{line}");
    }

    #[test]
    fn lines_below_threshold_are_dropped() {
        let sink = MemorySink::default();
        let log = sink.log(Severity::Panic, Format::Json);
        log.write(&Line::new(Severity::Error, "hidden"));
        log.write(&Line::new(Severity::Fatal, "shown"));
        assert!(sink.text().contains("shown") && !sink.text().contains("hidden"));
        assert!(sink.text().contains("\"caller\":\"common/log.rs:"));
        assert_eq!(Severity::parse("WARN"), Some(Severity::Warn));
        assert_eq!(Severity::parse("x"), None);
    }

    #[test]
    fn timestamps_are_rfc3339_dates() {
        let rows = [
            (0, "1970-01-01T00:00:00.000000Z"),
            (951_782_400, "2000-02-29T00:00:00.000000Z"),
            (1_709_251_199, "2024-02-29T23:59:59.000000Z"),
            (1_709_251_200, "2024-03-01T00:00:00.000000Z"),
            (4_102_444_799, "2099-12-31T23:59:59.000000Z"),
        ];
        for (seconds, expected) in rows {
            assert_eq!(timestamp(at(seconds * 1_000_000)), expected);
        }
    }
}
