//! Measures the time from starting three member processes until all of them serve.
//!
//! The members start simultaneously: on empty directories, then again after being killed, then with one member missing.
//! The missing member never returns, like a lost machine: its port is either closed or drops connection attempts. A
//! member is serving once `/readyz` succeeds, which requires a linearizable read.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;

use super::{Measured, Scenario};
use crate::cluster::{Cluster, ClusterSpec, Kind};
use crate::report::results::figure;

/// If a connection attempt takes this long, the listen backlog is considered full.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
const MEMBERS: usize = 3;

/// The scenario of `detcd-starts`. `spec` returns a server's binary and directory.
pub fn scenario<'a>(spec: impl Fn(Kind) -> ClusterSpec + 'a) -> Scenario<'a> {
    let description = "seconds from starting the members of a three-member cluster until `/readyz` succeeds on all.";
    Scenario::new("start", description, move |kind| measure(ClusterSpec { members: MEMBERS, ..spec(kind) }))
}

async fn measure(spec: ClusterSpec) -> Measured {
    let mut figures = Vec::new();
    let mut cluster = Cluster::new(spec.clone())?;
    for (name, first_member) in [("three new", 0), ("three restarted", 0), ("restarted, one away", 1)] {
        figures.push(figure(name, 2, cluster.start_until_ready(first_member..MEMBERS).await?.as_secs_f64()));
        (0..MEMBERS).for_each(|member| cluster.kill(member));
    }
    let mut cluster = Cluster::new(spec)?;
    let _black_hole = black_hole(cluster.configs()[0].peer).await?;
    figures.push(figure("new, one silent", 2, cluster.start_until_ready(1..MEMBERS).await?.as_secs_f64()));
    Ok(figures)
}

/// Opens a port with a full listen backlog. The kernel drops further connection attempts, as if the host were down.
async fn black_hole(address: SocketAddr) -> io::Result<(TcpListener, Vec<TcpStream>)> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    let listener = socket.listen(1)?;
    let mut queued = Vec::new();
    while let Ok(result) = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
        queued.push(result?);
    }
    Ok((listener, queued))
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
}
