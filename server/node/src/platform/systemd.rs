//! Notifies the service manager of the member's state: starting, ready, alive and stopping.
//!
//! Invariant: `READY=1` is sent only after the listeners are serving. An unreachable or unresponsive service manager
//! never stops or blocks the member.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_io::handle::DriverHandle;
use tokio::sync::watch;
use tokio::time::sleep;

use super::worker_threads::spawn_with_runtime;

/// Write timeout for the notification socket.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the start timeout is extended, and by how much. Startup may take any time, but a frozen process still
/// times out.
const EXTEND_EVERY: Duration = Duration::from_millis(500);
const EXTEND_BY: Duration = Duration::from_secs(30);

/// The state reported to the service manager.
#[derive(Clone, Debug)]
pub(crate) enum Stage {
    /// Carries the status text for `systemctl status`.
    Starting(&'static str),
    Serving(DriverHandle),
    Stopping,
}

/// A handle to the service manager. Does nothing if there is none.
pub struct ServiceManager(watch::Sender<Stage>);

impl ServiceManager {
    /// Uses the socket in `NOTIFY_SOCKET`. Notifications are sent from a dedicated thread, because loading the store
    /// blocks the thread that starts the member.
    pub fn from_env() -> io::Result<Self> {
        let (stage, stages) = watch::channel(Stage::Starting("discovering the cluster"));
        if let Some(socket) = env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty()) {
            spawn_with_runtime("detcd-systemd", Notifier { socket, watchdog: watchdog_interval() }.run(stages))?;
        }
        Ok(Self(stage))
    }

    /// A handle that notifies no service manager.
    pub(crate) fn none() -> Self {
        Self(watch::Sender::new(Stage::Starting("")))
    }

    pub(crate) fn enter(&self, stage: Stage) {
        self.0.send_replace(stage);
    }
}

/// Reports readiness once, for a process that has no stages and no watchdog.
pub fn notify_ready() {
    if let Some(socket) = env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty())
        && let Err(error) = (Notifier { socket, watchdog: None }).send("READY=1\n")
    {
        tracing::warn!(%error, "failed to notify systemd for readiness");
    }
}

/// The interval between watchdog pings, if the watchdog is enabled for this process.
fn watchdog_interval() -> Option<Duration> {
    let is_own_pid = env::var("WATCHDOG_PID").map_or(true, |pid| pid.parse() == Ok(std::process::id()));
    let micros: u64 = env::var("WATCHDOG_USEC").ok()?.parse().ok()?;
    (is_own_pid && micros > 0).then(|| Duration::from_micros(micros) / 4)
}

struct Notifier {
    socket: OsString,
    watchdog: Option<Duration>,
}

impl Notifier {
    async fn run(self, mut stages: watch::Receiver<Stage>) {
        loop {
            let stage = stages.borrow_and_update().clone();
            let notify = async {
                tokio::join!(self.announce(&stage), self.ping_watchdog(&stage));
                std::future::pending().await
            };
            tokio::select! {
                biased;
                () = notify => {}
                changed = stages.changed() => if changed.is_err() { return },
            }
        }
    }

    async fn announce(&self, stage: &Stage) {
        match stage {
            Stage::Starting(status) => loop {
                sleep(EXTEND_EVERY).await;
                self.send_quietly(&format!("STATUS={status}\nEXTEND_TIMEOUT_USEC={}\n", EXTEND_BY.as_micros()));
            },
            Stage::Serving(_) => match self.send("READY=1\n") {
                Ok(()) => self.send_quietly("STATUS=serving clients\n"),
                Err(error) => tracing::warn!(%error, "failed to notify systemd for readiness"),
            },
            Stage::Stopping => self.send_quietly("STOPPING=1\nSTATUS=stopping\n"),
        }
    }

    /// Pings the watchdog while the driver responds. A leader is not required, because a restart would not bring one
    /// back.
    async fn ping_watchdog(&self, stage: &Stage) {
        let Some(interval) = self.watchdog else { return };
        loop {
            if let Stage::Serving(driver) = stage
                && driver.progress(MemberId(0)).await.is_err()
            {
                return;
            }
            self.send_quietly("WATCHDOG=1\n");
            sleep(interval).await;
        }
    }

    /// Logs failures at debug level, for frequent messages. A bad socket gets a single warning, from the readiness
    /// notification.
    fn send_quietly(&self, message: &str) {
        if let Err(error) = self.send(message) {
            tracing::debug!(%error, "failed to notify the service manager");
        }
    }

    fn send(&self, message: &str) -> io::Result<()> {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        socket.send_to_addr(message.as_bytes(), &address(&self.socket)?).map(drop)
    }
}

/// Parses a socket path, or an abstract socket name that starts with `@`.
fn address(manager: &OsStr) -> io::Result<SocketAddr> {
    match manager.as_bytes().strip_prefix(b"@") {
        Some(name) => detcd_io::platform::abstract_socket(name),
        None => SocketAddr::from_pathname(manager),
    }
}
