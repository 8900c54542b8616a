//! The machine as far as a start depends on it, and the gate for architectures that nobody has tried.

use crate::peer::limits::CONNECTIONS_MAX;

/// What the caller found out about this machine.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Machine {
    /// The architecture by Go's name ([`go_arch`]).
    pub arch: String,
    /// `ETCD_UNSUPPORTED_ARCH`, if set.
    pub unsupported_arch: Option<String>,
    /// How many file descriptors this process may hold.
    pub fd_limit: u64,
}

/// Descriptors that are kept for files and members at least; the rest is for clients. A member that may open no more does not start.
pub const FDS_RESERVED: u64 = 150;
/// Of those, what this member opens itself: files, and connections to other members.
const FDS_OWN: u64 = 86;
/// Connections to the port for metrics: a few programs watch a member.
const MONITORS_MAX: u64 = 64;

/// How many connections are taken, so that the log, snapshots and copies can be opened whoever connects.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Connections {
    /// Those of clients.
    pub clients: u64,
    /// Those of other members. One has about ten of them.
    pub peers: u64,
}

impl Connections {
    /// What fits into a limit of descriptors: an eighth is kept for files and members, as long as they can use it.
    #[must_use]
    pub fn within(fd_limit: u64) -> Self {
        let reserved = (fd_limit / 8).clamp(FDS_RESERVED, FDS_OWN + CONNECTIONS_MAX as u64);
        Self { clients: fd_limit.saturating_sub(reserved), peers: reserved - FDS_OWN }
    }

    /// Sets some of the clients' places apart for those who watch the member: they get in when clients hold all others. How many.
    pub fn set_apart_monitors(&mut self) -> u64 {
        let monitors = (self.clients / 16).clamp(1, MONITORS_MAX);
        self.clients = self.clients.saturating_sub(monitors).max(1);
        monitors
    }
}

/// What the gate says.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ArchitectureSupport {
    /// A supported architecture.
    Supported,
    /// Not supported, but the operator insists.
    AtOwnRisk,
    /// Not supported.
    Closed,
}

impl Machine {
    /// Whether this architecture may run.
    #[must_use]
    pub fn gate(&self) -> ArchitectureSupport {
        match self.arch.as_str() {
            "amd64" | "arm64" | "ppc64le" | "s390x" => ArchitectureSupport::Supported,
            arch if self.unsupported_arch.as_deref() == Some(arch) => ArchitectureSupport::AtOwnRisk,
            _ => ArchitectureSupport::Closed,
        }
    }
}

/// Go's name of an architecture from Rust's (`std::env::consts::ARCH`).
#[must_use]
pub fn go_arch(rust_arch: &str) -> &str {
    match rust_arch {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        "powerpc64" if cfg!(target_endian = "little") => "ppc64le",
        "powerpc64" => "ppc64",
        "loongarch64" => "loong64",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_and_members_keep_their_descriptors() {
        let of = |fd_limit| {
            let Connections { clients, peers } = Connections::within(fd_limit);
            (clients, peers)
        };
        assert_eq!([151, 1_024, 4_096].map(of), [(1, 64), (874, 64), (3_584, 426)]);
        assert_eq!(of(1 << 20), ((1 << 20) - 1_110, 1_024));
        assert_eq!(of(u64::MAX).1, 1_024);
        let monitored = |fd_limit| {
            let mut connections = Connections::within(fd_limit);
            let monitors = connections.set_apart_monitors();
            (connections.clients, monitors)
        };
        assert_eq!([151, 1_024, 4_096].map(monitored), [(1, 1), (820, 54), (3_520, 64)]);
    }

    #[test]
    fn only_the_named_architecture_opens_the_gate() {
        let gate = |arch: &str, asked: Option<&str>| {
            Machine { arch: arch.to_owned(), unsupported_arch: asked.map(str::to_owned), fd_limit: 1024 }.gate()
        };
        assert_eq!(gate("amd64", None), ArchitectureSupport::Supported);
        assert_eq!(gate("s390x", Some("riscv64")), ArchitectureSupport::Supported);
        assert_eq!(gate("riscv64", None), ArchitectureSupport::Closed);
        assert_eq!(gate("riscv64", Some("amd64")), ArchitectureSupport::Closed);
        assert_eq!(gate("riscv64", Some("riscv64")), ArchitectureSupport::AtOwnRisk);
        assert_eq!(go_arch("x86_64"), "amd64");
        assert_eq!(go_arch("riscv64"), "riscv64");
    }
}
