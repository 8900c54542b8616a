//! Chooses between a direct connection and the proxy from the environment.
//!
//! Invariant: every dial tries the direct route first, because the proxy may be meant only for backups. Earlier results
//! decide how long that may take, and whether the proxy is tried next.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use detcd_common::http_proxy::Proxy;
use tokio::time::Instant;

/// How long the proxy is not tried after it has failed, or after a directly reachable target has begun to refuse
/// connections. Fast failover needs that refusal at once.
const PROXY_PAUSE: Duration = Duration::from_secs(1);
/// The timeout of a direct dial while the proxy is in use, for firewalls that drop packets.
const SHORT_TIMEOUT: Duration = Duration::from_millis(200);
/// How often a direct dial gets the full timeout nonetheless.
const FULL_DIAL_INTERVAL: Duration = Duration::from_secs(60);
/// Unknown peers can supply any number of URLs. At the limit, all are forgotten.
const TARGETS_MAX: usize = 64;

/// The results of recent dials, by target. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct Routes(Arc<Mutex<BTreeMap<String, History>>>);

#[derive(Clone, Copy, Debug, Default)]
struct History {
    /// Whether the last direct dial succeeded.
    was_direct: bool,
    proxy_paused_until: Option<Instant>,
    /// Set if the last connection went through the proxy.
    next_full_dial: Option<Instant>,
}

impl Routes {
    fn with<T>(&self, target: &str, update: impl FnOnce(&mut History) -> T) -> T {
        let mut targets = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if targets.len() == TARGETS_MAX && !targets.contains_key(target) {
            targets.clear();
        }
        update(targets.entry(target.to_owned()).or_default())
    }

    /// Runs `direct` with a timeout, and `proxied` if that fails. Also returns whether the proxy was used.
    pub(super) async fn dial<T, F: Future<Output = io::Result<T>>>(
        &self,
        target: &str,
        proxy: &Proxy,
        timeout: Duration,
        direct: impl FnOnce(Duration) -> F,
        proxied: impl Future<Output = io::Result<T>>,
    ) -> io::Result<(T, bool)> {
        let is_ahead = |time: Option<Instant>| time.is_some_and(|time| Instant::now() < time);
        let is_short = self.with(target, |history| is_ahead(history.next_full_dial));
        let error = match direct(if is_short { SHORT_TIMEOUT } else { timeout }).await {
            Ok(connection) => {
                self.with(target, |history| *history = History { was_direct: true, ..History::default() });
                return Ok((connection, false));
            }
            Err(error) => error,
        };
        let pause = |history: &mut History| history.proxy_paused_until = Some(Instant::now() + PROXY_PAUSE);
        let history = self.with(target, |history| {
            if std::mem::take(&mut history.was_direct) && error.kind() == io::ErrorKind::ConnectionRefused {
                pause(history);
            }
            *history
        });
        // For a target behind the proxy, a refusal comes from a firewall and does not mean that the target is down.
        let kind = if history.next_full_dial.is_some() { io::ErrorKind::Other } else { error.kind() };
        if is_ahead(history.proxy_paused_until) {
            return Err(io::Error::new(kind, error));
        }
        let result = tokio::time::timeout(timeout, proxied).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let connection = result.map_err(|cause| {
            self.with(target, pause);
            io::Error::new(kind, format!("{error}; through the proxy {}: {cause}", proxy.address()))
        })?;
        let next = Instant::now() + FULL_DIAL_INTERVAL;
        if !is_short && self.with(target, |history| history.next_full_dial.replace(next)).is_none() {
            tracing::info!(address = target, proxy = proxy.address(), %error, "failed to dial directly; using the proxy");
        }
        Ok((connection, true))
    }
}
