//! The `InitialCorruptCheck` gate: a member whose data differs from the cluster's does not start.
//!
//! Unlike etcd, a member starts if it agrees with a majority. One corrupt member therefore cannot prevent the others
//! from restarting.

use std::fmt;

use detcd_core::ids::MemberId;
use detcd_core::integrity::{Verdict, decide};
use detcd_io::store::backend::Backend;

use super::hashes;
use crate::context::ServerContext;

/// This member's data differs from its peers'.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Inconsistent {
    member: MemberId,
    /// The revision at which the data was compared.
    revision: i64,
    /// Whether a majority of the members agrees on different data.
    is_outvoted: bool,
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
        if self.is_outvoted {
            "this member differs from the majority: remove it from the cluster and re-add it with an empty data directory"
        } else {
            "no majority of the members agrees, so the corrupt one is unknown: start the other members, or compare them with etcdctl endpoint hashkv --cluster and keep the correct ones"
        }
    }
}

/// Compares this member's KV hash with its peers' at the same revision, before the member starts.
///
/// # Errors
/// The hashes differ, and this member is not part of a majority.
pub async fn check<B: Backend>(member: &ServerContext<B>) -> Result<(), Inconsistent> {
    let local_id = member.identity().member;
    // An empty store has nothing to compare.
    if member.store().current() <= 1 {
        return Ok(());
    }
    tracing::info!("starting initial corruption check");
    let Some(hash) = hashes::local_hash(member, 0).await else { return Ok(()) };
    let peer_hashes = hashes::peer_hashes(member, hash.revision, member.limits().timeout).await;
    let others: Vec<_> =
        peer_hashes.iter().map(|(other, peer)| hashes::peer_observation(*other, peer, false)).collect();
    let members = member.store().membership().iter().len();
    let mut verdict = decide(hashes::local_observation(local_id, &hash), &others, members);
    if is_suspect(&verdict, local_id)
        && let Some(compaction_hash) = hashes::compaction_style_hash(member, &hash).await
    {
        verdict = decide(hashes::local_observation(local_id, &compaction_hash), &others, members);
    }
    let revision = hash.revision;
    let inconsistent = |is_outvoted| Err(Inconsistent { member: local_id, revision, is_outvoted });
    match verdict {
        Verdict::Corrupt(members) if members.contains(&local_id) => inconsistent(true),
        Verdict::NoMajority(_) => inconsistent(false),
        Verdict::Consistent(compared) => {
            tracing::info!(compared, revision, "initial corruption checking passed; no corruption");
            Ok(())
        }
        Verdict::Corrupt(members) => {
            for other in members {
                tracing::error!(member = %other, revision, "peer's data differs from the majority");
            }
            Ok(())
        }
    }
}

/// Whether the verdict leaves this member possibly corrupt.
fn is_suspect(verdict: &Verdict, local_id: MemberId) -> bool {
    match verdict {
        Verdict::Consistent(_) => false,
        Verdict::Corrupt(members) => members.contains(&local_id),
        Verdict::NoMajority(_) => true,
    }
}
