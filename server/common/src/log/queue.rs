//! Writes log lines on a separate thread, so that an unread pipe or a hung disk cannot stall the member.
//!
//! A caller normally waits until its line is written, so that a crash loses no lines. After one wait times out, callers
//! do not wait again until the outputs have caught up. Lines are rejected while the queue is full.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How long a caller waits for its line to be written. Well below an election timeout.
const WRITE_TIMEOUT: Duration = Duration::from_millis(250);
/// How long the final flush may delay process exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Queue capacity. The last accepted line may exceed it.
const QUEUED_BYTES_MAX: usize = 4 << 20;

/// A handle to the log thread. Each `write` call is one line.
pub struct LineQueue(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    /// Size of the queued lines plus the line being written.
    bytes: usize,
}

impl LineQueue {
    /// Starts the thread, which runs until the process exits.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub fn start(output: Box<dyn Write + Send>) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let thread_shared = Arc::clone(&shared);
        std::thread::Builder::new().name("detcd-log".to_owned()).spawn(move || thread_shared.write_to(output))?;
        Ok(Self(shared))
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_to(&self, mut output: Box<dyn Write + Send>) {
        loop {
            let guard = self.changed.wait_while(self.lock(), |state| state.lines.is_empty());
            let line = guard.unwrap_or_else(PoisonError::into_inner).lines.pop_front().expect("queue is not empty");
            // There is nowhere to report a logging failure.
            let _ = output.write_all(&line).and_then(|()| output.flush());
            self.lock().bytes -= line.len();
            self.changed.notify_all();
        }
    }

    fn wait_until_written(&self, state: MutexGuard<'_, State>, timeout: Duration) {
        drop(self.changed.wait_timeout_while(state, timeout, |state| state.bytes > 0));
    }
}

impl Write for LineQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut state = self.0.lock();
        if QUEUED_BYTES_MAX <= state.bytes {
            return Err(ErrorKind::WouldBlock.into());
        }
        let is_behind = state.bytes > 0;
        state.bytes += line.len();
        state.lines.push_back(line.to_vec());
        self.0.changed.notify_all();
        if !is_behind {
            self.0.wait_until_written(state, WRITE_TIMEOUT);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.wait_until_written(self.0.lock(), FLUSH_TIMEOUT);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;
    use crate::log::{Format, Line, Log, Severity};

    #[test]
    fn full_queue_drops_lines_and_reports_the_count() {
        let (reader, writer) = io::pipe().unwrap();
        let log = Log::new(Severity::Info, Format::Json, Box::new(LineQueue::start(Box::new(writer)).unwrap()));
        for number in 0..5 {
            log.write(&Line::new(Severity::Info, "x".repeat(QUEUED_BYTES_MAX / 2)).with("number", number));
        }
        let mut lines = BufReader::new(reader).lines().map(Result::unwrap);
        for number in 0..2 {
            assert!(lines.next().unwrap().ends_with(&format!("\"number\":{number}}}")));
        }
        log.write(&Line::new(Severity::Info, "again"));
        assert!(lines.next().unwrap().ends_with("\"lines\":3}"));
        assert!(lines.next().unwrap().contains("again"));
    }
}
