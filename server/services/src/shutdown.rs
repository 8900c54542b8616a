//! Ends streams at a graceful shutdown, so that their clients need not wait for the process to exit.

use detcd_common::status::Refused;
use detcd_io::store::backend::Backend;
use tonic::Status;

use crate::context::ServerContext;

impl<B: Backend> ServerContext<B> {
    /// Runs a long-lived request until the member shuts down.
    ///
    /// # Errors
    /// The request's own error, or `Unavailable`, after which clients resume on another member.
    pub async fn until_shutdown<T>(&self, request: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        tokio::select! {
            biased;
            () = self.driver().shutting_down() => Err(Refused::Stopped.into()),
            result = request => result,
        }
    }
}
