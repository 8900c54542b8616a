//! Preloaded data directories, built once per server and then copied or reused.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use detcd_proto::etcdserverpb::{RangeRequest, RangeResponse};
use prost::Message;
use tempfile::TempDir;
use tokio::time::sleep;

use super::runner::ScenarioError;
use crate::cluster::server::{Kind, Server};
use crate::host::process::{anonymous_bytes, copy_directory, disk_bytes, store_bytes};
use crate::load::client::{Caller, Response};
use crate::load::requests::WrongReply;
use crate::load::{KeyOrder, LoadError, Pace, Plan, Shape, Span, Workload, run};

/// Number of clients that load a dataset.
const FILL_CLIENTS: usize = 1_000;

/// The contents of a dataset.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Contents {
    /// Each key put once, with small values.
    Keys,
    /// Like `Keys`, with ten times as many keys.
    ManyKeys,
    /// Half as many keys, each put twice, with 1 KiB values.
    History,
    /// Few keys, each put a thousand times, with small values.
    Hot,
    /// Each key put once, with values so large that two fit on a page.
    Large,
}

impl Contents {
    pub fn value_bytes(self) -> usize {
        match self {
            Self::Keys | Self::ManyKeys | Self::Hot => 256,
            Self::History => 1024,
            Self::Large => 1_700,
        }
    }

    /// The number of keys for a dataset size of `puts`.
    pub fn keys(self, puts: u64) -> u64 {
        match self {
            Self::Keys | Self::Large => puts,
            Self::ManyKeys => 10 * puts,
            Self::History => (puts / 2).max(1),
            Self::Hot => (puts / 1_000).max(1),
        }
    }
}

/// Parameters for building a dataset.
#[derive(Clone, Copy, Debug)]
pub struct DatasetSpec<'a> {
    pub kind: Kind,
    /// Path of the server binary.
    pub program: &'a Path,
    /// Parent of the temporary directories.
    pub parent: &'a Path,
    pub contents: Contents,
    pub puts: u64,
    /// Number of connections that the clients share.
    pub connections_max: usize,
    /// Idle time between the last put and the memory measurement.
    pub settle: Duration,
}

/// The data directory of a server that was loaded and then shut down gracefully.
#[derive(Debug)]
pub struct Dataset {
    temp_dir: TempDir,
    /// The server's anonymous memory after loading.
    pub anonymous_bytes: u64,
    /// The store's last revision.
    pub revision: i64,
}

impl Dataset {
    /// Starts a server, loads it and stops it.
    pub async fn build(spec: DatasetSpec<'_>) -> Result<Self, ScenarioError> {
        let DatasetSpec { kind, program, parent, contents, puts, connections_max, settle } = spec;
        std::fs::create_dir_all(parent)?;
        let temp_dir = tempfile::Builder::new().prefix(&format!("{kind}-data-")).tempdir_in(parent)?;
        let (server, _) = Server::start_on(kind, program, parent, &temp_dir.path().join("data")).await?;
        let plan = Plan {
            servers: [server.address(); 3],
            clients: FILL_CLIENTS,
            connections: FILL_CLIENTS.min(connections_max),
            shape: Shape {
                workload: Workload::Put,
                key_order: KeyOrder::Sequential,
                keys: contents.keys(puts),
                value_bytes: contents.value_bytes(),
                seed: 0,
            },
            span: Span::Count(puts.max(contents.keys(puts))),
            pace: Pace::ClosedLoop,
            refusals_allowed: 0,
        };
        run(&plan, |_| ()).await?;
        sleep(settle).await;
        let anonymous_bytes = anonymous_bytes(server.process_id())?;
        let revision = revision(&server).await?;
        server.stop().await?;
        Ok(Self { temp_dir, anonymous_bytes, revision })
    }

    /// The data directory. A server started on it modifies it.
    pub fn path(&self) -> PathBuf {
        self.temp_dir.path().join("data")
    }

    /// Makes a disposable copy.
    pub fn copy(&self, parent: &Path) -> io::Result<TempDir> {
        let copy = tempfile::Builder::new().prefix("copy-").tempdir_in(parent)?;
        copy_directory(&self.path(), &copy.path().join("data"))?;
        // Flush now, so that writeback does not disturb the measurement.
        nix::unistd::sync();
        Ok(copy)
    }

    /// Allocated bytes of the whole directory: store, WAL and Raft snapshots.
    pub fn disk_bytes(&self) -> io::Result<u64> {
        disk_bytes(&self.path())
    }

    /// Allocated bytes of the store alone, at detcd's or etcd's path.
    pub fn store_bytes(&self) -> io::Result<u64> {
        store_bytes(&self.path())
    }
}

async fn revision(server: &Server) -> Result<i64, LoadError> {
    let request = RangeRequest { key: "none".into(), ..RangeRequest::default() };
    match Caller::connect(server.address()).await?.unary("/etcdserverpb.KV/Range", &request).await? {
        Response::Refused(refusal) => Err(LoadError::Refused { count: 1, refusal }),
        Response::Message(message) => {
            let header = RangeResponse::decode(message).map_err(WrongReply::from)?.header;
            Ok(header.ok_or(WrongReply::NoHeader)?.revision)
        }
    }
}
