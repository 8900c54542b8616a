//! Reads a systemd unit with its drop-ins and environment files, by the rules of systemd.exec and systemd.service.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use detcd_common::size;

use super::shell::assignment;
use super::{Launch, decode, read_limited, unknown, unreadable};
use crate::offline::preflight::report::{Finding, Level};

pub(super) fn read(launch: &mut Launch, text: &str, path: &Path) -> Result<(), Finding> {
    launch.kind = "systemd unit";
    let name = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".service"));
    let mut text = text.to_owned();
    // The output of `systemctl cat` already includes them.
    for file in name.map(|name| drop_ins(launch, path, name)).unwrap_or_default().values() {
        text = text + "\n" + &decode(&read_limited(file).map_err(|error| unreadable(file, &error))?);
    }
    let service = service_section(&text, name.unwrap_or("etcd"));
    let values = |key| service.get(key).into_iter().flatten();
    launch.working_directory =
        values("WorkingDirectory").last().map_or("/", |path| path.trim_start_matches('-')).into();
    // systemd's units are binary.
    let limit = values("MemoryLimit").chain(values("MemoryMax")).last();
    launch.memory_limit = limit.and_then(|limit| size::parse(&format!("{limit}i")).or_else(|| limit.parse().ok()));
    for value in values("Environment") {
        launch.variables.extend(split(value)?.iter().filter_map(|word| assignment(word)));
    }
    for file in values("EnvironmentFile") {
        let path = Path::new(file.trim_start_matches('-'));
        if file.starts_with('-') && launch.locate(path).try_exists().is_ok_and(|exists| !exists) {
            let message = format!("the optional file {} does not exist", launch.locate(path).display());
            launch.gaps.push(
                Level::Warning
                    .finding(message)
                    .hint("if the member's machine has it, run this there, or copy it below --root"),
            );
        } else {
            read_environment(launch, &decode(&launch.read(path)?))?;
        }
    }
    let command = values("ExecStart").last().ok_or_else(|| {
        Level::Error.finding("the unit has no ExecStart").hint("pass the unit instead of its drop-in")
    })?;
    let mut words = Vec::new();
    for word in split(command.trim_start_matches(['-', '+', '!']))? {
        let value = |name: &str| launch.variables.get(name).map_or("", String::as_str);
        match word.strip_prefix('$').filter(|name| !name.contains(['{', '$'])) {
            Some(name) => words.extend(split(value(name))?),
            None => words.push(super::substitute(&word, ("${", '}'), |name| Some(value(name)))),
        }
    }
    let is_script = |program: &&String| launch.read(program.as_ref()).is_ok_and(|bytes| bytes.starts_with(b"#!"));
    if let Some(script) = words.first().filter(is_script) {
        let message = format!("{script} is a script, and any settings that it adds are not checked");
        launch.gaps.push(Level::Error.finding(message).hint("check the running process: --config /proc/PID/cmdline"));
    }
    launch.set_command(words)
}

/// By name, which is their order. A later directory overrides an earlier one.
fn drop_ins(launch: &Launch, unit: &Path, name: &str) -> BTreeMap<std::ffi::OsString, PathBuf> {
    let system = |parent| launch.locate(Path::new(&format!("/{parent}/systemd/system/{name}.service.d")));
    let directories = [system("usr/lib"), unit.with_extension("service.d"), system("run"), system("etc")];
    let files = directories.into_iter().flat_map(|directory| directory.read_dir()).flatten().flatten();
    files
        .map(|file| (file.file_name(), file.path()))
        .filter(|(_, path)| path.extension() == Some("conf".as_ref()))
        .collect()
}

/// Without comments, and with continuation lines joined.
fn logical_lines(text: &str, separator: &str) -> String {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';']));
    lines.flat_map(|line| line.strip_suffix('\\').map_or([line, "\n"], |line| [line, separator])).collect()
}

/// The values of each key. An empty one resets the list.
fn service_section(text: &str, name: &str) -> BTreeMap<String, Vec<String>> {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_else(|_| "localhost".to_owned());
    let (prefix, instance) = name.split_once('@').unwrap_or((name, ""));
    let specifiers =
        [("%H", host.trim()), ("%p", prefix), ("%N", name), ("%i", instance), ("%E", "/etc"), ("%S", "/var/lib")];
    let resolve =
        |part: &str| specifiers.iter().fold(part.to_owned(), |part, (specifier, value)| part.replace(specifier, value));
    let (mut values, mut is_inside) = (BTreeMap::<_, Vec<_>>::new(), false);
    for line in logical_lines(text, " ").lines() {
        if line.starts_with('[') {
            is_inside = line == "[Service]";
        } else if let Some((key, value)) = line.split_once('=').filter(|_| is_inside) {
            let list = values.entry(key.trim().to_owned()).or_default();
            match value.trim() {
                "" => list.clear(),
                value => list.push(Vec::from_iter(value.split("%%").map(resolve)).join("%")),
            }
        }
    }
    values
}

/// Whether the text only sets variables, some of them etcd's.
pub(super) fn is_environment_file(text: &str) -> bool {
    let is_setting = |line: &str| {
        let runs_etcd = shlex::split(line).is_some_and(|words| super::shell::first_argument(&words).is_some());
        line.is_empty() || line.starts_with('[') || variable(line).is_some() && !runs_etcd
    };
    let lines = logical_lines(text, "");
    lines.contains("ETCD_") && lines.lines().all(is_setting)
}

pub(super) fn read_environment(launch: &mut Launch, text: &str) -> Result<(), Finding> {
    let lines = logical_lines(text, "");
    let mut lines = lines.lines();
    while let Some((name, mut value)) = lines.find_map(variable) {
        if value.starts_with(['"', '\'']) {
            while let Some(next) = shlex::split(&value).is_none().then(|| lines.next()).flatten() {
                value = value + "\n" + next;
            }
            value = split(&value)?.join(" ");
        }
        launch.variables.insert(name, value);
    }
    Ok(())
}

fn variable(line: &str) -> Option<(String, String)> {
    let (name, value) = line.trim_start_matches("export ").split_once('=')?;
    assignment(&format!("{}={}", name.trim(), value.trim()))
}

fn split(text: &str) -> Result<Vec<String>, Finding> {
    shlex::split(text).ok_or_else(|| unknown("a quote is not closed"))
}
