//! How a cluster is talked to: by which certificates, as whom, and within which limits.

use std::time::Duration;

use clap::Args;

use super::tls::Tls;
use crate::command_line::{duration, number};

pub(crate) struct Config {
    pub(crate) tls: Tls,
    pub(crate) credentials: Credentials,
    pub(crate) limits: Limits,
    /// Whether each connection and request is told on standard error.
    pub(crate) is_traced: bool,
}

pub(crate) enum Credentials {
    None,
    Password { name: String, password: String },
    Token(String),
}

#[derive(Args, Clone)]
pub(crate) struct Limits {
    /// How long one attempt to connect may take; 0 for any time.
    #[arg(long, default_value = "2s", value_parser = duration, value_name = "TIME")]
    dial_timeout: Duration,
    /// How long a request may take. Without it 5s, but any time for txn, snapshot, user, role and questions about leases.
    #[arg(long, value_parser = duration, value_name = "TIME")]
    pub(crate) command_timeout: Option<Duration>,
    /// The silence after which a member is pinged. Less than 10s counts as 10s, 0 as never.
    #[arg(long, default_value = "2s", value_parser = duration, value_name = "TIME")]
    pub(super) keepalive_time: Duration,
    /// How long the answer to a ping may take.
    #[arg(long, default_value = "6s", value_parser = duration, value_name = "TIME")]
    pub(super) keepalive_timeout: Duration,
    /// The largest request that is sent; 0 for 2 MiB.
    #[arg(long, default_value_t = 0, value_name = "BYTES", value_parser = number::<usize>)]
    max_request_bytes: usize,
    /// The largest response that is taken; 0 for 2 GiB.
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
