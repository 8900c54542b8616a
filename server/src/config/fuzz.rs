//! The configuration fuzz target, also run by regular tests: any text as a command line, environment and config file.
//!
//! It checks these invariants for every input:
//! - Reading terminates without a panic, in a request or in a typed error with a message and exit code 1 or 2.
//! - Reading is deterministic.
//! - With a config file, flags and environment variables are ignored.
//! - The same settings give the same result as flags, as environment variables and as a file.
//!
//! Input format: up to a line `---`, a line that contains `=` and does not start with `-` is an environment variable,
//! and any other line is an argument. The rest is the content of the config file, whatever its path.

use std::fmt::Write as _;
use std::io;
use std::path::Path;

use serde_json::{Map, Value as Json};

use super::validate::Invalid;
use super::{Config, Outcome, Refused, Request, read};
use crate::flags::command_line::{self, Invocation};
use crate::flags::redact::redacted_args;
use crate::flags::settings::{Settings, Source};
use crate::flags::table::{Flag, Kind};
use crate::flags::value::Value;

/// Separates the arguments from the config file.
const FILE_FOLLOWS: &str = "---";

/// The three configuration sources.
#[derive(Debug, Default)]
struct FuzzInput {
    words: Vec<String>,
    variables: Vec<(String, String)>,
    file: Vec<u8>,
}

/// Reads a fuzz input as a configuration and checks the invariants.
///
/// # Panics
/// An invariant from the module documentation is violated, which is a bug.
#[must_use]
pub fn ask(input: &[u8]) -> Outcome {
    let said = parse(input);
    let outcome = said.read();
    assert_eq!(said.read(), outcome, "read again");
    let _ = redacted_args(&said.words);
    match &outcome.result {
        Ok(Request::Start(config)) => check(config),
        Ok(Request::Help | Request::Version) => {}
        Err(refused) => check_refusal(refused),
    }
    check_file_alone(&said, &outcome);
    check_roads(&said.words);
    outcome
}

fn parse(input: &[u8]) -> FuzzInput {
    let mut said = FuzzInput::default();
    let mut rest = input;
    while !rest.is_empty() {
        let end = rest.iter().position(|byte| *byte == b'\n').unwrap_or(rest.len());
        let line = String::from_utf8_lossy(&rest[..end]).into_owned();
        rest = rest.get(end + 1..).unwrap_or_default();
        match line.split_once('=') {
            _ if line == FILE_FOLLOWS => {
                said.file = rest.to_vec();
                break;
            }
            Some((name, value)) if !line.starts_with('-') => said.variables.push((name.to_owned(), value.to_owned())),
            _ => said.words.push(line),
        }
    }
    said
}

impl FuzzInput {
    fn read(&self) -> Outcome {
        read(&self.words, &self.variables, |path| {
            // No OS accepts a path that contains NUL.
            if path.as_os_str().as_encoded_bytes().contains(&0) {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            Ok(self.file.clone())
        })
    }
}

/// Checks the invariants of a valid configuration.
fn check(config: &Config) {
    let urls = &config.urls;
    let listen = [&urls.listen_peer, &urls.listen_client, &urls.listen_client_http, &urls.listen_metrics];
    for list in listen.into_iter().chain([&urls.advertise_peer, &urls.advertise_client]) {
        assert!(list.is_sorted_by(|one, next| one < next), "{list:?}");
    }
    assert!(config.raft.heartbeat * 5 <= config.raft.election && config.raft.election_ticks >= 5);
    assert!(config.watch.progress_interval.as_millis() >= 100);
    assert!(config.limits.quota_bytes != 0 && config.store.batch_ops_max > 0 && config.store.sweeps.rows > 0);
    assert!(!config.store.batch_interval.is_zero() && !config.store.sweeps.pause.is_zero());
}

fn check_refusal(refused: &Refused) {
    let report = refused.report();
    assert!(matches!(report.exit_code, 1 | 2));
    assert!(!report.stderr.is_empty() || !report.lines.is_empty(), "it says why: {refused:?}");
    assert!(report.stderr.is_empty() || report.stderr.ends_with('\n'));
}

/// With a config file, the command line and the environment have no effect.
fn check_file_alone(said: &FuzzInput, outcome: &Outcome) {
    let mut typed = Settings::default();
    let Ok(Invocation::Start { left_over: None }) = command_line::read(&said.words, &mut typed) else { return };
    let is_named = |(name, path): &&(String, String)| name == "ETCD_CONFIG_FILE" && !path.is_empty();
    let by_variable = said.variables.iter().find(|(name, _)| name == "ETCD_CONFIG_FILE").filter(is_named).is_some();
    let path = typed.text("config-file");
    if typed.switch("version") || path.is_empty() && !by_variable || path.contains('\0') {
        return;
    }
    let alone = read(&["--config-file=f".to_owned()], &[], |_: &Path| Ok(said.file.clone()));
    if !matches!(&outcome.result, Err(Refused::File(crate::flags::file::FileFault::Open { .. }))) {
        assert_eq!(alone.result, outcome.result, "a file, and something beside it");
    }
}

/// Checks that the flag values give the same result through each source.
fn check_roads(words: &[String]) {
    let mut typed = Settings::default();
    let Ok(Invocation::Start { left_over: None }) = command_line::read(words, &mut typed) else { return };
    if typed.switch("version") || !typed.text("config-file").is_empty() {
        return;
    }
    let set =
        || typed.iter().filter(|(flag, _)| typed.source(flag.name) != Source::Default && flag.kind != Kind::Ignored);
    let set = || set().filter(|(flag, _)| !matches!(flag.name, "version" | "config-file"));
    let nothing = |_: &Path| Err(io::ErrorKind::NotFound.into());
    let first = read(words, &[], nothing).result;
    // An empty value means unset, so it cannot be passed again. A list element or the cluster token can still be empty.
    if set().any(|(_, value)| {
        text(value).is_empty() || matches!(value, Value::Texts(texts) if texts.iter().any(String::is_empty))
    }) {
        return;
    }
    let again: Vec<String> = set().map(|(flag, value)| format!("--{}={}", flag.name, text(value))).collect();
    assert_eq!(read(&again, &[], nothing).result, first, "said again: {again:?}");
    let variables: Vec<(String, String)> = set().map(|(flag, value)| (flag.variable(), text(value))).collect();
    assert_eq!(read(&[], &variables, nothing).result, first, "by variables: {variables:?}");
    if set().all(|(flag, _)| flag.yaml.is_some()) && !is_of_one_road(&first) {
        let file = file(set());
        let by_file = read(&["--config-file=f".to_owned()], &[], |_: &Path| Ok(file.clone().into_bytes())).result;
        assert_eq!(by_file, first, "by a file: {file}");
    }
}

/// Whether the error comes from an etcd rule that depends on which flags were set explicitly.
const fn is_of_one_road(result: &Result<Request, Refused>) -> bool {
    matches!(result, Err(Refused::Invalid(Invalid::AdvertiseClientUnset | Invalid::BootstrapConflict)))
}

/// Formats a value as a flag argument.
fn text(value: &Value) -> String {
    match value {
        Value::Text(text) => text.clone(),
        Value::Bool(on) => on.to_string(),
        Value::Unsigned(number) => number.to_string(),
        Value::Signed(number) => number.to_string(),
        Value::Duration(nanos) => format!("{nanos}ns"),
        Value::Urls(urls) => urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(","),
        Value::Texts(texts) => texts.join(","),
        Value::Gates(gates) => gates.iter().fold(String::new(), |mut text, (name, on)| {
            let comma = if text.is_empty() { "" } else { "," };
            let _ = write!(text, "{comma}{name}={on}");
            text
        }),
    }
}

/// A config file with these values, written as JSON, which is valid YAML.
fn file<'a>(set: impl Iterator<Item = (&'static Flag, &'a Value)>) -> String {
    let mut root = Map::new();
    for (flag, value) in set {
        let json = match value {
            Value::Bool(on) => Json::from(*on),
            Value::Unsigned(number) => Json::from(*number),
            Value::Signed(number) | Value::Duration(number) => Json::from(*number),
            Value::Texts(texts)
                if matches!(flag.kind, Kind::Texts | Kind::UniqueTexts) && flag.name != "host-whitelist" =>
            {
                Json::from(texts.clone())
            }
            other => Json::from(text(other)),
        };
        let key = flag.yaml.unwrap_or(flag.name);
        let mut parts: Vec<&str> = key.split('.').collect();
        let name = parts.pop().unwrap_or(key);
        let section = parts.into_iter().fold(&mut root, |section, part| {
            let inner = section.entry(part).or_insert_with(|| Json::Object(Map::new()));
            inner.as_object_mut().expect("a section is no value")
        });
        section.insert(name.to_owned(), json);
    }
    // A config file may contain control characters only as escapes.
    let escaped = |letter: char| match letter.is_control() {
        true => format!("\\u{:04x}", u32::from(letter)),
        false => letter.to_string(),
    };
    Json::Object(root).to_string().chars().map(escaped).collect()
}
