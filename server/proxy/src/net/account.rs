//! The proxy's own user, for auto-sync and registration. A client's request never carries its token.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use detcd_proto::etcdserverpb as pb;
use prost::Message;
use tokio::sync::Mutex;
use tonic::{Code, Status};

use super::cluster::{AUTHENTICATE, Cluster};
use super::flags::Flags;
use crate::state::Caller;

pub(super) struct Account {
    pub(super) cluster: Arc<Cluster>,
    /// The user, and the file that is read for each login, so that the password can be rotated.
    credentials: Option<(String, PathBuf)>,
    /// Locked during a login, so that only one is in flight.
    caller: Mutex<Caller>,
}

fn read_password(path: &Path) -> Result<String, String> {
    let text = std::fs::read_to_string(path).map_err(|error| format!("failed to read --password-file: {error}"))?;
    match text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']) {
        "" => Err("--password-file is empty; write the password of --user into it".to_owned()),
        password => Ok(password.to_owned()),
    }
}

impl Account {
    pub(super) fn new(cluster: Arc<Cluster>, flags: &Flags) -> Result<Self, String> {
        let credentials = match (flags.text("user"), flags.path("password-file")) {
            ("", None) => None,
            ("", _) | (_, None) => return Err("only one of --user and --password-file is set; set both".to_owned()),
            (user, Some(path)) => read_password(&path).map(|_| Some((user.to_owned(), path)))?,
        };
        Ok(Self { cluster, credentials, caller: Mutex::default() })
    }

    /// Sends a unary request that is safe to repeat.
    pub(super) async fn call<T: Message + Default>(
        &self,
        path: &str,
        request: impl Message + Clone,
    ) -> Result<T, Status> {
        self.with_token(|caller| self.cluster.call(path, caller, request.clone())).await
    }

    /// Logs in and retries if the token is missing, expired, or older than the auth store.
    pub(super) async fn with_token<T, F>(&self, send: impl Fn(Caller) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let caller = self.caller.lock().await.clone();
        match send(caller.clone()).await {
            Err(status) if matches!(status.code(), Code::Unauthenticated | Code::InvalidArgument) => {
                send(self.log_in(&caller, &status).await?).await
            }
            result => result,
        }
    }

    async fn log_in(&self, stale: &Caller, cause: &Status) -> Result<Caller, Status> {
        let Some((name, path)) = &self.credentials else {
            return Err(Status::new(cause.code(), format!("{}; set --user and --password-file", cause.message())));
        };
        let mut caller = self.caller.lock().await;
        if *caller == *stale {
            // Stays anonymous if the login fails, because authentication may have been disabled.
            *caller = Caller::default();
            let password = read_password(path).map_err(Status::internal)?;
            let request = pb::AuthenticateRequest { name: name.clone(), password };
            let pb::AuthenticateResponse { token, .. } =
                self.cluster.call(AUTHENTICATE, Caller::default(), request).await?;
            caller.token = Some(token.into());
        }
        Ok(caller.clone())
    }
}
