//! Members that do not hold the same data: found, named, and told, as etcd's corruption checks do.
//!
//! Members with the same history have the same hash of their keys at the same revision after the same compaction, whether they run detcd or etcd. Invariant: nobody is accused after one look alone, since an
//! alarm stops the whole cluster's writes.
//!
//! Reading order: [`verdict`] (who is wrong), [`hashes`] (own and others'), [`at_start`] (before a member starts), [`periodic`] (while it leads), [`place`] (where the difference begins), [`found`] (for those who watch).

pub mod at_start;
pub mod found;
pub mod hashes;
pub mod periodic;
pub mod place;
pub mod verdict;
