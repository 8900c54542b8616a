//! Runs a real detcd process on free loopback ports and connects a client to it. The process is killed when dropped.

use std::fs::File;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use detcd_launcher::MemberFlags;
pub(crate) use detcd_launcher::{Process as Member, free_port};
use detcd_proto::etcdserverpb::kv_client::KvClient;
use tonic::transport::{Channel, Endpoint};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A member's directory, ports and command line. It outlives the member's processes.
pub(crate) struct TestDir {
    pub directory: PathBuf,
    pub client_port: u16,
    pub peer_port: u16,
    /// A shell script that runs before each start, in the same process.
    pub prelude: Option<String>,
    name: String,
    /// `--initial-cluster`, unless this is a single-member cluster.
    cluster: Option<String>,
    /// Extra command-line arguments.
    args: Vec<String>,
}

impl TestDir {
    pub(crate) fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            prelude: None,
            client_port: free_port(),
            peer_port: free_port(),
            name: "a".to_owned(),
            cluster: None,
            args: Vec::new(),
        }
    }

    /// A member of a larger cluster. Its ports must stay reserved even while it is not running.
    pub(crate) fn cluster_member(directory: &Path, name: &str, client_port: u16, peer_port: u16) -> Self {
        std::fs::create_dir_all(directory).unwrap();
        let directory = directory.to_owned();
        Self {
            directory,
            prelude: None,
            client_port,
            peer_port,
            name: name.to_owned(),
            cluster: None,
            args: Vec::new(),
        }
    }

    pub(crate) fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.peer_port)
    }

    /// The member's entry in `--initial-cluster`.
    pub(crate) fn initial_cluster_entry(&self) -> String {
        format!("{}={}", self.name, self.peer_url())
    }

    /// Sets `--initial-cluster` and `--initial-cluster-state` for future starts, replacing any extra arguments.
    pub(crate) fn set_initial_cluster(&mut self, cluster: &str, state: &str) {
        self.cluster = Some(cluster.to_owned());
        self.args = vec![format!("--initial-cluster-state={state}")];
    }

    /// Makes future starts use `args` and no list of initial members.
    pub(crate) fn use_discovery(&mut self, args: &[&str]) {
        self.set_initial_cluster("", "new");
        self.add_args(args);
    }

    /// Blocks until `probe` returns a value. Panics with `message` and the log after a timeout.
    pub(crate) fn wait_for<T>(&self, message: &str, mut probe: impl FnMut() -> Option<T>) -> T {
        let started = Instant::now();
        loop {
            if let Some(found) = probe() {
                return found;
            }
            assert!(started.elapsed() < TIMEOUT, "{message}\n{}", self.log());
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    pub(crate) fn wait_until(&self, message: &str, mut condition: impl FnMut() -> bool) {
        self.wait_for(message, || condition().then_some(()));
    }

    /// Waits until the server log contains `text`.
    pub(crate) async fn wait_for_log(&self, text: &str) {
        let started = Instant::now();
        while !self.log().contains(text) {
            assert!(started.elapsed() < TIMEOUT, "no {text:?} in\n{}", self.log());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits until the metrics contain `text`, and returns them.
    pub(crate) async fn wait_for_metric(&self, text: &str) -> String {
        let started = Instant::now();
        loop {
            let metrics = self.get(self.client_port, "/metrics");
            if metrics.contains(text) {
                return metrics;
            }
            assert!(started.elapsed() < TIMEOUT, "no {text:?} in\n{metrics}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Adds `--force-new-cluster` to future starts.
    pub(crate) fn force_new_cluster(&mut self) {
        self.args.push("--force-new-cluster".to_owned());
    }

    pub(crate) fn with_args(mut self, args: &[&str]) -> Self {
        self.add_args(args);
        self
    }

    /// Adds arguments to future starts.
    pub(crate) fn add_args(&mut self, args: &[&str]) {
        self.args.extend(args.iter().map(|arg| (*arg).to_owned()));
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.directory.join("data")
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.directory.join("log")).unwrap_or_default()
    }

    /// The command that starts the member.
    pub(crate) fn command(&self) -> Command {
        let log = File::options().append(true).create(true).open(self.directory.join("log")).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_detcd"));
        let flags = MemberFlags {
            name: &self.name,
            data_dir: &self.data_dir(),
            client_url: &format!("http://127.0.0.1:{}", self.client_port),
            peer_url: &self.peer_url(),
            initial_cluster: &self.cluster.clone().unwrap_or_else(|| self.initial_cluster_entry()),
        };
        flags.add_to(&mut command);
        command.env_clear().args(&self.args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        command
    }

    /// Like [`TestDir::command`], but runs `script`, such as `ulimit -n 1024`, in a shell first.
    pub(crate) fn command_after_shell(&self, script: &str) -> Command {
        let (plain, log) = (self.command(), File::options().append(true).open(self.directory.join("log")).unwrap());
        let mut command = Command::new("sh");
        command.env_clear().args(["-c", &format!("{script}; exec \"$0\" \"$@\"")]);
        command.arg(plain.get_program()).args(plain.get_args()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        command
    }

    /// Starts the member without waiting for it to be ready.
    pub(crate) fn spawn(&self) -> Member {
        Member::run(self.prelude.as_ref().map_or_else(|| self.command(), |script| self.command_after_shell(script)))
    }

    /// Starts the member and waits until it serves requests.
    pub(crate) async fn start(&self) -> (Member, KvClient<Channel>) {
        let mut member = self.spawn();
        let client = self.wait_until_serving(&mut member).await;
        (member, client)
    }

    /// Waits until the member serves requests.
    pub(crate) async fn wait_until_serving(&self, member: &mut Member) -> KvClient<Channel> {
        let result = self.try_wait_until_serving(member).await;
        result.unwrap_or_else(|status| panic!("member exited: {status}\n{}", self.log()))
    }

    /// Waits until the member serves requests or exits.
    pub(crate) async fn try_wait_until_serving(&self, member: &mut Member) -> Result<KvClient<Channel>, ExitStatus> {
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", self.client_port)).unwrap();
        let started = Instant::now();
        let mut last_probe = String::from("none");
        loop {
            if self.speaks_http2().await
                && let Ok(channel) = endpoint.connect().await
            {
                let sent = started.elapsed();
                let mut client = KvClient::new(channel);
                let probe = detcd_proto::etcdserverpb::RangeRequest { key: "probe".into(), ..Default::default() };
                // With authentication enabled, this error shows that the member is serving.
                let is_served = |status: tonic::Status| status.message() == "etcdserver: user name is empty";
                // A member that has not joined yet holds requests.
                let result = tokio::time::timeout(TIMEOUT, client.range(probe)).await;
                last_probe = format!("sent after {sent:?}, {result:?}");
                if result.is_ok_and(|response| response.map_or_else(is_served, |_| true)) {
                    return Ok(client);
                }
            }
            if let Some(status) = member.exit_status() {
                return Err(status);
            }
            assert!(started.elapsed() < TIMEOUT, "member not serving; last probe: {last_probe}\n{}", self.log());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// A member that waits to join closes HTTP/2 connections. A tonic request that races with that can hang forever
    /// (hyper issue 4122).
    async fn speaks_http2(&self) -> bool {
        let ping = async {
            let socket = tokio::net::TcpStream::connect(("127.0.0.1", self.client_port)).await.ok()?;
            socket.set_nodelay(true).ok()?;
            let (_sender, mut connection) = h2::client::handshake(socket).await.ok()?;
            let mut pings = connection.ping_pong()?;
            tokio::select! {
                pong = pings.ping(h2::Ping::opaque()) => pong.ok(),
                _ = connection => None,
            }
        };
        matches!(tokio::time::timeout(TIMEOUT, ping).await, Ok(Some(_)))
    }

    /// Sends an HTTP/1.1 GET request and returns the raw response.
    pub(crate) fn get(&self, port: u16, path: &str) -> String {
        self.request(port, &format!("GET {path}"), "", b"")
    }

    /// Sends any HTTP/1.1 request and returns the raw response.
    pub(crate) fn request(&self, port: u16, line: &str, headers: &str, body: &[u8]) -> String {
        use std::io::{Read as _, Write as _};
        let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let len = body.len();
        let head = format!(
            "{line} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {len}\r\n{headers}\r\n"
        );
        stream.write_all(head.as_bytes()).unwrap();
        stream.write_all(body).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }
}
