//! Logs to the systemd journal. Each line becomes one entry with the priority of its level.

use std::io::{self, Write};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

/// journald's native socket.
pub(super) const SOCKET: &str = "/run/systemd/journal/socket";

pub(super) struct Journal {
    /// Unconnected, so that it survives a restart of journald.
    socket: UnixDatagram,
    path: PathBuf,
}

impl Journal {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        UnixDatagram::unbound()?.connect(path)?;
        Ok(Self { socket: UnixDatagram::unbound()?, path: path.to_owned() })
    }
}

impl Write for Journal {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        for line in String::from_utf8_lossy(lines).lines() {
            let entry = format!("PRIORITY={}\nSYSLOG_IDENTIFIER=detcd\nMESSAGE={line}\n", priority(line));
            if self.socket.send_to(entry.as_bytes(), &self.path).is_err() {
                writeln!(io::stderr(), "{line}")?;
            }
        }
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The syslog priority of a line. The level is the first value of a JSON line, or the second column of a console line.
fn priority(line: &str) -> u8 {
    match if line.starts_with('{') { line.split('"').nth(3) } else { line.split('\t').nth(1) } {
        Some("debug") => 7,
        Some("info") => 6,
        Some("warn") => 4,
        Some("error") => 3,
        _ => 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::{Format, Line, Log, Severity};

    #[test]
    fn each_line_is_one_journal_entry_with_matching_priority() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        assert!(Journal::open(&path).is_err());
        let (journald, mut entry) = (UnixDatagram::bind(&path).unwrap(), [0; 512]);
        for format in [Format::Json, Format::Console] {
            let log = Log::new(Severity::Debug, format, Box::new(Journal::open(&path).unwrap()));
            for (severity, priority) in [(Severity::Info, 6), (Severity::Warn, 4), (Severity::Fatal, 2)] {
                log.write(&Line::new(severity, "text\nPRIORITY=0"));
                let length = journald.recv(&mut entry).unwrap();
                let fields: Vec<&str> = str::from_utf8(&entry[..length]).unwrap().lines().collect();
                assert_eq!((fields[0], fields.len()), (format!("PRIORITY={priority}").as_str(), 3));
                assert!(fields[2].contains("text\\nPRIORITY=0"), "{fields:?}");
            }
        }
    }
}
