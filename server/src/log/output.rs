//! Opens the log outputs.
//!
//! Invariant: a failing output does not keep lines from reaching the others.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use super::journal::{self, Journal};
use super::rotate::{RotatedFile, Rotation};

/// One entry of `--log-outputs`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Output {
    Stderr,
    Stdout,
    /// systemd's journal.
    Journal,
    /// A file, opened for appending.
    File {
        path: PathBuf,
        /// `None` disables rotation.
        rotation: Option<Rotation>,
    },
}

/// A log output could not be opened.
#[derive(Debug, thiserror::Error)]
#[error("cannot open the log file {path:?} of --log-outputs: {cause}")]
pub struct OpenFault {
    path: PathBuf,
    cause: io::Error,
}

impl OpenFault {
    /// The suggested remedy.
    #[must_use]
    pub fn hint(&self) -> String {
        let directory = match self.path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        match self.cause.kind() {
            _ if self.path == Path::new(journal::SOCKET) => {
                "systemd/journal needs a journald that runs; without one, name stderr".to_owned()
            }
            ErrorKind::NotFound => format!("make the directory {directory:?}, or name a file in one that exists"),
            ErrorKind::PermissionDenied => {
                format!("let this process's user write to {:?} and to {directory:?}", self.path)
            }
            ErrorKind::IsADirectory => "name a file in this directory".to_owned(),
            ErrorKind::ReadOnlyFilesystem => "name a file on a disk that can be written to".to_owned(),
            _ => "name another file, or stderr".to_owned(),
        }
    }
}

/// Opens all outputs for appending.
///
/// # Errors
/// Returns the error of the first output that cannot be opened.
pub fn open(outputs: &[Output]) -> Result<Box<dyn Write + Send>, OpenFault> {
    let mut opened = Vec::new();
    let mut has_stderr = outputs.contains(&Output::Stderr);
    for output in outputs {
        match open_one(output) {
            // A full disk must not prevent a start.
            Err(fault) if matches!(fault.cause.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                let _ = writeln!(io::stderr(), "{fault}; logging to stderr instead until the next restart");
                if !std::mem::replace(&mut has_stderr, true) {
                    opened.push(open_one(&Output::Stderr)?);
                }
            }
            one => opened.push(one?),
        }
    }
    Ok(if opened.len() == 1 { opened.remove(0) } else { Box::new(Several(opened)) })
}

fn open_one(output: &Output) -> Result<Box<dyn Write + Send>, OpenFault> {
    Ok(match output {
        Output::Stderr => Box::new(io::stderr()),
        Output::Stdout => Box::new(io::stdout()),
        Output::Journal => {
            let path = PathBuf::from(journal::SOCKET);
            Box::new(Journal::open(&path).map_err(|cause| OpenFault { path, cause })?)
        }
        Output::File { path, rotation } => {
            let fault = |cause| OpenFault { path: path.clone(), cause };
            match rotation {
                None => Box::new(append(path).map_err(fault)?),
                Some(rotation) => Box::new(RotatedFile::open(path, *rotation).map_err(fault)?),
            }
        }
    })
}

pub(super) fn append(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).open(path)
}

/// Writes every line to all outputs.
struct Several(Vec<Box<dyn Write + Send>>);

impl Write for Several {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        for output in &mut self.0 {
            // There is nowhere to report a logging failure.
            let _ = output.write_all(line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        for output in &mut self.0 {
            let _ = output.flush();
        }
        Ok(())
    }
}
