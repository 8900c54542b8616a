//! Resolves host names on dedicated threads.
//!
//! The system resolver blocks, for a minute or more if the name servers do not respond. Each name being resolved gets
//! one thread, shared by all its callers, so one slow name never delays another. A caller can time out: the abandoned
//! lookup continues in the background, and does not delay process exit.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use detcd_server::resolv_conf;
use domain::resolv::StubResolver;
use domain::resolv::stub::conf::ResolvConf;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// The limit on concurrent lookups. Further lookups fail immediately.
const NAMES_MAX: usize = 64;
/// The most names returned for one address.
const NAMES_OF_ONE_MAX: usize = 256;
/// The delay before a failed lookup is retried, as in etcd.
const PAUSE: Duration = Duration::from_secs(1);

/// The addresses of a name, or the lookup error. `None` while the lookup is in flight.
type Answer = Option<Result<Vec<SocketAddr>, (io::ErrorKind, String)>>;

/// A DNS resolver. Clones share in-flight lookups.
#[derive(Clone, Debug)]
pub(crate) struct Names {
    asked: Arc<Mutex<BTreeMap<String, watch::Receiver<Answer>>>>,
    /// Limits concurrent reverse lookups.
    reverse: Arc<Semaphore>,
    /// The name servers for PTR queries. `None` uses the system's configuration at the time of the query.
    servers: Option<ResolvConf>,
}

impl Default for Names {
    fn default() -> Self {
        Self { asked: Arc::default(), reverse: Arc::new(Semaphore::new(NAMES_MAX)), servers: None }
    }
}

impl Names {
    /// Resolves a `host:port` within the timeout.
    pub(crate) async fn find(&self, place: &str, patience: Duration) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = place.parse() {
            return Ok(vec![address]);
        }
        let end = Instant::now() + patience;
        let mut answer = self.ask(place)?;
        let answer = match timeout_at(end, answer.wait_for(Option::is_some)).await {
            Ok(Ok(answer)) => answer.clone(),
            Ok(Err(_)) => None,
            Err(_) => {
                let text = format!("no name server has told what {place} stands for in time");
                return Err(io::Error::new(io::ErrorKind::TimedOut, text));
            }
        };
        let found = answer.unwrap_or_else(|| Err((io::ErrorKind::Other, "the lookup ended".to_owned())));
        found.map_err(|(kind, text)| io::Error::new(kind, format!("cannot look up {place}: {text}")))
    }

    /// Reverse-resolves an address within the timeout. The system resolver consults the hosts file, but returns only
    /// one name.
    pub(crate) async fn name_of(&self, address: IpAddr, patience: Duration) -> Option<String> {
        let (tell, answer) = tokio::sync::oneshot::channel();
        let place = Arc::clone(&self.reverse).try_acquire_owned().ok()?;
        let looking = move || {
            // The caller may have timed out.
            let _ = tell.send(dns_lookup::lookup_addr(&address).ok());
            drop(place);
        };
        thread::Builder::new().name("detcd-name".to_owned()).spawn(looking).ok()?;
        let name = timeout(patience, answer).await.ok()?.ok()??;
        // An address without a name resolves to its own text form.
        Some(name.trim_end_matches('.').to_owned()).filter(|name| name.parse::<IpAddr>().is_err())
    }

    /// Queries a name server for all names (PTR records) of an address, within the timeout.
    pub(crate) async fn names_of(&self, address: IpAddr, patience: Duration) -> Vec<String> {
        let Ok(_place) = self.reverse.try_acquire() else { return Vec::new() };
        let resolver = StubResolver::from_conf(self.servers.clone().unwrap_or_else(resolv_conf::system));
        let Ok(Ok(found)) = timeout(patience, resolver.lookup_addr(address)).await else { return Vec::new() };
        found.iter().take(NAMES_OF_ONE_MAX).map(|name| name.to_string()).collect()
    }

    /// Returns one address for each `host:port` that resolves. Failed lookups are retried until the timeout, because a
    /// container's name may appear only after it has started.
    pub(crate) async fn find_all(&self, places: Vec<String>, patience: Duration) -> BTreeMap<String, SocketAddr> {
        let end = Instant::now() + patience;
        let asking = places.into_iter().map(|place| async move {
            loop {
                let left = end.saturating_duration_since(Instant::now());
                match self.find(&place, left).await {
                    Ok(addresses) => return addresses.first().map(|address| (place, *address)),
                    Err(error) => tracing::warn!(%error, "failed to resolve URL Host"),
                }
                if end <= Instant::now() + PAUSE {
                    return None;
                }
                sleep(PAUSE).await;
            }
        });
        futures_util::future::join_all(asking).await.into_iter().flatten().collect()
    }

    /// Starts a lookup, or joins the one in flight for the same name. Returns the receiver for its result.
    fn ask(&self, place: &str) -> io::Result<watch::Receiver<Answer>> {
        let mut asked = self.lock();
        if let Some(answer) = asked.get(place) {
            return Ok(answer.clone());
        }
        if asked.len() == NAMES_MAX {
            return Err(io::Error::new(io::ErrorKind::WouldBlock, "too many names are being looked up"));
        }
        let (tell, answer) = watch::channel(None);
        let (names, name) = (self.clone(), place.to_owned());
        thread::Builder::new().name("detcd-name".to_owned()).spawn(move || {
            let found = name.to_socket_addrs().map(Vec::from_iter).map_err(|error| (error.kind(), error.to_string()));
            names.lock().remove(&name);
            tell.send_replace(Some(found));
        })?;
        asked.insert(place.to_owned(), answer.clone());
        Ok(answer)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, watch::Receiver<Answer>>> {
        self.asked.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use domain::resolv::stub::conf::{ServerConf, Transport};
    use tokio::net::UdpSocket;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(20);

    impl Names {
        /// A resolver backed by a local mock name server that returns `names` for every address.
        pub(crate) async fn told(names: &'static [&'static str]) -> Self {
            let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let mut conf = ResolvConf::new();
            conf.servers.push(ServerConf::new(socket.local_addr().unwrap(), Transport::UdpTcp));
            conf.finalize();
            tokio::spawn(async move {
                let mut asked = [0; 1232];
                loop {
                    let (len, from) = socket.recv_from(&mut asked).await.unwrap();
                    socket.send_to(&answer(&asked[..len], names), from).await.unwrap();
                }
            });
            Self { servers: Some(conf), ..Self::default() }
        }
    }

    /// Builds the response to a PTR query.
    fn answer(asked: &[u8], names: &[&str]) -> Vec<u8> {
        const HEAD: usize = 12;
        let name = asked[HEAD..].iter().position(|byte| *byte == 0).unwrap() + 1;
        let mut answer = asked[..HEAD + name + 4].to_vec();
        answer[2..HEAD].copy_from_slice(&[0x81, 0x80, 0, 1, 0, u8::try_from(names.len()).unwrap(), 0, 0, 0, 0]);
        for name in names {
            let labels =
                name.split('.').flat_map(|label| [&[u8::try_from(label.len()).unwrap()], label.as_bytes()].concat());
            let name: Vec<u8> = labels.chain([0]).collect();
            // A pointer to the queried name, type PTR, class IN, TTL 60.
            answer.extend([0xc0, 0x0c, 0, 12, 0, 1, 0, 0, 0, 60, 0, u8::try_from(name.len()).unwrap()]);
            answer.extend(name);
        }
        answer
    }

    #[tokio::test]
    async fn a_name_server_tells_all_names_of_an_address() {
        let names = Names::told(&["m0.clients.example", "m0.peers.example"]).await;
        let found = names.names_of("192.0.2.1".parse().unwrap(), PATIENCE).await;
        assert_eq!(found, ["m0.clients.example", "m0.peers.example"]);
        assert!(Names::told(&[]).await.names_of("2001:db8::1".parse().unwrap(), PATIENCE).await.is_empty());
    }

    #[tokio::test]
    async fn addresses_need_no_lookup_and_names_get_one() {
        let names = Names::default();
        let literal = names.find("[::1]:7", Duration::ZERO).await.unwrap();
        assert_eq!(literal, ["[::1]:7".parse().unwrap()]);
        let local = names.find("localhost:7", PATIENCE).await.unwrap();
        assert!(local.iter().all(|address| address.ip().is_loopback() && address.port() == 7), "{local:?}");
        assert!(names.lock().is_empty(), "what was found is not kept");
        let found = names.find_all(vec!["localhost:8".to_owned(), "127.0.0.1:9".to_owned()], PATIENCE).await;
        assert_eq!(found.keys().collect::<Vec<_>>(), ["127.0.0.1:9", "localhost:8"]);
    }

    #[tokio::test]
    async fn who_asks_for_the_same_name_waits_for_the_same_answer_and_others_do_not() {
        let names = Names::default();
        // Simulates a hung lookup.
        let (tell, answer) = watch::channel(None);
        names.lock().insert("slow:1".to_owned(), answer);
        let late = names.find("slow:1", Duration::from_millis(1)).await.unwrap_err();
        assert_eq!(late.kind(), io::ErrorKind::TimedOut);
        names.find("localhost:1", PATIENCE).await.unwrap();
        let waiting = (names.find("slow:1", PATIENCE), names.find("slow:1", PATIENCE));
        let address: SocketAddr = "127.0.0.1:1".parse().unwrap();
        let (first, second, _) = tokio::join!(waiting.0, waiting.1, async { tell.send(Some(Ok(vec![address]))) });
        assert_eq!((first.unwrap(), second.unwrap()), (vec![address], vec![address]));
    }

    #[tokio::test]
    async fn only_so_many_names_are_looked_up_at_once() {
        let names = Names::default();
        let (_tell, answer) = watch::channel(None);
        names.lock().extend((0..NAMES_MAX).map(|at| (format!("slow-{at}:1"), answer.clone())));
        assert_eq!(names.find("localhost:1", PATIENCE).await.unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}
