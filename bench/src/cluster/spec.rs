//! Which server to start, and with which command line. etcd and detcd get identical arguments.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use detcd_launcher::{MemberFlags, free_port};

use crate::load::access::{Access, Certificate};

/// The flags of a member, in addition to its addresses and data directory, unless a scenario replaces them.
pub const COMMON_FLAGS: [&str; 3] =
    ["--log-level=error", "--snapshot-count=100000", "--quota-backend-bytes=8589934592"];

/// The servers that are compared.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Kind {
    Detcd,
    Etcd,
    /// The baseline server, which only persists puts.
    Floor,
}

impl Kind {
    pub const ALL: [Self; 3] = [Self::Detcd, Self::Etcd, Self::Floor];
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Detcd => "detcd",
            Self::Etcd => "etcd",
            Self::Floor => "floor",
        })
    }
}

/// The first line of the program's `--version` output.
pub fn version(program: &Path) -> io::Result<String> {
    let output = Command::new(program).arg("--version").stdin(Stdio::null()).output();
    let output = output.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", program.display())))?;
    Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned())
}

/// What a cluster consists of.
#[derive(Clone, Debug)]
pub struct ClusterSpec {
    pub kind: Kind,
    pub program: PathBuf,
    /// Parent of the cluster's temporary directory.
    pub parent: PathBuf,
    pub members: usize,
    /// Whether clients use TLS, and peers mutual TLS.
    pub has_tls: bool,
    pub flags: Vec<String>,
    /// A data directory for the only member, instead of a temporary one. It outlives the cluster.
    pub data: Option<PathBuf>,
}

/// The identity of one member. It stays the same across restarts.
#[derive(Clone, Debug)]
pub struct MemberConfig {
    pub name: String,
    pub client: SocketAddr,
    pub peer: SocketAddr,
    pub data: PathBuf,
}

impl ClusterSpec {
    /// A single plaintext member with the common flags.
    pub fn new(kind: Kind, program: &Path, parent: &Path) -> Self {
        let flags = COMMON_FLAGS.map(str::to_owned).into();
        Self { kind, program: program.into(), parent: parent.into(), members: 1, has_tls: false, flags, data: None }
    }

    /// Gives each member free ports, and a data directory in `directory`.
    pub(super) fn member_configs(&self, directory: &Path) -> Vec<MemberConfig> {
        let free_address = || SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
        let config = |name: String| {
            let data = self.data.clone().unwrap_or_else(|| directory.join(&name));
            MemberConfig { name, client: free_address(), peer: free_address(), data }
        };
        (1..=self.members).map(|number| config(format!("m{number}"))).collect()
    }

    /// Writes a certificate into `directory`, adds the flags that use it, and returns the clients' settings. All
    /// members share the certificate, which is its own CA.
    pub(super) fn set_up_tls(&mut self, directory: &Path) -> io::Result<Access> {
        let identity = Certificate::generate()?;
        let [certificate, key] = identity.save(directory)?;
        for name in ["cert", "peer-cert", "peer-trusted-ca"] {
            self.flags.push(format!("--{name}-file={}", certificate.display()));
        }
        for name in ["key", "peer-key"] {
            self.flags.push(format!("--{name}-file={}", key.display()));
        }
        self.flags.push("--peer-client-cert-auth=true".to_owned());
        Ok(identity.access)
    }

    /// The command that starts `member`, which is one of `all`.
    pub(super) fn command(&self, member: &MemberConfig, all: &[MemberConfig]) -> Command {
        let mut command = Command::new(&self.program);
        if self.kind == Kind::Floor {
            command.arg("--data-dir").arg(&member.data).arg(format!("--listen={}", member.client));
            return command;
        }
        let url = |address| format!("{}://{address}", if self.has_tls { "https" } else { "http" });
        let entries: Vec<String> = all.iter().map(|other| format!("{}={}", other.name, url(other.peer))).collect();
        let flags = MemberFlags {
            name: &member.name,
            data_dir: &member.data,
            client_url: &url(member.client),
            peer_url: &url(member.peer),
            initial_cluster: &entries.join(","),
        };
        flags.add_to(&mut command);
        command.args(&self.flags);
        command
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_and_detcd_get_the_same_arguments() {
        let spec = |kind| ClusterSpec { members: 3, ..ClusterSpec::new(kind, Path::new("server"), Path::new("p")) };
        let all = spec(Kind::Etcd).member_configs(Path::new("d"));
        let [etcd, detcd] = [Kind::Etcd, Kind::Detcd].map(|kind| format!("{:?}", spec(kind).command(&all[0], &all)));
        assert_eq!(etcd, detcd);
        assert!(etcd.contains(&format!(",m3=http://{}", all[2].peer)) && etcd.contains("--snapshot-count"), "{etcd}");
    }

    #[test]
    fn version_names_a_missing_program() {
        assert!(version(Path::new("/nonexistent/etcd")).unwrap_err().to_string().starts_with("/nonexistent/etcd: "));
    }
}
