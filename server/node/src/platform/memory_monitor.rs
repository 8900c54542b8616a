//! Measures the anonymous memory of the process on demand, and warns when it nears the limit.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Mutex;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use detcd_io::memory::process::{self, Level, Usage};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
const PURGE_INTERVAL: Duration = Duration::from_millis(200);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

struct Monitor {
    /// Stays open, because file descriptors may run out together with the memory.
    status: File,
    limit: usize,
    purge: fn(),
    used: AtomicUsize,
    next: Mutex<Deadlines>,
}

struct Deadlines {
    sample: Instant,
    purge: Instant,
    warning: Instant,
}

/// Does nothing without `/proc`. `purge` returns the allocator's unused memory to the OS.
pub fn install(limit: usize, purge: fn()) {
    let Ok(status) = File::open("/proc/self/status") else { return };
    let now = Instant::now();
    let next = Mutex::new(Deadlines { sample: now, purge: now, warning: now });
    let monitor = Monitor { status, limit, purge, used: AtomicUsize::new(0), next };
    process::install(move |reserved| monitor.usage(reserved));
}

impl Monitor {
    fn usage(&self, reserved: usize) -> Usage {
        if let Ok(mut next) = self.next.try_lock()
            && is_due(&mut next.sample, SAMPLE_INTERVAL)
        {
            let mut usage = self.measure(reserved);
            // Freed memory must not cause a refusal.
            if usage.has_reached(Level::Warning) && is_due(&mut next.purge, PURGE_INTERVAL) {
                (self.purge)();
                usage = self.measure(reserved);
            }
            if usage.has_reached(Level::Warning) && is_due(&mut next.warning, WARNING_INTERVAL) {
                let hint = "new connections, keys, leases and watchers are refused next; compact, delete keys, or raise the limit";
                tracing::warn!(used = usage.used, limit = usage.limit, hint, "memory usage is near the limit");
            }
            self.used.store(usage.used - reserved, Relaxed);
        }
        Usage { used: self.used.load(Relaxed) + reserved, limit: self.limit }
    }

    fn measure(&self, reserved: usize) -> Usage {
        let mut buffer = [0; 4096];
        let length = self.status.read_at(&mut buffer, 0).unwrap_or(0);
        let text = String::from_utf8_lossy(&buffer[..length]);
        let kib =
            text.split_once("RssAnon:").and_then(|(_, rest)| rest.split_whitespace().next()?.parse::<usize>().ok());
        Usage { used: (kib.unwrap_or(0) << 10) + reserved, limit: self.limit }
    }
}

/// Moves a deadline that has passed.
fn is_due(deadline: &mut Instant, interval: Duration) -> bool {
    let now = Instant::now();
    let is_due = *deadline <= now;
    if is_due {
        *deadline = now + interval;
    }
    is_due
}
