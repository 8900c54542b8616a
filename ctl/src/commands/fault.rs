//! `fault`: the client of the control API of `detcd test-cluster`.

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand};
use http::StatusCode;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::rt::TokioIo;
use serde_json::Value;

use super::lease::parse_id;
use crate::client::endpoint::Endpoint;
use crate::failure::{Exit, Outcome};
use crate::output::print_line;

const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Longer than the test cluster's own timeout, whose error says more.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Injects faults into a `detcd test-cluster`.
#[derive(Args)]
pub(super) struct Fault {
    /// The address of the test cluster's control API.
    #[arg(long, global = true, env = "DETCD_CONTROL", default_value = "127.0.0.1:23790")]
    control: String,
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Makes the next writes commit, but return a timeout error.
    AmbiguousWrite {
        /// The number of writes.
        #[arg(default_value_t = 1)]
        count: u32,
    },
    /// Withholds events from watchers, until `compact` or `heal`.
    StallWatchers,
    /// Compacts past all watchers, which cancels them.
    Compact,
    /// Expires a lease now.
    ExpireLease {
        /// The hexadecimal lease ID. Without it, all leases expire.
        #[arg(value_parser = parse_id, allow_hyphen_values = true)]
        id: Option<i64>,
    },
    /// Crashes a member.
    Kill(Target),
    /// Disconnects a member from its peers, but not from its clients.
    Partition(Target),
    /// Raises the NOSPACE alarm.
    Nospace,
    /// Saves the current state for `restore`.
    Backup,
    /// Restarts the cluster from the last backup, which moves the revision back.
    Restore,
    /// Injects faults from a seed, until `heal` or `reset`.
    Chaos {
        /// The same seed repeats the fault schedule, but not the timing of clients.
        #[arg(long)]
        seed: u64,
        /// The mean duration of a fault, and of the pause before it.
        #[arg(long, default_value = "2s")]
        interval: String,
        /// Comma-separated faults to draw from. The default is all except restore.
        #[arg(long)]
        faults: Option<String>,
    },
    /// Ends chaos and all faults.
    Heal,
    /// Heals the cluster, and deletes all keys, leases, users and roles.
    Reset,
    /// Prints the members, the leader and the recent faults.
    Status,
}

#[derive(Args)]
struct Target {
    /// leader, follower, or an index from 0.
    #[arg(default_value = "leader")]
    member: String,
}

impl Action {
    fn path(self) -> String {
        let encode = |value: String| url::form_urlencoded::byte_serialize(value.as_bytes()).collect::<String>();
        match self {
            Self::AmbiguousWrite { count } => format!("/ambiguous-write?count={count}"),
            Self::StallWatchers => "/stall-watchers".to_owned(),
            Self::Compact => "/compact".to_owned(),
            Self::ExpireLease { id: Some(id) } => format!("/expire-lease?id={id}"),
            Self::ExpireLease { id: None } => "/expire-lease".to_owned(),
            Self::Kill(Target { member }) => format!("/kill?member={}", encode(member)),
            Self::Partition(Target { member }) => format!("/partition?member={}", encode(member)),
            Self::Nospace => "/nospace".to_owned(),
            Self::Backup => "/backup".to_owned(),
            Self::Restore => "/restore".to_owned(),
            Self::Chaos { seed, interval, faults } => {
                let faults = faults.map_or_else(String::new, |faults| format!("&faults={}", encode(faults)));
                format!("/chaos?seed={seed}&interval={}{faults}", encode(interval))
            }
            Self::Heal => "/heal".to_owned(),
            Self::Reset => "/reset".to_owned(),
            Self::Status => "/status".to_owned(),
        }
    }
}

impl Fault {
    pub(super) async fn run(self) -> Outcome {
        let endpoint = Endpoint::parse(&self.control)?;
        let result = tokio::time::timeout(TIMEOUT, post(&endpoint, self.action.path())).await;
        let (status, body) = result.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(|error| {
            let failure = Exit::BAD_CONNECTION.with_message(format!("no test cluster at {}: {error}", endpoint.name));
            failure.hint("run `detcd test-cluster`, and pass its control address with --control")
        })?;
        if status.is_success() {
            return print_line(body.to_string());
        }
        Err(Exit::ERROR.with_message(body["error"].as_str().unwrap_or_else(|| status.as_str())))
    }
}

async fn post(endpoint: &Endpoint, path: String) -> Result<(StatusCode, Value), Box<dyn Error + Send + Sync>> {
    let (mut sender, driver) = hyper::client::conn::http1::handshake(TokioIo::new(endpoint.open().await?)).await?;
    tokio::spawn(driver);
    let request = http::Request::post(path).header(http::header::HOST, endpoint.authority());
    let (head, body) = sender.send_request(request.body(Empty::<Bytes>::new())?).await?.into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?.to_bytes();
    let body = serde_json::from_slice(&body).map_err(|_| format!("another server responded with {}", head.status))?;
    Ok((head.status, body))
}
