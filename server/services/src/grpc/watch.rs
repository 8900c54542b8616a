//! The gRPC Watch service.
//!
//! A separate task reads each stream's requests, and also ends the stream on shutdown. A client that half-closes its
//! stream still receives all responses. Responses are produced only as fast as the client reads them, and previous
//! values are looked up only when a response is about to be sent.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use detcd_common::status::Refused;
use detcd_core::watch::{Create, Filter, WatchOptions};
use detcd_io::store::backend::Backend;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::watch_server::Watch;
use pb::watch_request::RequestUnion;
use prost::Message as _;
use tokio_stream::Stream;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::auth::Authorizer;
use crate::cluster::moving_watches;
use crate::context::{ServerContext, respond};
use crate::fanout::handle::{FanoutStopped, WatchStreamHandle};
use crate::request::caller::Caller;
use crate::request::diversion::{self, StreamCall};
use crate::request::input_backlog::InputBacklog;
use crate::respond::chunked_reply::AcceptsChunks;
use crate::respond::encoded::{EncodedStream, PREFIX_BYTES};
use crate::task;
use crate::watch::frames::Frames;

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
        let call = StreamCall::of(&request);
        self.member.diverter().admit_watch(&call)?;
        if self.member.driver().state().leader().is_none() {
            self.member.diverter().defer_no_leader(&call)?;
        }
        let caller = self.member.check_metadata(&request)?;
        let wants_leader = self.member.requires_leader(request.metadata());
        let accepts_frames = request.extensions().get::<AcceptsChunks>().is_some();
        let retries = diversion::retries(&request);
        let handle = match self.member.fanout().open(wants_leader).await {
            Err(status) if self.member.diverter().defers_watch(retries) => Err(Status::unavailable(status.message())),
            opened => opened,
        }?;
        if let Some(backlog) = request.extensions().get::<InputBacklog>() {
            handle.outbox.follow_input(backlog);
        }
        let outbox = Arc::clone(&handle.outbox);
        let member = self.member.clone();
        let reader_task = task::spawn(async move {
            let read_loop = async {
                read_requests(member.clone(), caller, &handle, request.into_inner()).await;
                std::future::pending::<Result<(), Status>>().await
            };
            let diverted = tokio::select! {
                biased;
                Err(status) = member.until_shutdown(read_loop) => return handle.outbox.end(status),
                status = member.diverter().watch_ended(&call) => status,
            };
            // Other clients may take a notification that they have not asked for as an error.
            if !call.is_from_go_client() || handle.end_resumably(diverted.clone()).await.is_err() {
                handle.outbox.end(diverted);
            }
        });
        let frames = Frames::new(self.member.clone(), outbox, reader_task, retries);
        if !accepts_frames {
            return respond(Responses { frames: Some(frames), received: BytesMut::new() });
        }
        let mut response = Response::new(Responses { frames: None, received: BytesMut::new() });
        response.extensions_mut().insert(EncodedStream::new(frames));
        Ok(response)
    }
}

/// Handles requests until the client's side of the stream ends.
async fn read_requests<B: Backend>(
    member: ServerContext<B>,
    caller: Caller,
    handle: &WatchStreamHandle,
    mut stream: Streaming<pb::WatchRequest>,
) {
    let token_losses = member.store().token_invalidations();
    loop {
        let request = match stream.message().await {
            Ok(Some(request)) => request,
            // The client half-closed the stream.
            Ok(None) => return,
            Err(status) if status.code() == Code::Cancelled => {
                handle.outbox.end(Refused::WatchCanceled.into());
                return;
            }
            Err(status) => {
                handle.outbox.count_receive_failure();
                handle.outbox.end(status);
                return;
            }
        };
        let result = match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => {
                // A stream keeps the token it was opened with. If a snapshot install invalidated that token, end the
                // stream so that the client reauthenticates and resumes its watchers.
                if token_losses != member.store().token_invalidations()
                    && Authorizer::new(&member).identify(&caller).await.is_err()
                {
                    return handle.outbox.end(Refused::Stopped.into());
                }
                let create = Authorizer::new(&member).check_watch_permission(&caller, decode_create(&request)).await;
                moving_watches::wait_before_watching(&member, request.start_revision).await;
                handle.create(create).await
            }
            Some(RequestUnion::CancelRequest(request)) => handle.cancel(request.watch_id).await,
            Some(RequestUnion::ProgressRequest(_)) => handle.progress().await,
            None => Ok(()),
        };
        if result == Err(FanoutStopped) {
            handle.outbox.end(Refused::Stopped.into());
            return;
        }
    }
}

fn decode_create(request: &pb::WatchCreateRequest) -> Create {
    use pb::watch_create_request::FilterType;
    let has_filter = |filter: FilterType| request.filters.contains(&(filter as i32));
    let filter = Filter { no_put: has_filter(FilterType::Noput), no_delete: has_filter(FilterType::Nodelete) };
    Create {
        id: request.watch_id,
        options: WatchOptions { filter, prev_kv: request.prev_kv, fragment: request.fragment },
        // Copies, because slices would keep the stream's receive buffer alive.
        key: Bytes::copy_from_slice(&request.key),
        range_end: Bytes::copy_from_slice(&request.range_end),
        start: request.start_revision,
        progress_notify: request.progress_notify,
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
                return Poll::Ready(Some(Ok(response.expect("frames encoded by this member are valid"))));
            }
            let Some(frames) = &mut self.frames else { return Poll::Ready(None) };
            let Some(frame) = ready!(Pin::new(frames).poll_next(context)?) else { return Poll::Ready(None) };
            self.received.extend_from_slice(&frame);
        }
    }
}
