//! A one-line progress indicator for long operations. It prints nothing if stderr is not a terminal.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use detcd_common::program::is_called_as_etcd;

use crate::text;

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// The progress line is cleared on drop.
pub(crate) struct Progress {
    label: &'static str,
    /// The earliest time of the next redraw; `None` if the indicator is disabled.
    next_draw: Option<Instant>,
}

impl Progress {
    pub(crate) fn new(label: &'static str) -> Self {
        Self { label, next_draw: (io::stderr().is_terminal() && !is_called_as_etcd()).then(Instant::now) }
    }

    pub(crate) fn show(&mut self, state: impl FnOnce() -> String) {
        if self.next_draw.is_some_and(|next_draw| next_draw <= Instant::now()) {
            draw(&format!("{}: {}", self.label, state()));
            self.next_draw = Some(Instant::now() + REDRAW_INTERVAL);
        }
    }

    pub(crate) fn bytes(&mut self, done: u64, total: u64) {
        self.show(
            || if total == 0 { text::size(done) } else { format!("{} of {}", text::size(done), text::size(total)) },
        );
    }

    pub(crate) fn bar(&mut self, done: u64, total: u64) {
        self.show(|| {
            let percent = (done as f64 / total.max(1) as f64 * 100.0).min(100.0) as usize;
            format!("[{:25}] {percent} %", "#".repeat(percent / 4))
        });
    }

    /// Shows the elapsed seconds while awaiting work that reports no progress of its own.
    pub(crate) async fn during<T>(mut self, work: impl Future<Output = T>) -> T {
        let started = Instant::now();
        let mut work = std::pin::pin!(work);
        loop {
            self.show(|| format!("{} s", started.elapsed().as_secs()));
            if let Ok(output) = tokio::time::timeout(REDRAW_INTERVAL, &mut work).await {
                return output;
            }
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.next_draw.is_some() {
            draw("");
        }
    }
}

fn draw(line: &str) {
    // A failure to draw must not fail the operation.
    let _ = write!(io::stderr(), "\r\x1b[K{line}");
}
