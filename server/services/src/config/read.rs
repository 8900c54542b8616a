//! Reads a configuration from the command line, the environment and the config file.
//!
//! Only this module knows the order of precedence: help, stray arguments, version, and then either the config file
//! alone or the command line merged with the environment.
//!
//! Invariant: it reads only the inputs that are passed to it.

use std::ffi::OsString;
use std::io;
use std::path::Path;

use detcd_common::log::{Line, Severity};
use detcd_io::boot::url::escape_non_utf8;

use super::validate::{Invalid, Origin, validate};
use super::{Outcome, Refused, Request, build, policies};
use crate::flags::command_line::{self, Invocation};
use crate::flags::environment;
use crate::flags::file::{self, FileError};
use crate::flags::redact::redacted_value;
use crate::flags::settings::{Settings, Source};

/// Adds to `--disable-policies`. Unlike an `ETCD_` variable, it also applies with a config file.
const POLICIES_VARIABLE: &str = "DETCD_DISABLE_POLICIES";

/// Reads the configuration. `args` is the command line without the program name, and `open` reads a file.
pub fn read_bytes(
    args: &[OsString],
    variables: impl Iterator<Item = (OsString, OsString)>,
    open: impl Fn(&Path) -> io::Result<Vec<u8>>,
) -> Outcome {
    let variables: Vec<_> = variables.map(|(name, value)| (escape_non_utf8(&name), value)).collect();
    let (mut lines, mut settings) = (Vec::new(), Vec::new());
    let result = read_request(args, &variables, open, &mut lines, &mut settings);
    Outcome { lines, settings, result }
}

/// [`read_bytes`] for arguments and variables that are UTF-8.
pub fn read(args: &[String], variables: &[(String, String)], open: impl Fn(&Path) -> io::Result<Vec<u8>>) -> Outcome {
    let args: Vec<_> = args.iter().map(OsString::from).collect();
    read_bytes(&args, variables.iter().map(|(name, value)| (name.into(), value.into())), open)
}

fn read_request(
    args: &[OsString],
    variables: &[(String, OsString)],
    open: impl Fn(&Path) -> io::Result<Vec<u8>>,
    lines: &mut Vec<Line>,
    redacted: &mut Vec<String>,
) -> Result<Request, Refused> {
    let mut from_flags = Settings::default();
    match command_line::read(args, &mut from_flags)? {
        Invocation::Help => return Ok(Request::Help),
        Invocation::Start { stray_arg: Some(arg) } => return Err(Refused::StrayArgument(redacted_value("", &arg))),
        Invocation::Start { stray_arg: None } => {}
    }
    if from_flags.boolean("version") {
        return Ok(Request::Version);
    }
    let env_path = variables.iter().find(|(name, _)| name == "ETCD_CONFIG_FILE").map(|(_, path)| path);
    let path = from_flags.path("config-file").or_else(|| env_path.filter(|path| !path.is_empty()).map(Into::into));
    let (settings, origin) = match path {
        Some(path) => {
            if from_flags.source("disable-policies") != Source::Default {
                let hint = format!("move the list into the file, or set {POLICIES_VARIABLE}");
                lines.push(
                    Line::new(Severity::Warn, "--disable-policies is ignored with a config file").with("hint", hint),
                );
            }
            (from_file(&path, &open, lines)?, Origin::File)
        }
        None => {
            environment::read(variables, &mut from_flags, lines)?;
            (from_flags, Origin::CommandLine)
        }
    };
    validate(&settings, origin, lines)?;
    warn_about_deprecated_flags(&settings, lines);
    let mut config = build::build(&settings, open, lines)?;
    config.data.exports_on_stop = rollback_variable(variables, "DETCD_EXPORT_ON_STOP")?;
    config.features.keeps_cluster_version = rollback_variable(variables, "DETCD_KEEP_CLUSTER_VERSION")?;
    if let Some((_, list)) = variables.iter().find(|(name, _)| name == POLICIES_VARIABLE) {
        config.policies = policies::disable(config.policies, POLICIES_VARIABLE, &list.to_string_lossy())?;
    }
    warn_about_misspelled_policies_variable(variables, lines);
    *redacted = settings.redacted();
    Ok(Request::Start(Box::new(config)))
}

/// Reads a rollback setting. It is not a flag and has no `ETCD_` prefix, so that etcd can start with the same
/// command line and environment.
fn rollback_variable(variables: &[(String, OsString)], variable: &'static str) -> Result<bool, Invalid> {
    let Some((_, value)) = variables.iter().find(|(name, _)| name == variable) else { return Ok(false) };
    match value.to_string_lossy().trim().to_ascii_lowercase().as_str() {
        "1" | "t" | "true" | "yes" | "on" => Ok(true),
        "" | "0" | "f" | "false" | "no" | "off" => Ok(false),
        other => Err(Invalid::RollbackVariable(variable, other.to_owned())),
    }
}

fn from_file(
    file: &Path,
    open: impl Fn(&Path) -> io::Result<Vec<u8>>,
    lines: &mut Vec<Line>,
) -> Result<Settings, Refused> {
    let path = escape_non_utf8(file.as_os_str());
    let bytes = open(file).map_err(|error| {
        let cause = match error.kind() {
            io::ErrorKind::NotFound => "no such file or directory".to_owned(),
            io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
            _ => error.to_string(),
        };
        FileError::Open { path: path.clone(), cause }
    })?;
    let mut settings = Settings::default();
    file::read(&bytes, &mut settings, lines)?;
    let message = "loaded server configuration, other configuration command line flags and environment variables will be ignored if provided";
    lines.push(Line::new(Severity::Info, message).with("path", path));
    Ok(settings)
}

fn warn_about_misspelled_policies_variable(variables: &[(String, OsString)], lines: &mut Vec<Line>) {
    for (name, _) in variables {
        if name.starts_with("DETCD_DISABLE") && name != POLICIES_VARIABLE {
            let line = Line::new(Severity::Warn, "ignored an unknown environment variable").with("name", name.clone());
            lines.push(line.with("hint", format!("to disable policies, set {POLICIES_VARIABLE}")));
        }
    }
}

fn warn_about_deprecated_flags(settings: &Settings, lines: &mut Vec<Line>) {
    let deprecated = [
        ("max-snapshots", "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8."),
        (
            "v2-deprecation",
            "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring user input.",
        ),
    ];
    for (name, message) in deprecated {
        if settings.source(name) != Source::Default {
            lines.push(Line::new(Severity::Warn, message));
        }
    }
}

#[cfg(test)]
#[path = "read_tests.rs"]
mod tests;
