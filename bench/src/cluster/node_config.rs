//! A member's name, addresses, data directory and cluster, and the corresponding command-line arguments.

use std::array;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use super::server::Kind;

/// Flags passed to both etcd and detcd, in addition to the addresses and the data directory.
pub const COMMON_FLAGS: [&str; 3] =
    ["--log-level=error", "--snapshot-count=100000", "--quota-backend-bytes=8589934592"];

/// The configuration of one member.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NodeConfig {
    pub name: String,
    /// Client listen address.
    pub client: SocketAddr,
    /// Peer listen address.
    pub peer: SocketAddr,
    /// Data directory.
    pub data: PathBuf,
    /// The value of `--initial-cluster`.
    pub cluster: String,
    /// Certificate and key files, if clients connect over TLS.
    pub tls: Option<[PathBuf; 2]>,
    /// Certificate and key files, if peers use mutual TLS. The certificate is its own CA.
    pub peer_tls: Option<[PathBuf; 2]>,
    /// All other flags. Defaults to [`COMMON_FLAGS`].
    pub flags: Vec<String>,
}

impl NodeConfig {
    /// The configuration of a single-member cluster.
    pub fn standalone(data: PathBuf) -> io::Result<Self> {
        let [(client, peer)] = free_addresses()?;
        Ok(Self {
            name: "default".to_owned(),
            client,
            peer,
            data,
            cluster: format!("default=http://{peer}"),
            tls: None,
            peer_tls: None,
            flags: COMMON_FLAGS.map(str::to_owned).into(),
        })
    }

    /// The configurations of a new cluster, with data directories under `parent`.
    pub fn new_cluster<const N: usize>(parent: &Path) -> io::Result<[Self; N]> {
        let addresses = free_addresses::<N>()?;
        let names: [String; N] = array::from_fn(|i| format!("m{}", i + 1));
        let entry = |(name, (_, peer)): (&String, &(SocketAddr, SocketAddr))| format!("{name}=http://{peer}");
        let cluster = names.iter().zip(&addresses).map(entry).collect::<Vec<_>>().join(",");
        Ok(array::from_fn(|i| {
            let (name, (client, peer)) = (names[i].clone(), addresses[i]);
            Self {
                data: parent.join(&name),
                name,
                client,
                peer,
                cluster: cluster.clone(),
                tls: None,
                peer_tls: None,
                flags: COMMON_FLAGS.map(str::to_owned).into(),
            }
        }))
    }

    /// Switches clients and peers to TLS. Every member needs the same certificate and key files.
    pub fn with_tls(self, files: &[PathBuf; 2]) -> Self {
        let cluster = self.cluster.replace("=http://", "=https://");
        Self { cluster, tls: Some(files.clone()), peer_tls: Some(files.clone()), ..self }
    }

    /// The server's command-line arguments.
    pub fn arguments(&self, kind: Kind) -> Vec<String> {
        let Self { name, client, peer, data, cluster, tls, peer_tls, flags } = self;
        let [scheme, peer_scheme] = [tls, peer_tls].map(|files| if files.is_some() { "https" } else { "http" });
        let data_dir = format!("--data-dir={}", data.display());
        if kind == Kind::Floor {
            return vec![data_dir, format!("--listen={client}")];
        }
        let mut arguments = vec![
            data_dir,
            format!("--name={name}"),
            format!("--listen-client-urls={scheme}://{client}"),
            format!("--advertise-client-urls={scheme}://{client}"),
            format!("--listen-peer-urls={peer_scheme}://{peer}"),
            format!("--initial-advertise-peer-urls={peer_scheme}://{peer}"),
            format!("--initial-cluster={cluster}"),
        ];
        arguments.extend_from_slice(flags);
        if let Some([certificate, key]) = peer_tls {
            let files = [("cert", certificate), ("key", key), ("trusted-ca", certificate)];
            arguments.extend(files.map(|(flag, file)| format!("--peer-{flag}-file={}", file.display())));
            arguments.push("--peer-client-cert-auth=true".to_owned());
        }
        if let Some([certificate, key]) = tls {
            arguments
                .extend([format!("--cert-file={}", certificate.display()), format!("--key-file={}", key.display())]);
        }
        arguments
    }
}

/// Finds pairs of unused loopback addresses.
fn free_addresses<const N: usize>() -> io::Result<[(SocketAddr, SocketAddr); N]> {
    let mut listeners = Vec::new();
    let mut next_free = || -> io::Result<SocketAddr> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr();
        // Keep the listener open until all ports are chosen, so that none is chosen twice.
        listeners.push(listener);
        address
    };
    let mut pairs = [(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), SocketAddr::from((Ipv4Addr::LOCALHOST, 0))); N];
    for pair in &mut pairs {
        *pair = (next_free()?, next_free()?);
    }
    Ok(pairs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_and_detcd_get_the_same_arguments() {
        let config = NodeConfig::standalone("d".into()).expect("free ports");
        assert_ne!(config.client, config.peer);
        let etcd = config.arguments(Kind::Etcd);
        assert_eq!(etcd, config.arguments(Kind::Detcd));
        assert!(etcd.contains(&format!("--initial-cluster=default=http://{}", config.peer)));
        assert!(etcd.contains(&"--snapshot-count=100000".to_owned()));
        let floor = config.arguments(Kind::Floor);
        assert_eq!(floor, ["--data-dir=d".to_owned(), format!("--listen={}", config.client)]);
    }

    #[test]
    fn members_share_initial_cluster_but_not_ports_or_directories() {
        let configs = NodeConfig::new_cluster::<3>(Path::new("p")).expect("free ports");
        for (i, config) in configs.iter().enumerate() {
            assert_eq!(config.cluster, configs[0].cluster);
            assert!(config.cluster.contains(&format!("{}=http://{}", config.name, config.peer)));
            for other in &configs[..i] {
                assert!(config.client != other.client && config.peer != other.peer && config.data != other.data);
            }
        }
    }
}
