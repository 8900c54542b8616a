//! What the driver does once the store is known to be corrupt.
//!
//! It applies nothing more, rejects requests and never campaigns. It keeps running Raft until the member
//! stops, so that a leader can transfer leadership instead of leaving the cluster to an election timeout.

use detcd_core::raft::{Message, Timer};

use super::Driver;
use crate::fault::Fault;
use crate::handle::{ProposeError, Request};
use crate::store::backend::Backend;

impl<B: Backend> Driver<B> {
    pub(super) fn is_halted(&self) -> bool {
        self.handle.state().store_health().is_halted()
    }

    /// Halts if `result` is corruption. Any other fault stops the driver.
    pub(super) fn halt_on_corruption<T: Default>(&self, result: Result<T, Fault>) -> Result<T, Fault> {
        match result {
            Err(fault) if self.handle.state().store_health().halt_if_corrupt(&fault) => Ok(T::default()),
            result => result,
        }
    }

    /// Returns the request unless it was rejected.
    pub(super) fn reject_if_halted(&self, request: Request) -> Option<Request> {
        match request {
            request if !self.is_halted() => return Some(request),
            Request::Propose { responder, .. } => drop(responder.send(Err(ProposeError::Stopped))),
            Request::Read { responder } | Request::ConfirmLeadership { responder, .. } => {
                let _ = responder.send(Err(ProposeError::Stopped));
            }
            Request::Flush { .. } | Request::Restore(_) => {}
            request => return Some(request),
        }
        None
    }

    pub(super) fn ignores_timer(&self, timer: Timer) -> bool {
        timer == Timer::Election && self.is_halted()
    }

    pub(super) fn ignores_message(&self, message: &Message) -> bool {
        matches!(message, Message::TimeoutNow { .. }) && self.is_halted()
    }
}
