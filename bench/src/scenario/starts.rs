//! Measures the time from starting three member processes until all of them serve.
//!
//! The members start simultaneously: on empty directories, then again after being killed, then with one member missing.
//! The missing member never returns, like a lost machine: its port is either closed or drops connection attempts. A
//! member is serving once `/readyz` succeeds, which requires a linearizable read.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::cluster::node_config::NodeConfig;
use crate::cluster::server::{Kind, Server, ServerError};
use crate::report::stats::Spread;

/// The kinds of start, in the order they are run.
pub const STARTS: [&str; 4] = ["three new", "three restarted", "restarted, one away", "new, one silent"];

/// If a connection attempt takes this long, the listen backlog is considered full.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// The times of one round, in the order of [`STARTS`].
pub async fn round(kind: Kind, program: &Path, parent: &Path) -> Result<[Duration; STARTS.len()], ServerError> {
    let start_error = |error| ServerError::Start { kind, error };
    std::fs::create_dir_all(parent).map_err(start_error)?;
    let temp_dir = tempfile::tempdir_in(parent).map_err(start_error)?;
    let configs: [NodeConfig; 3] = NodeConfig::new_cluster(temp_dir.path()).map_err(start_error)?;
    let three_new = time_until_serving(kind, program, &configs).await?;
    let three_restarted = time_until_serving(kind, program, &configs).await?;
    let one_away = time_until_serving(kind, program, &configs[1..]).await?;

    let temp_dir = tempfile::tempdir_in(parent).map_err(start_error)?;
    let configs: [NodeConfig; 3] = NodeConfig::new_cluster(temp_dir.path()).map_err(start_error)?;
    let _black_hole = black_hole(configs[0].peer).await.map_err(start_error)?;
    let one_silent = time_until_serving(kind, program, &configs[1..]).await?;
    Ok([three_new, three_restarted, one_away, one_silent])
}

/// Starts the members simultaneously and kills them once all are serving. Returns the time that took.
async fn time_until_serving(kind: Kind, program: &Path, configs: &[NodeConfig]) -> Result<Duration, ServerError> {
    let started = Instant::now();
    let mut waiting = JoinSet::new();
    for config in configs {
        let parent = config.data.parent().unwrap_or(&config.data);
        let mut member = Server::start_member(kind, program, parent, config)?;
        waiting.spawn(async move { member.wait_for_readyz().await.map(|()| member) });
    }
    let mut serving = Vec::new();
    while let Some(member) = waiting.join_next().await {
        serving.push(member.map_err(|error| ServerError::Start { kind, error: io::Error::other(error) })??);
    }
    Ok(started.elapsed())
}

/// Opens a port with a full listen backlog. The kernel drops further connection attempts, as if the host were down.
async fn black_hole(address: SocketAddr) -> io::Result<(TcpListener, Vec<TcpStream>)> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(address)?;
    let listener = socket.listen(1)?;
    let mut queued = Vec::new();
    while let Ok(result) = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
        queued.push(result?);
    }
    Ok((listener, queued))
}

/// Renders one row per kind of start: detcd's and etcd's times in seconds, and the ratio of their medians.
pub fn table(rounds: &[(Kind, Vec<[Duration; STARTS.len()]>)]) -> String {
    let kinds = rounds.iter().map(|(kind, _)| format!(" {kind} s |")).collect::<String>();
    let mut table = format!("| start |{kinds} ratio |\n|---|{}--:|\n", "--:|".repeat(rounds.len()));
    for (start, name) in STARTS.iter().enumerate() {
        let spreads = rounds.iter().filter_map(|(_, rounds)| {
            let seconds: Vec<f64> = rounds.iter().map(|times| times[start].as_secs_f64()).collect();
            Spread::of(&seconds)
        });
        let spreads: Vec<Spread> = spreads.collect();
        let format_spread = |Spread { median, min, max }: &Spread| format!(" {median:.2} ({min:.2}–{max:.2}) |");
        let times: String = spreads.iter().map(format_spread).collect();
        let ratio = match &spreads[..] {
            [detcd, etcd] => format!("{:.2}", detcd.median / etcd.median),
            _ => "–".to_owned(),
        };
        table.push_str(&format!("| {name} |{times} {ratio} |\n"));
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn black_hole_port_accepts_no_connections() {
        let address = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port");
        let _black_hole = black_hole(address).await.expect("the port is free");
        assert!(timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.is_err());
    }

    #[test]
    fn table_shows_ratio_of_medians() {
        let times = |seconds: [u64; 3]| seconds.map(|seconds| [Duration::from_secs(seconds); STARTS.len()]).to_vec();
        let table = table(&[(Kind::Detcd, times([3, 1, 9])), (Kind::Etcd, times([2, 2, 1]))]);
        assert!(table.contains("| three new | 3.00 (1.00–9.00) | 2.00 (1.00–2.00) | 1.50 |\n"), "{table}");
        assert_eq!(table.lines().count(), 2 + STARTS.len());
    }
}
