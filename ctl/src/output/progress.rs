//! A one-line progress indicator for long operations. It prints nothing if stderr is not a terminal.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use detcd_server::flags::help::is_called_as_etcd;

use super::text;

const PAUSE: Duration = Duration::from_millis(200);

/// The progress line is cleared on drop.
pub(crate) struct Progress {
    work: &'static str,
    /// The earliest time of the next redraw; `None` if the indicator is disabled.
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

    /// Shows the elapsed seconds while awaiting work that reports no progress of its own.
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
    // A failure to draw must not fail the operation.
    let _ = write!(io::stderr(), "\r\x1b[K{line}");
}
