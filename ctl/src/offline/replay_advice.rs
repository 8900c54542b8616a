//! Finds out how to keep the writes that the best intact survivor lacks.
//!
//! Invariant: an advised restore was tried as far as reading the WAL.

use std::path::PathBuf;

use detcd_core::ids::Index;
use detcd_core::membership::auto_cluster::recovery::Survivor;
use detcd_core::raft::LogPosition;

use super::continuation::{Continuation, Defect};
use super::wal_span::{WalSpan, last_synced};

/// A generation and a position in it, ordered as survivors are ranked.
type Reach = (u64, LogPosition);

pub(super) struct StoppedMember {
    pub(super) name: String,
    pub(super) survivor: Option<Survivor>,
    pub(super) generation: u64,
    /// The timeline of its continuous backup.
    pub(super) timeline: Option<u64>,
    /// `None` if the WAL is corrupt or missing.
    pub(super) wal: Option<WalSpan>,
    pub(super) wal_dir: PathBuf,
    pub(super) has_separate_wal: bool,
    /// The position of the store, unless it is corrupt.
    pub(super) intact_store: Option<LogPosition>,
    /// Whether its store is etcd's database, which can be neither rebuilt nor salvaged.
    pub(super) is_etcd: bool,
}

impl StoppedMember {
    /// Whether a start would rebuild a corrupt store from the WAL.
    fn can_rebuild(&self) -> bool {
        !self.is_etcd && self.wal.is_some_and(|wal| wal.base.index == Index::ZERO)
    }

    /// The last readable entry.
    fn last(&self) -> Option<Reach> {
        let ranked = self.survivor.as_ref().map(|survivor| LogPosition::new(survivor.index, survivor.term));
        Some((self.generation, ranked.or_else(|| Some(self.wal?.last))?))
    }

    /// The flags with which a restore replays this member's WAL. The member has no intact store to confirm the replay,
    /// so the advice must say what the operator vouches for.
    fn replay_flags(&self) -> String {
        let wal_dir =
            self.has_separate_wal.then(|| format!(" --from-wal-dir {}", quote(&self.wal_dir.to_string_lossy())));
        format!("--from-data-dir {}{} --accept-unconfirmed-history", quote(&self.name), wal_dir.unwrap_or_default())
    }
}

/// A restore of one member's store with another member's WAL.
struct Replay<'a> {
    base: &'a StoppedMember,
    donor: &'a StoppedMember,
    reach: Reach,
    is_complete: bool,
}

impl<'a> Replay<'a> {
    fn try_new(base: &'a StoppedMember, donor: &'a StoppedMember) -> Option<Self> {
        let Continuation { log, last, defect, .. } = Continuation::read(&donor.wal_dir, base.intact_store?).ok()?;
        let is_complete = !matches!(defect, Some(Defect::Corrupt(_) | Defect::Snapshot(_)))
            && (base.wal.is_some() || last_synced(&base.wal_dir) <= Some(last));
        let is_usable = log.metadata.cluster == base.survivor.as_ref()?.cluster && base.intact_store < Some(last);
        is_usable.then_some(Self { base, donor, reach: (donor.generation, last), is_complete })
    }

    fn advice(&self) -> String {
        let (base, flags) = (quote(&self.base.name), self.donor.replay_flags());
        let accept = if self.is_complete { "" } else { " --accept-data-loss" };
        format!(
            "the WAL of {} has entries that no intact member has. To keep them, replay it onto {}. Check that the cluster was not restored or bootstrapped between the two, and use detcdutl snapshot restore {base} {flags}{accept}",
            self.donor.name, self.base.name
        )
    }
}

fn quote(path: &str) -> String {
    shlex::try_quote(path).expect("an argument has no NUL").into_owned()
}

/// Returns the advice that keeps the most writes first.
pub(super) fn advise(members: &[StoppedMember]) -> Vec<String> {
    let mut clusters = members.iter().filter_map(|member| Some(member.survivor.as_ref()?.cluster));
    let cluster = clusters.next();
    if clusters.any(|other| Some(other) != cluster) {
        return Vec::new();
    }
    let is_foreign = |member: &StoppedMember| member.wal.zip(cluster).is_some_and(|(wal, id)| wal.cluster != id);
    let bases = || members.iter().filter(|member| member.intact_store.is_some() && member.survivor.is_some());
    let donors = || members.iter().filter(|member| member.intact_store.is_none() && !is_foreign(member));
    let intact = bases().filter_map(StoppedMember::last).max();
    let replays = donors().flat_map(|donor| bases().filter_map(move |base| Replay::try_new(base, donor)));
    let replay = replays
        .filter(|replay| intact < Some(replay.reach))
        .max_by_key(|replay| (replay.reach, replay.is_complete, replay.base.last()));
    let reach = replay.as_ref().map(|replay| replay.reach).or(intact);
    let newest = donors().max_by_key(|donor| (donor.last(), donor.can_rebuild())).filter(|donor| reach < donor.last());
    let advice = newest.map(advise_without_base).into_iter().chain(replay.map(|replay| replay.advice()));
    describe_forks(members).chain(advice).collect()
}

/// A member that was forced before ranks first, although those that it removed may have writes that it lacks.
fn describe_forks(members: &[StoppedMember]) -> impl Iterator<Item = String> {
    let survivors = || members.iter().filter_map(|member| Some((member, member.survivor.as_ref()?)));
    let best = survivors().min_by_key(|(_, survivor)| survivor.rank());
    survivors().filter_map(move |(member, survivor)| {
        let is_voter_in = |other: &Survivor| other.voters.contains(&survivor.id);
        // An earlier generation is known to have been replaced, and a pending change leaves the voters unknown.
        let (best, _) = best.filter(|(_, best)| {
            best.generation == survivor.generation
                && !best.voters.is_empty()
                && is_voter_in(survivor)
                && !is_voter_in(best)
        })?;
        let (name, best) = (&member.name, &best.name);
        Some(format!("{best} has removed {name}. If {best} was forced before, it may lack writes that {name} has"))
    })
}

fn advise_without_base(donor: &StoppedMember) -> String {
    let restore =
        format!("restore a backup from after the cluster's last restore or bootstrap with {}", donor.replay_flags());
    let action = match donor.survivor {
        _ if donor.can_rebuild() => "force it: its WAL can rebuild the store".to_owned(),
        Some(_) if !donor.is_etcd => format!("{restore}, or use detcdutl verify {} --salvage FILE", quote(&donor.name)),
        _ => restore,
    };
    format!("{} has the newest entries, and no intact store leads up to them. To keep them, {action}", donor.name)
}
