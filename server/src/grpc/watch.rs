//! The gRPC Watch service.
//!
//! A separate task reads each stream's requests, and also ends the stream on shutdown. A client that half-closes its
//! stream still receives all responses. Responses are produced only as fast as the client reads them, and previous
//! values are looked up only when a response is about to be sent.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use detcd_core::watch::{Create, Filter, WatchOptions};
use detcd_io::store::backend::Backend;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::watch_server::Watch;
use pb::watch_request::RequestUnion;
use prost::Message as _;
use tokio_stream::Stream;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::auth::Caller;
use crate::context::{ServerContext, respond};
use crate::respond::chunked_reply::AcceptsChunks;
use crate::respond::encoded::{EncodedStream, PREFIX_BYTES};
use crate::status::Refused;
use crate::watch::frames::Frames;
use crate::watch::handle::{FanoutStopped, WatchStreamHandle};

/// Implements the Watch service for one member.
pub struct WatchService<B> {
    member: ServerContext<B>,
}

impl<B: Backend> WatchService<B> {
    #[must_use]
    pub const fn new(member: ServerContext<B>) -> Self {
        Self { member }
    }
}

#[tonic::async_trait]
impl<B: Backend> Watch for WatchService<B> {
    type WatchStream = Responses<B>;

    async fn watch(&self, request: Request<Streaming<pb::WatchRequest>>) -> Result<Response<Responses<B>>, Status> {
        let caller = self.member.check_metadata(&request)?;
        let wants_leader = self.member.wants_leader(request.metadata());
        let takes_frames = request.extensions().get::<AcceptsChunks>().is_some();
        let requests = self.member.fanout().open(wants_leader).await?;
        let outbox = Arc::clone(&requests.outbox);
        let (member, ending) = (self.member.clone(), Arc::clone(&outbox));
        let reading = tokio::spawn(async move {
            let served = async {
                read(member.clone(), caller, requests, request.into_inner()).await;
                std::future::pending::<Result<(), Status>>().await
            };
            if let Err(status) = member.until_shutdown(served).await {
                ending.end(status);
            }
        });
        let frames = Frames::new(self.member.clone(), outbox, reading);
        if !takes_frames {
            return respond(Responses { frames: Some(frames), received: BytesMut::new() });
        }
        let mut response = Response::new(Responses { frames: None, received: BytesMut::new() });
        response.extensions_mut().insert(EncodedStream::new(frames));
        Ok(response)
    }
}

/// Handles requests until the client's side of the stream ends.
async fn read<B: Backend>(
    member: ServerContext<B>,
    caller: Caller,
    requests: WatchStreamHandle,
    mut stream: Streaming<pb::WatchRequest>,
) {
    let token_losses = member.store().token_losses();
    loop {
        let request = match stream.message().await {
            Ok(Some(request)) => request,
            // The client half-closed the stream.
            Ok(None) => return,
            Err(status) if status.code() == Code::Cancelled => {
                requests.outbox.end(Refused::WatchCanceled.into());
                return;
            }
            Err(status) => {
                requests.outbox.count_receive_failure();
                requests.outbox.end(status);
                return;
            }
        };
        let asked = match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => {
                // A stream keeps the token it was opened with. If a snapshot install invalidated that token, end the
                // stream so that the client reauthenticates and resumes its watchers.
                if token_losses != member.store().token_losses() && member.identify(&caller).await.is_err() {
                    return requests.outbox.end(Refused::Stopped.into());
                }
                requests.create(member.judge_watch(&caller, create(&request)).await).await
            }
            Some(RequestUnion::CancelRequest(request)) => requests.cancel(request.watch_id).await,
            Some(RequestUnion::ProgressRequest(_)) => requests.progress().await,
            None => Ok(()),
        };
        if asked == Err(FanoutStopped) {
            requests.outbox.end(Refused::Stopped.into());
            return;
        }
    }
}

fn create(request: &pb::WatchCreateRequest) -> Create {
    use pb::watch_create_request::FilterType;
    let drops = |filter: FilterType| request.filters.contains(&(filter as i32));
    let filter = Filter { no_put: drops(FilterType::Noput), no_delete: drops(FilterType::Nodelete) };
    Create {
        id: request.watch_id,
        interest: WatchOptions { filter, prev_kv: request.prev_kv, fragment: request.fragment },
        // Copies, because slices would keep the stream's receive buffer alive.
        key: Bytes::copy_from_slice(&request.key),
        range_end: Bytes::copy_from_slice(&request.range_end),
        start: request.start_revision,
        progress: request.progress_notify,
    }
}

/// Decodes the stream's frames into messages, for transports that cannot send encoded frames, such as the simulator's.
pub struct Responses<B: Backend> {
    /// `None` if the transport sends the frames itself.
    frames: Option<Frames<B>>,
    received: BytesMut,
}

impl<B: Backend> Stream for Responses<B> {
    type Item = Result<pb::WatchResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(&[_, a, b, c, d]) = self.received.first_chunk::<PREFIX_BYTES>()
                && let length = u32::from_be_bytes([a, b, c, d]) as usize
                && PREFIX_BYTES + length <= self.received.len()
            {
                self.received.advance(PREFIX_BYTES);
                let response = pb::WatchResponse::decode(self.received.split_to(length).freeze());
                return Poll::Ready(Some(Ok(response.expect("the member encoded it"))));
            }
            let Some(frames) = &mut self.frames else { return Poll::Ready(None) };
            let Some(frame) = ready!(Pin::new(frames).poll_next(context)?) else { return Poll::Ready(None) };
            self.received.extend_from_slice(&frame);
        }
    }
}
