//! Tells the service manager how the member is: still starting, ready, alive, stopping.
//!
//! Invariant: it hears `READY=1` only after the listeners answer. A manager that cannot be told, or does not listen, is no reason to stop or to wait.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_io::handle::DriverHandle;
use tokio::sync::watch;
use tokio::time::sleep;

use super::worker_threads::run_alone;

/// How long the manager may take to make room for a message.
const PATIENCE: Duration = Duration::from_secs(5);
/// Between two requests for more time to start, and what each asks for. So a start may take any time, but not freeze.
const EXTEND_EVERY: Duration = Duration::from_millis(500);
const EXTEND_BY: Duration = Duration::from_secs(30);

/// What a member is doing.
#[derive(Clone, Debug)]
pub(crate) enum Stage {
    /// With what `systemctl status` shows.
    Starting(&'static str),
    Serving(DriverHandle),
    Stopping,
}

/// The way to the service manager, if there is one.
pub(crate) struct ServiceManager(watch::Sender<Stage>);

impl ServiceManager {
    /// The one in `NOTIFY_SOCKET`. It is told by a thread of its own, since loading a store holds up the one that starts the member.
    pub(crate) fn find() -> io::Result<Self> {
        let (stage, stages) = watch::channel(Stage::Starting("looking for the cluster"));
        if let Some(socket) = env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty()) {
            run_alone("detcd-systemd", Notifier { socket, watchdog: watchdog() }.follow(stages))?;
        }
        Ok(Self(stage))
    }

    pub(crate) fn enter(&self, stage: Stage) {
        self.0.send_replace(stage);
    }
}

/// The time between two signs of life, if this process owes any.
fn watchdog() -> Option<Duration> {
    let is_own = env::var("WATCHDOG_PID").map_or(true, |pid| pid.parse() == Ok(std::process::id()));
    let micros: u64 = env::var("WATCHDOG_USEC").ok()?.parse().ok()?;
    (is_own && micros > 0).then(|| Duration::from_micros(micros) / 4)
}

struct Notifier {
    socket: OsString,
    watchdog: Option<Duration>,
}

impl Notifier {
    async fn follow(self, mut stages: watch::Receiver<Stage>) {
        loop {
            let stage = stages.borrow_and_update().clone();
            let telling = async {
                tokio::join!(self.announce(&stage), self.show_life(&stage));
                std::future::pending().await
            };
            tokio::select! {
                biased;
                () = telling => {}
                changed = stages.changed() => if changed.is_err() { return },
            }
        }
    }

    async fn announce(&self, stage: &Stage) {
        match stage {
            Stage::Starting(status) => loop {
                sleep(EXTEND_EVERY).await;
                self.mention(&format!("STATUS={status}\nEXTEND_TIMEOUT_USEC={}\n", EXTEND_BY.as_micros()));
            },
            Stage::Serving(_) => match self.send("READY=1\n") {
                Ok(()) => self.mention("STATUS=serving clients\n"),
                Err(error) => tracing::warn!(%error, "failed to notify systemd for readiness"),
            },
            Stage::Stopping => self.mention("STOPPING=1\nSTATUS=stopping\n"),
        }
    }

    /// A member is alive while its driver answers. It needs no leader for that: a restart would not bring one.
    async fn show_life(&self, stage: &Stage) {
        let Some(pause) = self.watchdog else { return };
        loop {
            if let Stage::Serving(driver) = stage
                && driver.progress(MemberId(0)).await.is_err()
            {
                return;
            }
            self.mention("WATCHDOG=1\n");
            sleep(pause).await;
        }
    }

    /// For what is said often. A socket that is wrong gets its one warning with the readiness.
    fn mention(&self, message: &str) {
        if let Err(error) = self.send(message) {
            tracing::debug!(%error, "the service manager was not told");
        }
    }

    fn send(&self, message: &str) -> io::Result<()> {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(PATIENCE))?;
        socket.send_to_addr(message.as_bytes(), &address(&self.socket)?).map(drop)
    }
}

/// A path, or behind an `@` a name in the abstract namespace.
fn address(manager: &OsStr) -> io::Result<SocketAddr> {
    match manager.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(manager),
    }
}
