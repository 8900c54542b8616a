//! The host properties that affect startup: the file descriptor budget and the check for unsupported architectures.

use crate::peer::limits::CONNECTIONS_MAX;

/// Properties of the host, as detected by the caller.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Machine {
    /// The architecture under its Go name ([`go_arch`]).
    pub arch: String,
    /// `ETCD_UNSUPPORTED_ARCH`, if set.
    pub unsupported_arch: Option<String>,
    /// The file descriptor limit of this process.
    pub fd_limit: u64,
}

/// The minimum number of descriptors reserved for files and peers; the rest is for clients. A member whose limit is not
/// higher than this refuses to start.
pub const FDS_RESERVED: u64 = 150;
/// The part of the reserve that this member opens itself: files and outgoing peer connections.
const FDS_OWN: u64 = 86;
/// Maximum number of connections to the metrics port. Only a few monitoring clients are expected.
const MONITORS_MAX: u64 = 64;

/// Limits on accepted connections, so that the WAL, snapshots and store copies can always be opened.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ConnectionLimits {
    /// Maximum number of client connections.
    pub clients: u64,
    /// Maximum number of incoming peer connections. One peer uses about ten.
    pub peers: u64,
}

impl ConnectionLimits {
    /// Splits a descriptor limit. One eighth is reserved for files and peers, up to the most that they can use.
    #[must_use]
    pub fn for_fd_limit(fd_limit: u64) -> Self {
        let reserved = (fd_limit / 8).clamp(FDS_RESERVED, FDS_OWN + CONNECTIONS_MAX as u64);
        Self { clients: fd_limit.saturating_sub(reserved), peers: reserved - FDS_OWN }
    }

    /// Moves some client slots to monitoring connections, which then succeed even when clients hold all other slots.
    /// Returns the number moved.
    pub fn reserve_for_monitoring(&mut self) -> u64 {
        let monitors = (self.clients / 16).clamp(1, MONITORS_MAX);
        self.clients = self.clients.saturating_sub(monitors).max(1);
        monitors
    }
}

/// The result of the architecture check.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ArchitectureSupport {
    Supported,
    /// Unsupported, but allowed by `ETCD_UNSUPPORTED_ARCH`.
    Overridden,
    /// The member refuses to start.
    Unsupported,
}

impl Machine {
    /// Whether a member may run on this architecture.
    #[must_use]
    pub fn architecture_support(&self) -> ArchitectureSupport {
        match self.arch.as_str() {
            "amd64" | "arm64" | "ppc64le" | "s390x" => ArchitectureSupport::Supported,
            arch if self.unsupported_arch.as_deref() == Some(arch) => ArchitectureSupport::Overridden,
            _ => ArchitectureSupport::Unsupported,
        }
    }
}

/// Maps a Rust architecture name (`std::env::consts::ARCH`) to its Go name.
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
    fn descriptors_are_reserved_for_files_and_peers() {
        let limits = |fd_limit| {
            let ConnectionLimits { clients, peers } = ConnectionLimits::for_fd_limit(fd_limit);
            (clients, peers)
        };
        assert_eq!([151, 1_024, 4_096].map(limits), [(1, 64), (874, 64), (3_584, 426)]);
        assert_eq!(limits(1 << 20), ((1 << 20) - 1_110, 1_024));
        assert_eq!(limits(u64::MAX).1, 1_024);
        let with_monitoring = |fd_limit| {
            let mut connections = ConnectionLimits::for_fd_limit(fd_limit);
            let monitors = connections.reserve_for_monitoring();
            (connections.clients, monitors)
        };
        assert_eq!([151, 1_024, 4_096].map(with_monitoring), [(1, 1), (820, 54), (3_520, 64)]);
    }

    #[test]
    fn unsupported_arch_override_must_match_the_architecture() {
        let support = |arch: &str, allowed: Option<&str>| {
            Machine { arch: arch.to_owned(), unsupported_arch: allowed.map(str::to_owned), fd_limit: 1024 }
                .architecture_support()
        };
        assert_eq!(support("amd64", None), ArchitectureSupport::Supported);
        assert_eq!(support("s390x", Some("riscv64")), ArchitectureSupport::Supported);
        assert_eq!(support("riscv64", None), ArchitectureSupport::Unsupported);
        assert_eq!(support("riscv64", Some("amd64")), ArchitectureSupport::Unsupported);
        assert_eq!(support("riscv64", Some("riscv64")), ArchitectureSupport::Overridden);
        assert_eq!(go_arch("x86_64"), "amd64");
        assert_eq!(go_arch("riscv64"), "riscv64");
    }
}
