//! The baseline ("floor") server: it persists puts and does nothing else.
//!
//! It uses the same gRPC stack as detcd, but only writes the raw request bytes to a preallocated file. One thread
//! batches the pending puts and group-commits them with one fdatasync. There is no WAL format, consensus, store or read
//! path, so detcd's overhead above this baseline is the cost of its guarantees.
//!
//! Invariant: a put is acknowledged only after its bytes are synced.

use std::fs::{File, OpenOptions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;

use detcd_proto::etcdserverpb::kv_server::{Kv, KvServer};
use detcd_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use nix::fcntl::{FallocateFlags, fallocate};
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tonic::codegen::BoxStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

/// The name of the file in the data directory.
pub const FILE_NAME: &str = "floor";
/// Size of the file, equal to an etcd WAL segment. Writes wrap around to the start when it is full.
const FILE_BYTES: u64 = 64 << 20;
/// Maximum encoded size of a put.
const PUT_BYTES_MAX: usize = 32 << 10;
/// Maximum number of puts per group commit.
const GROUP_MAX: usize = 1024;
/// Maximum number of queued puts. Beyond that, clients see backpressure.
const QUEUE_MAX: usize = 4096;

const _: () = assert!(GROUP_MAX * PUT_BYTES_MAX <= FILE_BYTES as usize);

/// A KV service that implements only `Put`.
#[derive(Clone, Debug)]
pub struct Floor {
    queue: mpsc::Sender<Write>,
}

/// Writes and syncs queued puts. Needs a dedicated thread.
#[derive(Debug)]
pub struct Writer {
    file: File,
    offset: u64,
    revision: i64,
    queue: mpsc::Receiver<Write>,
}

#[derive(Debug)]
struct Write {
    bytes: Vec<u8>,
    synced: oneshot::Sender<i64>,
}

/// Creates the data file in `directory` and returns both ends of the write queue.
pub fn open(directory: &Path) -> io::Result<(Floor, Writer)> {
    let file = OpenOptions::new().create_new(true).write(true).open(directory.join(FILE_NAME))?;
    let bytes = i64::try_from(FILE_BYTES).expect("the file size fits in i64");
    fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
    file.sync_all()?;
    let (sender, queue) = mpsc::channel(QUEUE_MAX);
    Ok((Floor { queue: sender }, Writer { file, offset: 0, revision: 0, queue }))
}

/// Serves until the listener fails.
pub async fn serve(floor: Floor, listen: SocketAddr) -> Result<(), tonic::transport::Error> {
    let service = KvServer::new(floor).max_decoding_message_size(PUT_BYTES_MAX);
    Server::builder().tcp_nodelay(true).max_concurrent_streams(u32::MAX).add_service(service).serve(listen).await
}

impl Writer {
    /// Blocks and writes until the service is dropped or an I/O error occurs.
    pub fn run(mut self) -> io::Result<()> {
        let mut group = Vec::with_capacity(GROUP_MAX);
        let mut bytes = Vec::new();
        while 0 < self.queue.blocking_recv_many(&mut group, GROUP_MAX) {
            bytes.clear();
            group.iter().for_each(|write: &Write| bytes.extend_from_slice(&write.bytes));
            self.append(&bytes)?;
            for write in group.drain(..) {
                self.revision += 1;
                // Fails only if the client has disconnected.
                let _ = write.synced.send(self.revision);
            }
        }
        Ok(())
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if FILE_BYTES < self.offset + bytes.len() as u64 {
            self.offset = 0;
        }
        self.file.write_all_at(bytes, self.offset)?;
        self.file.sync_data()?;
        self.offset += bytes.len() as u64;
        assert!(self.offset <= FILE_BYTES);
        Ok(())
    }
}

#[tonic::async_trait]
impl Kv for Floor {
    type RangeStreamStream = BoxStream<RangeStreamResponse>;

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let stopped = || Status::unavailable("the writer has stopped");
        let (synced, receiver) = oneshot::channel();
        let bytes = request.into_inner().encode_to_vec();
        self.queue.send(Write { bytes, synced }).await.map_err(|_| stopped())?;
        let revision = receiver.await.map_err(|_| stopped())?;
        let header = ResponseHeader { cluster_id: 1, member_id: 1, revision, raft_term: 1 };
        Ok(Response::new(PutResponse { header: Some(header), ..PutResponse::default() }))
    }

    async fn range(&self, _: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        Err(unimplemented_status())
    }

    async fn range_stream(&self, _: Request<RangeRequest>) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(unimplemented_status())
    }

    async fn delete_range(&self, _: Request<DeleteRangeRequest>) -> Result<Response<DeleteRangeResponse>, Status> {
        Err(unimplemented_status())
    }

    async fn txn(&self, _: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        Err(unimplemented_status())
    }

    async fn compact(&self, _: Request<CompactionRequest>) -> Result<Response<CompactionResponse>, Status> {
        Err(unimplemented_status())
    }
}

fn unimplemented_status() -> Status {
    Status::unimplemented("the floor server implements only Put")
}
