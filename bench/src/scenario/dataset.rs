//! Preloaded data directories, built once per server and then copied or reused.

use std::io;
use std::path::{Path, PathBuf};

use detcd_proto::etcdserverpb::{RangeRequest, RangeResponse};
use prost::Message;
use tempfile::TempDir;
use tokio::time::sleep;

use super::{Context, ScenarioError};
use crate::cluster::{Cluster, Kind};
use crate::host::process::{anonymous_bytes, copy_directory};
use crate::load::client::{Caller, Response};
use crate::load::requests::WrongReply;
use crate::load::{KeyOrder, LoadError, Plan, Shape, Span, Workload, run};

/// Number of clients that load a dataset.
const FILL_CLIENTS: usize = 1_000;

/// The contents of a dataset.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Contents {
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
    pub(super) fn value_bytes(self) -> usize {
        match self {
            Self::Keys | Self::ManyKeys | Self::Hot => 256,
            Self::History => 1024,
            Self::Large => 1_700,
        }
    }

    /// The number of keys for a dataset size of `puts`.
    pub(super) fn keys(self, puts: u64) -> u64 {
        match self {
            Self::Keys | Self::Large => puts,
            Self::ManyKeys => 10 * puts,
            Self::History => (puts / 2).max(1),
            Self::Hot => (puts / 1_000).max(1),
        }
    }
}

/// The data directory of a server that was loaded and then shut down gracefully.
#[derive(Debug)]
pub(super) struct Dataset {
    temp_dir: TempDir,
    /// The server's anonymous memory after loading.
    pub(super) anonymous_bytes: u64,
    /// The store's last revision.
    pub(super) revision: i64,
}

impl Dataset {
    /// Starts a server, loads it and stops it.
    pub(super) async fn build(context: &Context<'_>, kind: Kind, contents: Contents) -> Result<Self, ScenarioError> {
        let options = context.options;
        let temp_dir = tempfile::Builder::new().prefix(&format!("{kind}-data-")).tempdir_in(&options.directory)?;
        let (server, _) = context.start_on(kind, &temp_dir.path().join("data")).await?;
        let shape = Shape { workload: Workload::Put, key_order: KeyOrder::Sequential, ..context.shape_on(contents) };
        let span = Span::Count(options.dataset.max(shape.keys));
        run(&Plan { span, ..context.plan(&server, FILL_CLIENTS, shape) }, |_| ()).await?;
        sleep(context.settle).await;
        let anonymous_bytes = anonymous_bytes(server.process_ids()[0])?;
        let revision = revision(&server).await?;
        server.stop().await?;
        Ok(Self { temp_dir, anonymous_bytes, revision })
    }

    /// The data directory. A server started on it modifies it.
    pub(super) fn path(&self) -> PathBuf {
        self.temp_dir.path().join("data")
    }

    /// Makes a disposable copy.
    pub(super) fn copy(&self, parent: &Path) -> io::Result<TempDir> {
        let copy = tempfile::Builder::new().prefix("copy-").tempdir_in(parent)?;
        copy_directory(&self.path(), &copy.path().join("data"))?;
        // Flush now, so that writeback does not disturb the measurement.
        nix::unistd::sync();
        Ok(copy)
    }
}

async fn revision(server: &Cluster) -> Result<i64, LoadError> {
    let request = RangeRequest { key: "none".into(), ..RangeRequest::default() };
    match Caller::connect(server.address()).await?.unary("/etcdserverpb.KV/Range", &request).await? {
        Response::Refused(refusal) => Err(LoadError::Refused { count: 1, refusal }),
        Response::Message(message) => {
            let header = RangeResponse::decode(message).map_err(WrongReply::from)?.header;
            Ok(header.ok_or(WrongReply::NoHeader)?.revision)
        }
    }
}
