//! Tests of the tasks' timers, in virtual time.

use futures_util::{StreamExt as _, future, stream};
use pb::watch_request::RequestUnion;
use tokio::time::sleep;

use super::*;

/// A member without events. Its watch streams break after a minute, during a write.
#[derive(Default)]
struct QuietMember {
    header: Arc<Mutex<pb::ResponseHeader>>,
    start_revisions: Arc<Mutex<Vec<i64>>>,
}

impl Upstream for QuietMember {
    fn range(&self, _: Caller, _: pb::RangeRequest) -> Reply<'_, pb::RangeResponse> {
        Box::pin(future::pending())
    }

    fn txn(&self, _: Caller, _: pb::TxnRequest) -> Reply<'_, pb::TxnResponse> {
        Box::pin(future::ok(pb::TxnResponse { header: Some(*lock(&self.header)), ..Default::default() }))
    }

    fn renew(&self, _: Caller, _: i64) -> Reply<'_, pb::LeaseKeepAliveResponse> {
        Box::pin(future::pending())
    }

    fn watch(
        &self,
        _: Caller,
        requests: BoxStream<'static, pb::WatchRequest>,
    ) -> Reply<'_, Messages<pb::WatchResponse>> {
        let (header, start_revisions) = (Arc::clone(&self.header), Arc::clone(&self.start_revisions));
        let respond = move |request: pb::WatchRequest| {
            let mut response = pb::WatchResponse { header: Some(*lock(&header)), ..Default::default() };
            match request.request_union.expect("no request is empty") {
                RequestUnion::CreateRequest(create) => {
                    lock(&start_revisions).push(create.start_revision);
                    response.created = true;
                }
                RequestUnion::CancelRequest(_) => response.canceled = true,
                RequestUnion::ProgressRequest(_) => response.watch_id = -1,
            }
            Ok(response)
        };
        let header = Arc::clone(&self.header);
        let end = async move {
            sleep(Duration::from_mins(1)).await;
            lock(&header).revision += 1;
        };
        Box::pin(future::ok(requests.map(respond).take_until(end).boxed()))
    }
}

#[tokio::test(start_paused = true)]
async fn quiet_watcher_resumes_at_a_recent_revision() {
    let member = Arc::new(QuietMember::default());
    let proxy = Proxy::new(Arc::<QuietMember>::clone(&member), Limits::default(), Duration::ZERO);
    let request_union = Some(RequestUnion::CreateRequest(pb::WatchCreateRequest::default()));
    let mut responses = proxy.watch(Caller::default(), stream::iter([Ok(pb::WatchRequest { request_union })]).boxed());
    responses.next().await.unwrap().unwrap();
    lock(&member.header).revision = 100;
    sleep(Duration::from_secs(90)).await;
    assert_eq!(lock(&member.start_revisions).last(), Some(&101));
}
