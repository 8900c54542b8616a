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

use super::members_api::HASH_KV_PATH;
use super::repair_tokens::RepairTokens;
use super::routes::{abort_connection, empty};
use crate::http::text;

/// How far startup has progressed.
#[derive(Clone, Debug, Default)]
enum Stage {
    /// Inspecting the data directory.
    #[default]
    Inspecting,
    /// The member has never run.
    New,
    /// Waiting for a peer's store. Requests are rejected, because that peer may be waiting for this member's.
    Repairing(RepairTokens),
    /// Running the initial corruption check. Peers may be running theirs at the same time, so hash requests are served.
    CheckingCorruption(Router),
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
        Router::new().fallback(handle_request).with_state(self.stage.subscribe())
    }

    /// Records that the member has never run.
    pub(crate) fn never_ran(&self) {
        self.stage.send_replace(Stage::New);
    }

    /// Records that the member is repairing its store, and confirms its requests.
    pub(crate) fn repairing(&self, tokens: RepairTokens) {
        self.stage.send_replace(Stage::Repairing(tokens));
    }

    /// Starts serving hash requests. The member has loaded its data and is waiting for its peers' hashes.
    pub(crate) fn serve_hashes(&self, router: Router) {
        self.stage.send_replace(Stage::CheckingCorruption(router));
    }

    /// Starts serving all requests.
    pub(crate) fn finish(self, router: Router) {
        self.stage.send_replace(Stage::Up(router));
    }
}

async fn handle_request(State(mut stage): State<watch::Receiver<Stage>>, request: Request<Body>) -> Response<Body> {
    let is_members_request = request.uri().path() == "/members";
    let is_hash_request = request.uri().path() == HASH_KV_PATH;
    let reached = stage.wait_for(|stage| match stage {
        Stage::Inspecting => false,
        Stage::New => is_members_request,
        Stage::CheckingCorruption(_) => is_hash_request,
        Stage::Repairing(_) | Stage::Up(_) => true,
    });
    let reached = reached.await.map(|stage| Stage::clone(&stage));
    match reached {
        Ok(Stage::CheckingCorruption(mut router) | Stage::Up(mut router)) => match router.call(request).await {
            Ok(response) => response,
            Err(never) => match never {},
        },
        Ok(Stage::Repairing(tokens)) if tokens.confirms(request.uri().path(), request.headers()) => {
            empty(StatusCode::NO_CONTENT)
        }
        Ok(Stage::Repairing(_)) => {
            text(StatusCode::SERVICE_UNAVAILABLE, "its WAL or its store is corrupt and is being repaired\n".to_owned())
        }
        // An error rather than an empty list, so that an etcd peer tries the next member.
        Ok(_) => text(StatusCode::SERVICE_UNAVAILABLE, "this member is starting for the first time\n".to_owned()),
        Err(_) => abort_connection(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::{JoinHandle, yield_now};
    use tower::ServiceExt as _;

    use super::super::routes::AbortConnection;
    use super::*;

    async fn spawn_request(starting: &Starting, path: &str) -> JoinHandle<Response<Body>> {
        let (router, request) = (starting.router(), Request::get(path).body(Body::empty()).unwrap());
        let task = tokio::spawn(async move { router.oneshot(request).await.unwrap() });
        yield_now().await;
        task
    }

    #[tokio::test]
    async fn requests_wait_for_the_startup_stage_that_can_serve_them() {
        let starting = Starting::default();
        let members = spawn_request(&starting, "/members").await;
        assert!(!members.is_finished(), "the member may still have a membership");
        starting.never_ran();
        assert_eq!(members.await.unwrap().status(), StatusCode::SERVICE_UNAVAILABLE);
        let stream = spawn_request(&starting, "/raft/stream/message/1").await;
        assert!(!stream.is_finished(), "streams wait until the member is up");
        let hash = spawn_request(&starting, "/members/hashkv").await;
        assert!(!hash.is_finished(), "the data is not loaded yet");
        starting.serve_hashes(Router::new().fallback(async || StatusCode::NO_CONTENT));
        assert_eq!(hash.await.unwrap().status(), StatusCode::NO_CONTENT);
        yield_now().await;
        assert!(!stream.is_finished(), "other requests keep waiting");
        starting.finish(Router::new().fallback(async || StatusCode::IM_A_TEAPOT));
        assert_eq!(stream.await.unwrap().status(), StatusCode::IM_A_TEAPOT);
    }

    #[tokio::test]
    async fn failed_start_aborts_waiting_requests() {
        let starting = Starting::default();
        let members = spawn_request(&starting, "/members").await;
        drop(starting);
        assert!(members.await.unwrap().extensions().get::<AbortConnection>().is_some());
    }
}
