//! Cluster administration: membership, leadership, versions, and publishing member attributes.

pub mod downgrade;
pub mod election;
pub mod health;
pub mod membership;
pub(crate) mod moving_watches;
mod poll;
pub mod publish;
