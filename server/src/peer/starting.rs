//! What the port for other members answers while this one starts.
//!
//! It is served from the moment it is bound. A member that has never run has nothing to tell of its cluster, and says so at once: those who start with it ask everybody, and would wait for each other. Whatever
//! else is asked waits until the member is up, and with it those who ask for members while one starts again that knows them.

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::{Request, Response, StatusCode};
use tokio::sync::watch;
use tower_service::Service as _;

use super::members_api::HASHES;
use super::routes::cut;
use crate::http::text;

/// How far the member has come.
#[derive(Clone, Debug, Default)]
enum Stage {
    /// It looks at what it has.
    #[default]
    Looking,
    /// It has never run.
    New,
    /// It compares its data with others', who may do the same at this moment.
    Comparing(Router),
    /// It answers by itself.
    Up(Router),
}

/// Tells those who ask how far the member has come. Dropped before it is up, it lets nobody wait any longer.
#[derive(Debug, Default)]
pub(crate) struct Starting {
    stage: watch::Sender<Stage>,
}

impl Starting {
    /// What is served meanwhile, and from then on.
    pub(crate) fn router(&self) -> Router {
        Router::new().fallback(answer).with_state(self.stage.subscribe())
    }

    /// The member has never run.
    pub(crate) fn never_ran(&self) {
        self.stage.send_replace(Stage::New);
    }

    /// The member has its data, and waits for what others have.
    pub(crate) fn can_be_compared(&self, router: Router) {
        self.stage.send_replace(Stage::Comparing(router));
    }

    /// The member answers by itself from now on.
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
        // No list, so that an etcd that asks goes on with the next member.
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
