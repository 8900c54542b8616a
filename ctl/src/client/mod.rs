//! The etcd client: finds a responsive member, authenticates, and retries where that is safe.
//!
//! Invariant: a mutating request is retried only if a member has reported that it was not applied.
//!
//! Reading order:
//! - Transport: [`config`], [`endpoint`], [`tls`], [`connection`].
//! - Requests: [`rpc`], [`error`], this file.
//! - Built on the client: [`keys`], [`watcher`], [`session`], [`metrics`].

pub(crate) mod config;
mod connection;
pub(crate) mod discovery;
pub(crate) mod endpoint;
pub(crate) mod error;
pub(crate) mod keys;
pub(crate) mod metrics;
pub(crate) mod rpc;
pub(crate) mod session;
pub(crate) mod tls;
pub(crate) mod watcher;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use detcd_common::status::{Refused, SINGLE_ENDPOINT_KEY};
use detcd_core::reply::Rejected;
use detcd_proto::etcdserverpb as pb;
use futures_util::future::select_all;
use futures_util::{StreamExt as _, stream};
use prost::Message;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

use self::config::{Config, Credentials};
use self::connection::{Connection, Messages, single_message};
use self::endpoint::Endpoint;
use self::error::CallError;
use self::rpc::Rpc;
use crate::failure::{Exit, Outcome};
use crate::text::eprint_line;

/// The delay between two attempts, and between the first connection attempts to successive endpoints.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);
const ATTEMPTS_MAX: usize = 100;
/// After waiting this long for a connection, the client prints the reason. This exceeds the default command timeout.
const CONNECT_NOTICE_DELAY: Duration = Duration::from_secs(6);

pub(crate) struct Client {
    pub(crate) config: Rc<Config>,
    /// Never empty.
    pub(crate) endpoints: Vec<Endpoint>,
    connection: Mutex<Option<Connection>>,
    /// Index of the endpoint to try first on the next connect.
    next_endpoint: Cell<usize>,
    token: RefCell<Option<String>>,
    /// The latest error of each endpoint, by index, while the client is connecting.
    connect_errors: RefCell<BTreeMap<usize, String>>,
}

/// The response stream of one call.
pub(crate) struct Responses<M>(Streaming<Bytes>, PhantomData<M>);

impl<M: Message + Default> Responses<M> {
    pub(crate) async fn next(&mut self) -> Result<Option<M>, CallError> {
        self.0.message().await?.map(decode).transpose()
    }
}

fn decode<M: Message + Default>(message: Bytes) -> Result<M, CallError> {
    M::decode(message).map_err(|error| Status::internal(error.to_string()).into())
}

fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

impl Client {
    /// Authenticates if a user is configured. Otherwise the client connects lazily, on the first request.
    pub(crate) async fn new(config: Rc<Config>, endpoints: Vec<Endpoint>) -> Outcome<Self> {
        if endpoints.is_empty() {
            return Err(Exit::BAD_CONNECTION.with_message("at least one Endpoint is required in client config"));
        }
        let client = Self::without_login(config, endpoints);
        let login_timeout = client.config.limits.dial().max(client.config.limits.command());
        client
            .with_timeout(Some(login_timeout), client.log_in())
            .await
            .map_err(|error| Exit::BAD_CONNECTION.wrap(error))?;
        Ok(client)
    }

    /// For HTTP requests to a member that may have no leader.
    pub(crate) fn without_login(config: Rc<Config>, endpoints: Vec<Endpoint>) -> Self {
        let (connection, next_endpoint, token, connect_errors) = Default::default();
        Self { config, endpoints, connection, next_endpoint, token, connect_errors }
    }

    /// The name of the first endpoint.
    pub(crate) fn name(&self) -> &str {
        &self.endpoints[0].name
    }

    /// Sends a unary request, limited by `--command-timeout` or its default.
    pub(crate) async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, CallError> {
        self.with_timeout(Some(self.config.limits.command()), self.call_untimed(request)).await
    }

    /// Applies `--command-timeout` only if it was set explicitly: scripts rely on these commands waiting for a member.
    pub(crate) async fn call_no_default_timeout<R: Rpc>(&self, request: R) -> Result<R::Response, CallError> {
        self.with_timeout(self.config.limits.command_timeout, self.call_untimed(request)).await
    }

    pub(crate) async fn call_untimed<R: Rpc>(&self, request: R) -> Result<R::Response, CallError> {
        decode(Box::pin(self.unary(R::PATH, encode(&request), R::IS_RETRYABLE)).await?)
    }

    /// Sends a write that the caller knows to be idempotent, so it is retried after transient errors.
    pub(crate) async fn call_idempotent<R: Rpc>(&self, request: R) -> Result<R::Response, CallError> {
        decode(Box::pin(self.unary(R::PATH, encode(&request), true)).await?)
    }

    /// Starts a server-streaming call.
    pub(crate) async fn stream<R: Rpc>(&self, request: R) -> Result<Responses<R::Response>, CallError> {
        Ok(Responses(self.open(R::PATH, Request::new(single_message(encode(&request)))).await?, PhantomData))
    }

    pub(crate) async fn with_timeout<T, E: From<CallError>>(
        &self,
        limit: Option<Duration>,
        future: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let result = timeout(limit.unwrap_or(Duration::MAX), future).await;
        result.unwrap_or_else(|_| Err(CallError::Deadline(self.connect_error_summary()).into()))
    }

    async fn unary(&self, path: &'static str, message: Bytes, is_retryable: bool) -> Result<Bytes, CallError> {
        let length = message.len();
        let limit = self.config.limits.send_max();
        if limit < length {
            let text = format!("trying to send message larger than max ({length} vs. {limit})");
            return Err(Status::resource_exhausted(text).into());
        }
        let can_log_in = self.can_log_in() && path != pb::AuthenticateRequest::PATH;
        let mut logins_left = if can_log_in { 3 } else { 0 };
        for _ in 1..ATTEMPTS_MAX {
            let error = match self.attempt(path, message.clone()).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            self.trace(|| format!("{path}: {error}"));
            if error.is(Rejected::AuthOldRevision) && path != pb::AuthenticateRequest::PATH {
                // Every change to users or roles can cause this again, even for a user identified by a client
                // certificate.
                self.log_in().await?;
            } else if (error.is(Rejected::InvalidAuthToken) || error.is(Rejected::UserEmpty)) && logins_left > 0 {
                logins_left -= 1;
                self.log_in().await?;
            } else if self.should_try_another_member(&error) || is_retryable && error.is_transient() {
                self.fail_over().await;
            } else {
                return Err(error);
            }
        }
        self.attempt(path, message).await
    }

    fn can_log_in(&self) -> bool {
        matches!(self.config.credentials, Credentials::Password { .. })
    }

    fn should_try_another_member(&self, error: &CallError) -> bool {
        error.is_refused(Refused::Learner) && self.endpoints.len() > 1 || error.is_refused(Refused::Diverted)
    }

    async fn attempt(&self, path: &'static str, message: Bytes) -> Result<Bytes, CallError> {
        // etcd's grpc-proxy cancels a keep-alive stream that its client has half-closed.
        let is_stream = path == pb::LeaseKeepAliveRequest::PATH;
        let requests =
            if is_stream { single_message(message).chain(stream::pending()).boxed() } else { single_message(message) };
        let mut request = Request::new(requests);
        if path == pb::LeaseLeasesRequest::PATH
            && let Some(limit) = self.config.limits.command_timeout
        {
            // A member without a leader sends its own list once half of this time has passed.
            request.set_timeout(limit);
        }
        let mut responses = self.open(path, request).await?;
        let response = responses.message().await?;
        if !is_stream {
            responses.trailers().await?;
        }
        response.ok_or_else(|| CallError::ConnectionLost("the member sent no response".to_owned()))
    }

    async fn open(&self, path: &'static str, mut request: Request<Messages>) -> Result<Streaming<Bytes>, CallError> {
        let connection = Box::pin(self.connection()).await;
        request.metadata_mut().insert("client-api-version", MetadataValue::from_static("3.7"));
        if self.endpoints.len() == 1 {
            request.metadata_mut().insert(SINGLE_ENDPOINT_KEY, MetadataValue::from_static("true"));
        }
        if let Some(token) = self.token.borrow().as_ref().filter(|_| path != pb::AuthenticateRequest::PATH) {
            let token =
                token.parse().map_err(|_| Status::invalid_argument("the token contains a control character"))?;
            request.metadata_mut().insert("token", token);
        }
        self.trace(|| format!("calling {path}"));
        connection.call(path, request).await
    }

    pub(crate) async fn log_in(&self) -> Result<(), CallError> {
        let token = match &self.config.credentials {
            Credentials::None => None,
            Credentials::Token(token) => Some(token.clone()),
            Credentials::Password { name, password } => {
                match self
                    .call_untimed(pb::AuthenticateRequest { name: name.clone(), password: password.clone() })
                    .await
                {
                    Err(error) if error.is(Rejected::AuthNotEnabled) => None,
                    result => Some(result?.token),
                }
            }
        };
        self.token.replace(token);
        Ok(())
    }

    /// Drops the connection and pauses, so that the next request goes to the next endpoint. In-flight calls keep their
    /// connection.
    pub(crate) async fn fail_over(&self) {
        self.connection.lock().await.take();
        sleep(RETRY_DELAY).await;
    }

    /// Returns the open connection, or waits until some member responds.
    async fn connection(&self) -> Connection {
        let mut current = self.connection.lock().await;
        if let Some(connection) = current.as_ref().filter(|connection| connection.is_open()) {
            return connection.clone();
        }
        let (first, count) = (self.next_endpoint.get(), self.endpoints.len());
        let mut attempts =
            select_all((0..count).map(|order| Box::pin(self.connect_with_retry((first + order) % count, order))));
        let (connection, order, _) = match timeout(CONNECT_NOTICE_DELAY, &mut attempts).await {
            Ok(connected) => connected,
            Err(_) => {
                eprint_line(format!("Still waiting: {}", self.connect_error_summary().unwrap_or_default()));
                attempts.await
            }
        };
        self.next_endpoint.set((first + order + 1) % count);
        self.connect_errors.take();
        current.insert(connection).clone()
    }

    async fn connect_with_retry(&self, index: usize, order: usize) -> Connection {
        for _ in 0..order {
            sleep(RETRY_DELAY).await;
        }
        let endpoint = &self.endpoints[index];
        self.connect_errors.borrow_mut().insert(index, format!("{} has not responded", endpoint.name));
        let mut backoff = RETRY_DELAY;
        loop {
            self.trace(|| format!("connecting to {}", endpoint.name));
            match Connection::open(endpoint, &self.config).await {
                Ok(connection) => return connection,
                Err(cause) => self.connect_errors.borrow_mut().insert(index, cause),
            };
            sleep(backoff).await;
            backoff = (2 * backoff).min(Duration::from_secs(1));
        }
    }

    fn connect_error_summary(&self) -> Option<String> {
        self.connect_errors.borrow().values().cloned().reduce(|all, next| all + "\n      " + &next)
    }

    fn trace(&self, line: impl FnOnce() -> String) {
        if self.config.is_traced {
            eprint_line(line());
        }
    }
}
