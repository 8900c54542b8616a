//! A watcher that survives connection loss and member failure by resuming after the last delivered revision.

use std::marker::PhantomData;

use detcd_common::status::{self, Refused};
use detcd_core::reply::Rejected;
use detcd_proto::etcdserverpb as pb;
use futures_util::{StreamExt as _, stream};
use pb::watch_request::RequestUnion;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use super::error::CallError;
use super::keys::{prefix_range, revision};
use super::rpc::Rpc as _;
use super::{Client, RETRY_DELAY, Responses, encode};

pub(crate) struct Watcher<'a> {
    client: &'a Client,
    request: pb::WatchCreateRequest,
    responses: Option<Responses<pb::WatchResponse>>,
    /// After a failure the auth token may have expired, so reopening the stream authenticates again.
    has_failed: bool,
    /// Each change on this channel sends a progress request to the member.
    progress: Option<watch::Receiver<()>>,
}

impl<'a> Watcher<'a> {
    pub(crate) const fn new(client: &'a Client, request: pb::WatchCreateRequest) -> Self {
        Self { client, request, responses: None, has_failed: false, progress: None }
    }

    pub(crate) fn for_prefix(client: &'a Client, prefix: &[u8], start_revision: i64) -> Self {
        let (key, range_end) = prefix_range(prefix);
        // Progress notifications advance the resume revision, so an idle watcher does not resume at a compacted one.
        Self::new(
            client,
            pb::WatchCreateRequest { key, range_end, start_revision, progress_notify: true, ..Default::default() },
        )
    }

    pub(crate) fn with_progress(self, progress: watch::Receiver<()>) -> Self {
        Self { progress: Some(progress), ..self }
    }

    /// Returns the next response, skipping the creation acknowledgement. May be called again after an error.
    pub(crate) async fn next(&mut self) -> Result<pb::WatchResponse, CallError> {
        loop {
            match self.receive().await {
                Ok(response) if response.created && !response.canceled => {}
                Ok(response)
                    if is_refused(&response, Rejected::AuthOldRevision) && self.client.can_log_in()
                        || is_refused(&response, Rejected::InvalidAuthToken) && !self.has_failed =>
                {
                    // Like etcdctl, this retries without limit, so it must not spin.
                    if self.has_failed {
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                    (self.responses, self.has_failed) = (None, true);
                }
                Ok(response) => return Ok(response),
                Err(error) => {
                    (self.responses, self.has_failed) = (None, true);
                    let is_retryable = error.is_transient() || self.client.should_try_another_member(&error);
                    if !is_retryable || error.is_refused(Refused::NoLeader) {
                        return Err(error);
                    }
                    self.client.fail_over().await;
                }
            }
        }
    }

    /// Returns the next events, retrying for as long as the cluster has no leader. Cancellation is an error.
    pub(crate) async fn events(&mut self) -> Result<Vec<detcd_proto::mvccpb::Event>, CallError> {
        loop {
            match self.next().await {
                Ok(response) if response.canceled => return Err(cancel_error(&response)),
                Ok(response) if response.events.is_empty() => {}
                Ok(response) => return Ok(response.events),
                Err(error) if error.is_transient() => self.client.fail_over().await,
                Err(error) => return Err(error),
            }
        }
    }

    async fn receive(&mut self) -> Result<pb::WatchResponse, CallError> {
        let responses = match &mut self.responses {
            Some(responses) => responses,
            None => self.responses.insert(self.open().await?),
        };
        let response = responses
            .next()
            .await?
            .ok_or_else(|| CallError::ConnectionLost("the member ended the watch".to_owned()))?;
        let delivered_revision = match response.events.last().and_then(|event| event.kv.as_ref()) {
            Some(last) => last.mod_revision,
            // Historical events are still to come, so the header revision is not a valid resume point.
            None if response.created && self.request.start_revision != 0 => return Ok(response),
            None => revision(response.header),
        };
        self.request.start_revision = self.request.start_revision.max(delivered_revision + 1);
        Ok(response)
    }

    async fn open(&self) -> Result<Responses<pb::WatchResponse>, CallError> {
        if self.has_failed {
            self.client.log_in().await?;
        }
        let progress = stream::iter(self.progress.clone()).flat_map(WatchStream::from_changes);
        let requests = stream::iter([RequestUnion::CreateRequest(self.request.clone())])
            .chain(progress.map(|()| RequestUnion::ProgressRequest(pb::WatchProgressRequest {})))
            // etcd's grpc-proxy cancels a stream that its client has half-closed.
            .chain(stream::pending())
            .map(|request| encode(&pb::WatchRequest { request_union: Some(request) }));
        let mut request = Request::new(requests.boxed());
        // Without this, a watch on a partitioned member would stay silent forever.
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        Ok(Responses(self.client.open(pb::WatchRequest::PATH, request).await?, PhantomData))
    }
}

fn is_refused(response: &pb::WatchResponse, reason: Rejected) -> bool {
    response.created && response.cancel_reason.ends_with(status::status(status::rejected(reason)).message())
}

pub(crate) fn cancel_error(response: &pb::WatchResponse) -> CallError {
    CallError::Status(match response.compact_revision {
        0 => Status::failed_precondition(&response.cancel_reason),
        _ => status::status(status::rejected(Rejected::Compacted)),
    })
}
