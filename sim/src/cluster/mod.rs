//! Clusters: several members, each on a machine of its own, and a network between them that delays, loses, repeats and cuts.
//!
//! A member here is the [`World`](crate::world::World) of an engine run with a [`node_config`]: a place in the cluster and a line to the others. Everything below the line is the
//! production code, and so are the bytes on it. What the members do is judged while they do it, by [`check::consensus`](crate::check::consensus), and at the end.
//!
//! Reading order: [`options`], [`net`] (messages), [`forward`] (what members ask of each other beside Raft), [`node_config`], [`partitions`] (cuts), `leader_mover` (leaders that go on request), `operator` (members that come and go), [`members`] (all of them in a run), [`sweep`], [`departure`] (a leader that leaves), [`rotten_rows`] (a member with other data).

pub mod departure;
pub mod forward;
pub(crate) mod leader_mover;
pub mod members;
pub mod net;
pub mod node_config;
pub(crate) mod operator;
pub mod options;
pub mod partitions;
pub mod rotten_rows;
pub mod sweep;
