//! Client configuration: TLS, credentials, timeouts and message size limits.

use std::time::Duration;

use clap::Args;

use super::tls::Tls;
use crate::command_line::{duration, number};

pub(crate) struct Config {
    pub(crate) tls: Tls,
    pub(crate) credentials: Credentials,
    pub(crate) limits: Limits,
    /// Whether to log each connection and request to stderr.
    pub(crate) is_traced: bool,
}

pub(crate) enum Credentials {
    None,
    Password { name: String, password: String },
    Token(String),
}

#[derive(Args, Clone)]
pub(crate) struct Limits {
    /// Timeout of one connection attempt; 0 disables it.
    #[arg(long, default_value = "2s", value_parser = duration, value_name = "TIME")]
    dial_timeout: Duration,
    /// Request timeout. Defaults to 5s, except that txn, snapshot, user, role and lease queries wait indefinitely.
    #[arg(long, value_parser = duration, value_name = "TIME")]
    pub(crate) command_timeout: Option<Duration>,
    /// Idle time before a keepalive ping is sent. Values below 10s are raised to 10s; 0 disables pings.
    #[arg(long, default_value = "2s", value_parser = duration, value_name = "TIME")]
    pub(super) keepalive_time: Duration,
    /// Timeout for the response to a keepalive ping.
    #[arg(long, default_value = "6s", value_parser = duration, value_name = "TIME")]
    pub(super) keepalive_timeout: Duration,
    /// Maximum size of a request; 0 means 2 MiB.
    #[arg(long, default_value_t = 0, value_name = "BYTES", value_parser = number::<usize>)]
    max_request_bytes: usize,
    /// Maximum size of a response; 0 means 2 GiB.
    #[arg(long, default_value_t = 0, value_name = "BYTES", value_parser = number::<usize>)]
    max_recv_bytes: usize,
}

impl Limits {
    pub(super) const fn dial(&self) -> Duration {
        if self.dial_timeout.is_zero() { Duration::MAX } else { self.dial_timeout }
    }

    pub(crate) fn command(&self) -> Duration {
        self.command_timeout.unwrap_or(Duration::from_secs(5))
    }

    pub(crate) const fn send_max(&self) -> usize {
        if self.max_request_bytes == 0 { 2 << 20 } else { self.max_request_bytes }
    }

    pub(super) const fn receive_max(&self) -> usize {
        if self.max_recv_bytes == 0 { i32::MAX as usize } else { self.max_recv_bytes }
    }
}
