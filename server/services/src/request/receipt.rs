//! The outcome of a proposal whose request has already ended.
//!
//! A request that times out or is canceled normally never learns whether its entry was applied. A caller that must undo
//! such an entry carries a [`Receipt`], which keeps listening for it.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use detcd_core::ids::Ticket;
use detcd_io::handle::{Applied, DriverHandle, ProposeError};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};

type Proposal = Shared<BoxFuture<'static, Result<Applied, ProposeError>>>;

/// Follows the latest proposal that was made through it. Clones share that proposal.
#[derive(Clone, Default)]
pub(crate) struct Receipt(Arc<Mutex<Option<Proposal>>>);

impl Receipt {
    /// Like [`DriverHandle::propose`], but the outcome stays available if the returned future is dropped.
    pub(crate) fn propose(&self, driver: &DriverHandle, ticket: Ticket, payload: Bytes) -> Proposal {
        let driver = driver.clone();
        let proposal = async move { driver.propose(ticket, payload).await }.boxed().shared();
        *self.lock() = Some(proposal.clone());
        proposal
    }

    /// Waits until this member has applied the entry. Returns `None` if nothing was proposed, or the driver refused it.
    /// Never returns if the entry was lost on its way to the leader, or arrived in a snapshot.
    pub(crate) async fn applied(&self) -> Option<Applied> {
        let proposal = self.lock().take()?;
        proposal.await.ok()
    }

    fn lock(&self) -> MutexGuard<'_, Option<Proposal>> {
        self.0.lock().expect("a panic aborts the process")
    }
}

impl fmt::Debug for Receipt {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Receipt")
    }
}
