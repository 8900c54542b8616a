//! The `InitialCorruptCheck` gate: a member whose data differs from the cluster's does not start.
//!
//! Unlike etcd, a member starts if it agrees with a majority. One corrupt member therefore cannot prevent the others
//! from restarting.

use std::fmt;

use detcd_core::ids::MemberId;
use detcd_io::store::backend::Backend;

use super::hashes;
use super::verdict::{Verdict, judge};
use crate::context::ServerContext;

/// This member's data differs from its peers'.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Inconsistent {
    member: MemberId,
    /// The revision at which the data was compared.
    revision: i64,
    /// Whether a majority of the members agrees on different data.
    is_wrong: bool,
}

impl fmt::Display for Inconsistent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} found data inconsistency with peers at revision {}", self.member, self.revision)
    }
}

impl Inconsistent {
    /// The remedy, for the log.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        if self.is_wrong {
            "most members hold the same, and this one does not: remove it from the cluster, and add it anew with an empty data directory"
        } else {
            "nobody can tell who is wrong while no more than half of the members answer alike: start the others, or compare with etcdctl endpoint hashkv --cluster and keep those that are right"
        }
    }
}

/// Compares this member's KV hash with its peers' at the same revision, before the member starts.
///
/// # Errors
/// The hashes differ, and this member is not part of a majority.
pub async fn check<B: Backend>(member: &ServerContext<B>) -> Result<(), Inconsistent> {
    let own = member.identity().member;
    // An empty store has nothing to compare.
    if member.store().current() <= 1 {
        return Ok(());
    }
    tracing::info!("starting initial corruption check");
    let Some(hash) = hashes::own(member, 0).await else { return Ok(()) };
    let told = hashes::others(member, hash.revision, member.limits().timeout).await;
    let others: Vec<_> = told.iter().map(|(other, told)| hashes::seen_there(*other, told, false)).collect();
    let members = member.store().membership().iter().len();
    let mut verdict = judge(hashes::seen_here(own, &hash), &others, members);
    if accuses(&verdict, own)
        && let Some(counted) = hashes::as_compaction(member, &hash).await
    {
        verdict = judge(hashes::seen_here(own, &counted), &others, members);
    }
    let revision = hash.revision;
    let inconsistent = |is_wrong| Err(Inconsistent { member: own, revision, is_wrong });
    match verdict {
        Verdict::Wrong(members) if members.contains(&own) => inconsistent(true),
        Verdict::Unclear(_) => inconsistent(false),
        Verdict::Same(compared) => {
            tracing::info!(compared, revision, "initial corruption checking passed; no corruption");
            Ok(())
        }
        Verdict::Wrong(members) => {
            for other in members {
                tracing::error!(member = %other, revision, "another member holds other data than most");
            }
            Ok(())
        }
    }
}

/// Whether the verdict leaves this member possibly corrupt.
fn accuses(verdict: &Verdict, own: MemberId) -> bool {
    match verdict {
        Verdict::Same(_) => false,
        Verdict::Wrong(members) => members.contains(&own),
        Verdict::Unclear(_) => true,
    }
}
