//! Resolves host names on dedicated threads.
//!
//! The system resolver blocks, for a minute or more if the name servers do not respond. Each name being resolved gets
//! one thread, shared by all its callers, so one slow name never delays another. A caller can time out: the abandoned
//! lookup continues in the background, and does not delay process exit.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use detcd_common::resolv_conf;
use domain::resolv::StubResolver;
use domain::resolv::stub::conf::ResolvConf;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::platform::worker_threads::spawn_thread;

/// The limit on concurrent lookups. Further lookups fail immediately.
const LOOKUPS_MAX: usize = 64;
/// The most names returned for one address.
const NAMES_PER_ADDRESS_MAX: usize = 256;
/// The delay before a failed lookup is retried, as in etcd.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The addresses of a name, or the lookup error. `None` while the lookup is in flight.
type LookupResult = Option<Result<Vec<SocketAddr>, (io::ErrorKind, String)>>;

/// A DNS resolver. Clones share in-flight lookups.
#[derive(Clone, Debug)]
pub(crate) struct Resolver {
    in_flight: Arc<Mutex<BTreeMap<String, watch::Receiver<LookupResult>>>>,
    /// Limits concurrent reverse lookups.
    reverse_permits: Arc<Semaphore>,
    /// The name servers for PTR queries. `None` uses the system's configuration at the time of the query.
    servers: Option<ResolvConf>,
}

impl Default for Resolver {
    fn default() -> Self {
        Self { in_flight: Arc::default(), reverse_permits: Arc::new(Semaphore::new(LOOKUPS_MAX)), servers: None }
    }
}

impl Resolver {
    /// Resolves a `host:port` within the timeout.
    pub(crate) async fn resolve(&self, host_port: &str, timeout: Duration) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = host_port.parse() {
            return Ok(vec![address]);
        }
        let deadline = Instant::now() + timeout;
        let mut result = self.start_lookup(host_port)?;
        let result = match timeout_at(deadline, result.wait_for(Option::is_some)).await {
            Ok(Ok(value)) => value.clone(),
            Ok(Err(_)) => None,
            Err(_) => {
                let text = format!("timed out resolving {host_port}");
                return Err(io::Error::new(io::ErrorKind::TimedOut, text));
            }
        };
        let result = result.unwrap_or_else(|| Err((io::ErrorKind::Other, "the lookup was aborted".to_owned())));
        result.map_err(|(kind, text)| io::Error::new(kind, format!("failed to resolve {host_port}: {text}")))
    }

    /// Reverse-resolves an address within the timeout. The system resolver consults the hosts file, but returns only
    /// one name.
    pub(crate) async fn reverse_lookup(&self, address: IpAddr, time_limit: Duration) -> Option<String> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let permit = Arc::clone(&self.reverse_permits).try_acquire_owned().ok()?;
        let lookup = move || {
            // The caller may have timed out.
            let _ = sender.send(dns_lookup::lookup_addr(&address).ok());
            drop(permit);
        };
        spawn_thread("detcd-name", lookup).ok()?;
        let name = timeout(time_limit, receiver).await.ok()?.ok()??;
        // An address without a name resolves to its own text form.
        Some(name.trim_end_matches('.').to_owned()).filter(|name| name.parse::<IpAddr>().is_err())
    }

    /// Queries a name server for all names (PTR records) of an address, within the timeout.
    pub(crate) async fn lookup_ptr(&self, address: IpAddr, time_limit: Duration) -> Vec<String> {
        let Ok(_permit) = self.reverse_permits.try_acquire() else { return Vec::new() };
        let resolver = StubResolver::from_conf(self.servers.clone().unwrap_or_else(resolv_conf::system));
        let Ok(Ok(records)) = timeout(time_limit, resolver.lookup_addr(address)).await else { return Vec::new() };
        records.iter().take(NAMES_PER_ADDRESS_MAX).map(|name| name.to_string()).collect()
    }

    /// Returns one address for each `host:port` that resolves. Failed lookups are retried until the timeout, because a
    /// container's name may appear only after it has started.
    pub(crate) async fn resolve_all(&self, host_ports: Vec<String>, timeout: Duration) -> BTreeMap<String, SocketAddr> {
        let deadline = Instant::now() + timeout;
        let lookups = host_ports.into_iter().map(|host_port| async move {
            loop {
                let remaining = deadline.saturating_duration_since(Instant::now());
                match self.resolve(&host_port, remaining).await {
                    Ok(addresses) => return addresses.first().map(|address| (host_port, *address)),
                    Err(error) => tracing::warn!(%error, "failed to resolve URL Host"),
                }
                if deadline <= Instant::now() + RETRY_DELAY {
                    return None;
                }
                sleep(RETRY_DELAY).await;
            }
        });
        futures_util::future::join_all(lookups).await.into_iter().flatten().collect()
    }

    /// Starts a lookup, or joins the one in flight for the same name. Returns the receiver for its result.
    fn start_lookup(&self, host_port: &str) -> io::Result<watch::Receiver<LookupResult>> {
        let mut in_flight = self.lock();
        if let Some(receiver) = in_flight.get(host_port) {
            return Ok(receiver.clone());
        }
        if in_flight.len() == LOOKUPS_MAX {
            return Err(io::Error::new(io::ErrorKind::WouldBlock, "too many concurrent DNS lookups"));
        }
        let (sender, receiver) = watch::channel(None);
        let (resolver, name) = (self.clone(), host_port.to_owned());
        spawn_thread("detcd-name", move || {
            let result = name.to_socket_addrs().map(Vec::from_iter).map_err(|error| (error.kind(), error.to_string()));
            resolver.lock().remove(&name);
            sender.send_replace(Some(result));
        })?;
        in_flight.insert(host_port.to_owned(), receiver.clone());
        Ok(receiver)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, watch::Receiver<LookupResult>>> {
        self.in_flight.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use domain::resolv::stub::conf::{ServerConf, Transport};
    use tokio::net::UdpSocket;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    impl Resolver {
        /// A resolver backed by a local mock name server that returns `names` for every address.
        pub(crate) async fn with_mock_server(names: &'static [&'static str]) -> Self {
            let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let mut conf = ResolvConf::new();
            conf.servers.push(ServerConf::new(socket.local_addr().unwrap(), Transport::UdpTcp));
            conf.finalize();
            tokio::spawn(async move {
                let mut query = [0; 1232];
                loop {
                    let (len, from) = socket.recv_from(&mut query).await.unwrap();
                    socket.send_to(&ptr_response(&query[..len], names), from).await.unwrap();
                }
            });
            Self { servers: Some(conf), ..Self::default() }
        }
    }

    /// Builds the response to a PTR query.
    fn ptr_response(query: &[u8], names: &[&str]) -> Vec<u8> {
        const HEADER_BYTES: usize = 12;
        let name = query[HEADER_BYTES..].iter().position(|byte| *byte == 0).unwrap() + 1;
        let mut response = query[..HEADER_BYTES + name + 4].to_vec();
        response[2..HEADER_BYTES].copy_from_slice(&[
            0x81,
            0x80,
            0,
            1,
            0,
            u8::try_from(names.len()).unwrap(),
            0,
            0,
            0,
            0,
        ]);
        for name in names {
            let labels =
                name.split('.').flat_map(|label| [&[u8::try_from(label.len()).unwrap()], label.as_bytes()].concat());
            let name: Vec<u8> = labels.chain([0]).collect();
            // A pointer to the queried name, type PTR, class IN, TTL 60.
            response.extend([0xc0, 0x0c, 0, 12, 0, 1, 0, 0, 0, 60, 0, u8::try_from(name.len()).unwrap()]);
            response.extend(name);
        }
        response
    }

    #[tokio::test]
    async fn ptr_lookup_returns_all_names_of_an_address() {
        let resolver = Resolver::with_mock_server(&["m0.clients.example", "m0.peers.example"]).await;
        let resolved = resolver.lookup_ptr("192.0.2.1".parse().unwrap(), TIMEOUT).await;
        assert_eq!(resolved, ["m0.clients.example", "m0.peers.example"]);
        assert!(
            Resolver::with_mock_server(&[]).await.lookup_ptr("2001:db8::1".parse().unwrap(), TIMEOUT).await.is_empty()
        );
    }

    #[tokio::test]
    async fn literal_addresses_skip_lookup_and_names_are_resolved() {
        let resolver = Resolver::default();
        let literal = resolver.resolve("[::1]:7", Duration::ZERO).await.unwrap();
        assert_eq!(literal, ["[::1]:7".parse().unwrap()]);
        let local = resolver.resolve("localhost:7", TIMEOUT).await.unwrap();
        assert!(local.iter().all(|address| address.ip().is_loopback() && address.port() == 7), "{local:?}");
        assert!(resolver.lock().is_empty(), "results are not cached");
        let resolved = resolver.resolve_all(vec!["localhost:8".to_owned(), "127.0.0.1:9".to_owned()], TIMEOUT).await;
        assert_eq!(resolved.keys().collect::<Vec<_>>(), ["127.0.0.1:9", "localhost:8"]);
    }

    #[tokio::test]
    async fn slow_lookup_is_shared_and_does_not_block_other_names() {
        let resolver = Resolver::default();
        // Simulates a hung lookup.
        let (sender, receiver) = watch::channel(None);
        resolver.lock().insert("slow:1".to_owned(), receiver);
        let error = resolver.resolve("slow:1", Duration::from_millis(1)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        resolver.resolve("localhost:1", TIMEOUT).await.unwrap();
        let waiting = (resolver.resolve("slow:1", TIMEOUT), resolver.resolve("slow:1", TIMEOUT));
        let address: SocketAddr = "127.0.0.1:1".parse().unwrap();
        let (first, second, _) = tokio::join!(waiting.0, waiting.1, async { sender.send(Some(Ok(vec![address]))) });
        assert_eq!((first.unwrap(), second.unwrap()), (vec![address], vec![address]));
    }

    #[tokio::test]
    async fn concurrent_lookups_are_limited() {
        let resolver = Resolver::default();
        let (_sender, receiver) = watch::channel(None);
        resolver.lock().extend((0..LOOKUPS_MAX).map(|index| (format!("slow-{index}:1"), receiver.clone())));
        assert_eq!(resolver.resolve("localhost:1", TIMEOUT).await.unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}
