//! A child process that never outlives its handle.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;

/// Long enough that only a hang reaches it, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Calls `probe` at every `interval`, until it returns a value. Returns `None` after a minute.
pub fn poll<T>(interval: Duration, mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    let started = Instant::now();
    loop {
        let found = probe();
        if found.is_some() || TIMEOUT <= started.elapsed() {
            return found;
        }
        std::thread::sleep(interval);
    }
}

/// Sends the command's stdout and stderr to a new file, and gives it no input.
pub fn redirect_output(command: &mut Command, path: &Path) -> io::Result<()> {
    let file = File::create(path)?;
    command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
    Ok(())
}

/// A child process. Dropping it kills the process with SIGKILL, and waits until it has exited.
#[derive(Debug)]
pub struct Process {
    child: Child,
    is_group_leader: bool,
}

impl Process {
    /// Panics if the program cannot be started.
    pub fn run(mut command: Command) -> Self {
        let child = command.spawn().unwrap_or_else(|error| panic!("failed to start {command:?}: {error}"));
        Self { child, is_group_leader: false }
    }

    /// Starts a new process group, which is killed as a whole. So a wrapper script leaves no server behind. The group
    /// does not get the terminal's SIGINT, so the caller must handle that signal.
    pub fn run_in_group(mut command: Command) -> io::Result<Self> {
        Ok(Self { child: command.process_group(0).spawn()?, is_group_leader: true })
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("the process is our child")
    }

    pub fn is_running(&mut self) -> bool {
        self.exit_status().is_none()
    }

    /// Waits for the process to exit. Panics after a minute.
    #[track_caller]
    pub fn wait(&mut self) -> ExitStatus {
        poll(POLL_INTERVAL, || self.exit_status()).expect("the process did not exit")
    }

    pub fn signal(&self, signal: Signal) {
        kill(self.pid(), signal).expect("the process exists");
    }

    /// Sends SIGSTOP and waits until all threads have stopped. On a busy machine, the other threads keep running until
    /// the one that receives the signal is scheduled.
    pub fn pause(&self) {
        self.signal(Signal::SIGSTOP);
        // The state follows the thread name, which is in parentheses.
        let is_stopped = |stat: String| stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('T'));
        poll(POLL_INTERVAL, || self.thread_stats().all(is_stopped).then_some(())).expect("the process did not stop");
    }

    /// The nice value of the thread with this name.
    pub fn niceness(&self, thread: &str) -> i32 {
        let stat = self.thread_stats().find(|stat| stat.contains(&format!("({thread})"))).expect("the thread exists");
        stat.split(' ').nth(18).and_then(|field| field.parse().ok()).expect("the 19th field is the nice value")
    }

    /// The `stat` file of each thread that still exists.
    fn thread_stats(&self) -> impl Iterator<Item = String> {
        let tasks = fs::read_dir(format!("/proc/{}/task", self.id())).expect("the process exists");
        tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("stat")).ok())
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.id().cast_signed())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Once the child has been reaped, its PID may belong to another process.
        if let Ok(None) = self.child.try_wait() {
            let send = if self.is_group_leader { killpg } else { kill };
            let _ = send(self.pid(), Signal::SIGKILL);
            let _ = self.child.wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read as _};

    use super::*;

    #[test]
    fn dropping_a_process_kills_and_reaps_it() {
        let mut command = Command::new("sleep");
        command.arg("600");
        let id = Process::run(command).id();
        assert!(!Path::new(&format!("/proc/{id}")).exists());
    }

    #[test]
    fn dropping_a_group_kills_the_children_of_a_wrapper() {
        let mut command = Command::new("sh");
        command.args(["-c", "(echo started; sleep 60; echo survived) & wait"]).stdout(Stdio::piped());
        let mut wrapper = Process::run_in_group(command).unwrap();
        let mut output = BufReader::new(wrapper.child.stdout.take().unwrap());
        let mut text = String::new();
        output.read_line(&mut text).unwrap();
        drop(wrapper);
        output.read_to_string(&mut text).unwrap();
        assert_eq!(text, "started\n");
    }
}
