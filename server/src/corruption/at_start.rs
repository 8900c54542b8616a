//! The gate `InitialCorruptCheck`: a member that holds other data than its cluster does not start.
//!
//! Unlike an etcd, it starts if it holds what most hold. One that is wrong can then keep no other member from coming back.

use std::fmt;

use detcd_core::ids::MemberId;
use detcd_io::store::backend::Backend;

use super::hashes;
use super::verdict::{Verdict, judge};
use crate::context::ServerContext;

/// This member holds other data than others do.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Inconsistent {
    /// This member.
    member: MemberId,
    /// Where its data were compared.
    revision: i64,
    /// Whether more than half of the members hold something else.
    is_wrong: bool,
}

impl fmt::Display for Inconsistent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} found data inconsistency with peers at revision {}", self.member, self.revision)
    }
}

impl Inconsistent {
    /// What to do about it.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        if self.is_wrong {
            "most members hold the same, and this one does not: remove it from the cluster, and add it anew with an empty data directory"
        } else {
            "nobody can tell who is wrong while no more than half of the members answer alike: start the others, or compare with etcdctl endpoint hashkv --cluster and keep those that are right"
        }
    }
}

/// Compares the data of a member that has not started with what others hold at the same revision.
///
/// # Errors
/// They differ, and most members do not hold what this one does.
pub async fn check<B: Backend>(member: &ServerContext<B>) -> Result<(), Inconsistent> {
    let own = member.identity().member;
    // There is nothing yet to compare.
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

/// Whether this member may be wrong.
fn accuses(verdict: &Verdict, own: MemberId) -> bool {
    match verdict {
        Verdict::Same(_) => false,
        Verdict::Wrong(members) => members.contains(&own),
        Verdict::Unclear(_) => true,
    }
}
