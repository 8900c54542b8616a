//! Serves the peer port while the member is starting.
//!
//! The port is served as soon as it is bound. A member that has never run rejects `/members` immediately, because
//! members that bootstrap together query each other and would otherwise wait for each other. All other requests wait
//! until the member is up. So does `/members` on a restart, when the member does know the membership.

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::{Request, Response, StatusCode};
use tokio::sync::watch;
use tower_service::Service as _;

use super::members_api::HASHES;
use super::routes::cut;
use crate::http::text;

/// How far startup has progressed.
#[derive(Clone, Debug, Default)]
enum Stage {
    /// Inspecting the data directory.
    #[default]
    Looking,
    /// The member has never run.
    New,
    /// Running the initial corruption check. Peers may be running theirs at the same time, so hash requests are served.
    Comparing(Router),
    /// All requests are served.
    Up(Router),
}

/// Publishes the startup stage to waiting requests. Dropping it before the member is up aborts them.
#[derive(Debug, Default)]
pub(crate) struct Starting {
    stage: watch::Sender<Stage>,
}

impl Starting {
    /// The router for the peer port, during and after startup.
    pub(crate) fn router(&self) -> Router {
        Router::new().fallback(answer).with_state(self.stage.subscribe())
    }

    /// Records that the member has never run.
    pub(crate) fn never_ran(&self) {
        self.stage.send_replace(Stage::New);
    }

    /// Starts serving hash requests. The member has loaded its data and is waiting for its peers' hashes.
    pub(crate) fn can_be_compared(&self, router: Router) {
        self.stage.send_replace(Stage::Comparing(router));
    }

    /// Starts serving all requests.
    pub(crate) fn finished(self, router: Router) {
        self.stage.send_replace(Stage::Up(router));
    }
}

async fn answer(State(mut stage): State<watch::Receiver<Stage>>, request: Request<Body>) -> Response<Body> {
    let asks_for_members = request.uri().path() == "/members";
    let asks_for_hash = request.uri().path() == HASHES;
    let reached = stage.wait_for(|stage| match stage {
        Stage::Looking => false,
        Stage::New => asks_for_members,
        Stage::Comparing(_) => asks_for_hash,
        Stage::Up(_) => true,
    });
    let reached = reached.await.map(|stage| Stage::clone(&stage));
    match reached {
        Ok(Stage::Comparing(mut router) | Stage::Up(mut router)) => match router.call(request).await {
            Ok(response) => response,
            Err(never) => match never {},
        },
        // An error rather than an empty list, so that an etcd peer tries the next member.
        Ok(_) => text(StatusCode::SERVICE_UNAVAILABLE, "this member starts for the first time\n".to_owned()),
        Err(_) => cut(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::{JoinHandle, yield_now};
    use tower::ServiceExt as _;

    use super::super::routes::Cut;
    use super::*;

    async fn ask(starting: &Starting, path: &str) -> JoinHandle<Response<Body>> {
        let (router, request) = (starting.router(), Request::get(path).body(Body::empty()).unwrap());
        let asking = tokio::spawn(async move { router.oneshot(request).await.unwrap() });
        yield_now().await;
        asking
    }

    #[tokio::test]
    async fn only_who_asks_a_new_member_for_members_is_answered_before_it_is_up() {
        let starting = Starting::default();
        let members = ask(&starting, "/members").await;
        assert!(!members.is_finished(), "it may know them");
        starting.never_ran();
        assert_eq!(members.await.unwrap().status(), StatusCode::SERVICE_UNAVAILABLE);
        let stream = ask(&starting, "/raft/stream/message/1").await;
        assert!(!stream.is_finished(), "it will be there soon");
        let hash = ask(&starting, "/members/hashkv").await;
        assert!(!hash.is_finished(), "it has no data yet");
        starting.can_be_compared(Router::new().fallback(async || StatusCode::NO_CONTENT));
        assert_eq!(hash.await.unwrap().status(), StatusCode::NO_CONTENT);
        yield_now().await;
        assert!(!stream.is_finished(), "everything else waits on");
        starting.finished(Router::new().fallback(async || StatusCode::IM_A_TEAPOT));
        assert_eq!(stream.await.unwrap().status(), StatusCode::IM_A_TEAPOT);
    }

    #[tokio::test]
    async fn nobody_waits_for_a_member_that_does_not_start() {
        let starting = Starting::default();
        let members = ask(&starting, "/members").await;
        drop(starting);
        assert!(members.await.unwrap().extensions().get::<Cut>().is_some());
    }
}
