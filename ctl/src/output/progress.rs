//! One line on a terminal that says how far long work has come. Where standard error is no terminal, nothing.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use detcd_server::flags::help::is_called_as_etcd;

use super::text;

const PAUSE: Duration = Duration::from_millis(200);

/// The line goes when this is dropped.
pub(crate) struct Progress {
    work: &'static str,
    /// When the line is drawn next; `None` for never.
    due: Option<Instant>,
}

impl Progress {
    pub(crate) fn new(work: &'static str) -> Self {
        Self { work, due: (io::stderr().is_terminal() && !is_called_as_etcd()).then(Instant::now) }
    }

    pub(crate) fn show(&mut self, state: impl FnOnce() -> String) {
        if self.due.is_some_and(|due| due <= Instant::now()) {
            draw(&format!("{}: {}", self.work, state()));
            self.due = Some(Instant::now() + PAUSE);
        }
    }

    pub(crate) fn bytes(&mut self, done: u64, total: u64) {
        self.show(|| format!("{} of {}", text::size(done), text::size(total)));
    }

    /// Counts the seconds of work that tells nothing else.
    pub(crate) async fn during<T>(mut self, work: impl Future<Output = T>) -> T {
        let (began, mut work) = (Instant::now(), std::pin::pin!(work));
        loop {
            self.show(|| format!("{} s", began.elapsed().as_secs()));
            if let Ok(done) = tokio::time::timeout(PAUSE, &mut work).await {
                return done;
            }
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.due.is_some() {
            draw("");
        }
    }
}

fn draw(line: &str) {
    // The work does not depend on it.
    let _ = write!(io::stderr(), "\r\x1b[K{line}");
}
