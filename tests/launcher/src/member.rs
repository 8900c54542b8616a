//! The ports of a member, and the flags that give it its identity.

use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

/// Ports from here on are below the ephemeral range, so no client socket takes a member's port while it is down.
const FIRST_PORT: u32 = 10_000;
const PORTS: u32 = 20_000;

static NEXT_PORT: AtomicU32 = AtomicU32::new(0);

/// A loopback port without a listener. Concurrent processes start their search at different ports.
pub fn free_port() -> u16 {
    loop {
        let offset = std::process::id() * 64 + NEXT_PORT.fetch_add(1, Ordering::Relaxed);
        let port = u16::try_from(FIRST_PORT + offset % PORTS).expect("the last port fits in u16");
        // Probe by connecting, not listening: a process that another test spawns meanwhile would briefly inherit the
        // socket.
        if TcpStream::connect(("127.0.0.1", port)).is_err() {
            return port;
        }
    }
}

/// The flags that every member needs. It advertises the URLs that it listens on.
#[derive(Clone, Copy, Debug)]
pub struct MemberFlags<'a> {
    pub name: &'a str,
    pub data_dir: &'a Path,
    pub client_url: &'a str,
    pub peer_url: &'a str,
    pub initial_cluster: &'a str,
}

impl MemberFlags<'_> {
    pub fn add_to(self, command: &mut Command) {
        command
            .args(["--name", self.name, "--data-dir"])
            .arg(self.data_dir)
            .args(["--listen-client-urls", self.client_url, "--advertise-client-urls", self.client_url])
            .args(["--listen-peer-urls", self.peer_url, "--initial-advertise-peer-urls", self.peer_url])
            .arg(format!("--initial-cluster={}", self.initial_cluster));
    }
}
