//! Tests `detcd grpc-proxy`. The conformance suite compares it with etcd's, and the simulator checks its guarantees.

mod cache;
mod endpoints;
mod leases;
mod limits;
mod watches;

use std::fs::File;
use std::process::Command;
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

use crate::member::{Member, TestDir};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A running proxy or member, and a connection to it.
pub(crate) struct Server {
    process: Member,
    test_dir: TestDir,
    channel: Channel,
    _directory: TempDir,
}

impl Server {
    async fn member(args: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let test_dir = TestDir::new(directory.path()).with_args(args);
        Self::new(test_dir.start().await.0, test_dir, directory)
    }

    pub(crate) async fn proxy(endpoints: &str, args: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (test_dir, mut command) = (TestDir::new(directory.path()), Command::new(env!("CARGO_BIN_EXE_detcd")));
        command.env_clear().args(["grpc-proxy", "start", "--endpoints", endpoints]).args(args);
        command.arg(format!("--listen-addr=127.0.0.1:{}", test_dir.client_port));
        command.stderr(File::create(directory.path().join("log")).unwrap());
        let proxy = Self::new(Member::run(command), test_dir, directory);
        proxy.test_dir.wait_for_log("started gRPC proxy").await;
        proxy
    }

    fn new(process: Member, test_dir: TestDir, directory: TempDir) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", test_dir.client_port)).unwrap();
        Self { process, test_dir, channel: endpoint.timeout(TIMEOUT).connect_lazy(), _directory: directory }
    }

    fn address(&self) -> String {
        format!("127.0.0.1:{}", self.test_dir.client_port)
    }

    pub(crate) fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    async fn put(&self, value: &str) {
        let put = pb::PutRequest { key: "k".into(), value: value.to_owned().into(), ..Default::default() };
        self.kv().put(put).await.unwrap();
    }

    fn get(&self, path: &str) -> String {
        self.test_dir.get(self.test_dir.client_port, path)
    }
}
