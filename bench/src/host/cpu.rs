//! Reads the CPU time that a server process has used.
//!
//! The process CPU clock counts nanoseconds across all threads, including exited ones. `/proc/<pid>/stat` has the same
//! sum in 10 ms ticks, too coarse for one client in a short window. The per-thread `schedstat` omits exited threads and
//! is not available on every kernel.

use std::time::Duration;

use nix::errno::Errno;
use nix::time::ClockId;
use nix::unistd::Pid;

/// The CPU clock of one process.
#[derive(Clone, Copy, Debug)]
pub struct CpuClock(ClockId);

impl CpuClock {
    pub fn of(process: u32) -> Result<Self, Errno> {
        let pid = i32::try_from(process).map_err(|_| Errno::ESRCH)?;
        ClockId::pid_cpu_clock_id(Pid::from_raw(pid)).map(Self)
    }

    /// CPU time used since the process started.
    pub fn now(self) -> Result<Duration, Errno> {
        self.0.now().map(Duration::from)
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};
    use std::time::Instant;

    use super::*;

    #[test]
    fn clock_counts_only_its_own_process() {
        let mut idle = Command::new("sleep").arg("60").stdin(Stdio::null()).spawn().expect("spawn sleep");
        let child_clock = CpuClock::of(idle.id()).expect("a running child");
        let own_clock = CpuClock::of(std::process::id()).expect("own process");
        // Let the child finish starting up and go to sleep.
        std::thread::sleep(Duration::from_millis(50));
        let (child_before, own_before) = (child_clock.now().expect("alive"), own_clock.now().expect("alive"));
        let deadline = Instant::now() + Duration::from_secs(20);
        while own_clock.now().expect("alive") < own_before + Duration::from_millis(50) {
            assert!(Instant::now() < deadline, "the CPU clock did not advance during a busy loop");
        }
        let child_used = child_clock.now().expect("alive") - child_before;
        idle.kill().expect("our child");
        idle.wait().expect("our child");
        assert!(child_used < Duration::from_millis(25), "sleeping took {child_used:?} of CPU time");
    }

    #[test]
    fn invalid_pid_has_no_clock() {
        assert!(CpuClock::of(u32::MAX).is_err());
    }
}
