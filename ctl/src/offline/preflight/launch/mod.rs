//! Finds the arguments and variables that etcd starts with, in the kinds of files that deployments use.
//!
//! Invariant: nothing is executed, and a value that cannot be known is an error instead of a guess.

mod pod;
mod shell;
mod unit;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use detcd_services::flags::{decode_text, parse_yaml};

use super::report::{Finding, Level};

const FILE_BYTES_MAX: u64 = 16 << 20;
/// Assignments that refer to each other could otherwise grow exponentially.
const WORD_BYTES_MAX: usize = 128 << 10;
const COMMAND_LINE_HINT: &str = "pass the unit that starts etcd, or the running process: --config /proc/PID/cmdline";

#[derive(Default)]
pub(super) struct Launch {
    /// What the settings came from.
    pub(super) kind: &'static str,
    /// Without the program.
    pub(super) args: Vec<String>,
    pub(super) variables: BTreeMap<String, String>,
    pub(super) memory_limit: Option<u64>,
    /// About settings that may be missing here.
    pub(super) gaps: Vec<Finding>,
    root: PathBuf,
    working_directory: PathBuf,
    /// From a path in the container to the one on its host.
    mounts: BTreeMap<PathBuf, PathBuf>,
    /// The file that the user has named. It may be a pipe, and is not below `root`.
    given: (PathBuf, Vec<u8>),
}

impl Launch {
    pub(super) fn from_file(path: &Path, root: &Path) -> Result<Self, Finding> {
        let bytes = read_limited(path).map_err(|error| unreadable(path, &error))?;
        let (text, mut launch) = (decode(&bytes), Self { root: root.to_owned(), ..Self::default() });
        let first = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
        let first = first.ok_or_else(|| Level::Error.finding(format!("{} has no settings", path.display())))?;
        if text.contains('\0') {
            launch.read_process(path)?;
            launch.set_command(text.split_terminator('\0').map(str::to_owned).collect())?;
        } else if text.lines().any(|line| line.trim() == "[Service]") {
            unit::read(&mut launch, &text, path)?;
        } else if is_yaml(first) {
            let document = parse_yaml(&bytes)
                .map_err(|error| Level::Error.finding(format!("{} is not valid YAML: {error}", path.display())))?;
            if document.get("kind").is_some() {
                pod::read(&mut launch, &document)?;
            } else {
                let name = path.display().to_string();
                (launch.kind, launch.args) = ("configuration file", vec![format!("--config-file={name}")]);
                launch.given = (name.into(), bytes);
            }
        } else {
            return Self::from_script(&text, root);
        }
        Ok(launch)
    }

    pub(super) fn from_script(text: &str, root: &Path) -> Result<Self, Finding> {
        let mut launch = Self { kind: "command line", root: root.to_owned(), ..Self::default() };
        if unit::is_environment_file(text) {
            launch.kind = "environment file";
            unit::read_environment(&mut launch, text)?;
        } else {
            shell::read(&mut launch, text)?;
        }
        Ok(launch)
    }

    /// Reads what is beside `/proc/PID/cmdline`. The process may be in a container.
    fn read_process(&mut self, cmdline: &Path) -> Result<(), Finding> {
        self.kind = "process";
        let [environ, root, cwd] = ["environ", "root", "cwd"].map(|name| cmdline.with_file_name(name));
        let bytes = read_limited(&environ)
            .map_err(|error| unreadable(&environ, &error).hint("run this as root, or copy /proc/PID/environ too"))?;
        self.variables.extend(String::from_utf8_lossy(&bytes).split('\0').filter_map(shell::assignment));
        if let Ok(directory) = cwd.read_link() {
            (self.root, self.working_directory) = (root, directory);
        }
        Ok(())
    }

    /// Takes the words of a command, which may start with a shell or a wrapper such as `ionice`.
    fn set_command(&mut self, words: Vec<String>) -> Result<(), Finding> {
        let program = words.first().and_then(|word| word.rsplit('/').next()).unwrap_or_default();
        let script = words.windows(2).find(|pair| pair[0].starts_with('-') && pair[0].contains('c'));
        if let ("sh" | "bash" | "dash" | "ash", Some(pair)) = (program, script) {
            return shell::read(self, &pair[1]);
        }
        let start = shell::first_argument(&words).ok_or_else(|| unknown("found no command that runs etcd"))?;
        if words[..start].iter().any(|word| word == "run") {
            return Err(unknown("cannot follow the variables and volumes of a container runtime"));
        }
        self.variables.extend(words[..start].iter().filter_map(|word| shell::assignment(word)));
        self.args = words[start..].to_vec();
        Ok(())
    }

    /// Where a file that etcd opens is on this machine.
    pub(super) fn locate(&self, path: &Path) -> PathBuf {
        let path = self.working_directory.join(path);
        let on_host = self
            .mounts
            .iter()
            .rev()
            .find_map(|(inside, host)| Some(host.iter().chain(path.strip_prefix(inside).ok()?).collect()));
        let path: PathBuf = on_host.unwrap_or(path);
        path.strip_prefix("/").map_or_else(|_| path.clone(), |relative| self.root.join(relative))
    }

    /// Like [`Self::locate`], for a file that must be there.
    pub(super) fn readable(&self, path: &Path) -> Result<PathBuf, Finding> {
        self.read(path).map(|_| self.locate(path))
    }

    pub(super) fn read(&self, path: &Path) -> Result<Vec<u8>, Finding> {
        if path == self.given.0 {
            return Ok(self.given.1.clone());
        }
        let (path, hint) =
            (self.locate(path), "run this as root on the member's machine, or copy its files below --root");
        read_limited(&path).map_err(|error| unreadable(&path, &error).hint(hint))
    }
}

/// Replaces the variables between these brackets, as systemd and Kubernetes do. `$$` is a dollar sign.
fn substitute<'a>(word: &str, (open, close): (&str, char), lookup: impl Fn(&str) -> Option<&'a str>) -> String {
    let replace = |text: &str| {
        let mut parts = text.split(open);
        let start = parts.next().unwrap_or_default().to_owned();
        parts.fold(start, |text, part| {
            match part.split_once(close).and_then(|(name, rest)| Some((lookup(name)?, rest))) {
                Some((value, rest)) if text.len() < WORD_BYTES_MAX => text + value + rest,
                _ => text + open + part,
            }
        })
    };
    Vec::from_iter(word.split("$$").map(replace)).join("$")
}

fn is_yaml(first_line: &str) -> bool {
    let key = first_line.split_once(':').map(|(key, _)| key.trim_end());
    first_line.starts_with(['{', '%'])
        || first_line.starts_with("---")
        || key.is_some_and(|key| !key.contains([' ', '=']))
}

fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let length = File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    if (length as u64) < FILE_BYTES_MAX { Ok(bytes) } else { Err(io::Error::other("it is larger than 16 MiB")) }
}

/// Comments may be in any encoding.
fn decode(bytes: &[u8]) -> String {
    decode_text(bytes)
        .unwrap_or_else(|_| String::from_utf8_lossy(bytes).into())
        .replace("\r\n", "\n")
        .replace('\r', "\n")
}

fn unreadable(path: &Path, error: &io::Error) -> Finding {
    Level::Error.finding(format!("cannot read {}: {error}", path.display()))
}

fn unknown(message: impl std::fmt::Display) -> Finding {
    Level::Error.finding(message).hint(COMMAND_LINE_HINT)
}
