//! What goes on on a connection after HTTP/1, once a request was answered with 101.
//!
//! It runs in the task of the connection, which so keeps its place among those that the process can hold.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};

use crate::transport::write_buffer::BufferedSocket;

type Talk = Box<dyn FnOnce(BufferedSocket) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send>;

/// In the extensions of a request of HTTP/1: where its handler leaves what follows.
#[derive(Clone, Default)]
pub(crate) struct Takeover(Arc<Mutex<Option<Talk>>>);

impl Takeover {
    /// Leaves what gets the socket when the answer is sent and HTTP is over. Clients say nothing before they have that answer.
    pub(crate) fn leave<F: Future<Output = ()> + Send + 'static>(
        &self,
        talk: impl FnOnce(BufferedSocket) -> F + Send + 'static,
    ) {
        let talk: Talk = Box::new(|socket| Box::pin(talk(socket)));
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(talk);
    }

    /// What was left, if anything.
    pub(crate) fn take(&self) -> Option<Talk> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}
