//! Decides what a start does, from the disk state, the options and the host, before anything is written.
//!
//! Invariant: [`plan`] is a pure function. It reads no file and no clock, so its table tests fully describe which
//! starts are accepted and which are refused. In particular, a directory that holds a member is never bootstrapped
//! again, whatever the flags say.
//!
//! The planner relies on the WAL being created, atomically by a rename, before the store. A WAL without a store
//! therefore means an interrupted first start, and a store without a WAL means that the WAL was lost or is elsewhere.

use std::collections::BTreeSet;

use detcd_core::ids::MemberId;
use detcd_core::membership::Member;

use super::data_dir::{DataDir, MemberDir, Presence};
use super::identity::{BootstrapEntry, ClusterId, InitialMember, cluster_id, founders, founding_entries};
use super::machine::{ArchitectureSupport, FDS_RESERVED, Machine};
use super::options::{ClusterState, Members, StartOptions, cluster_of_one, parse_members};
use super::refusal::StartRefusal;
use super::url::{self, Url};

/// The name of `member` until a restore completes. A member bootstrapped next to it would serve an empty store.
pub const RESTORING: &str = "member.restoring";

/// An accepted start, with warnings for the operator.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Planned {
    pub plan: Plan,
    /// Warnings to log before executing the plan.
    pub notices: Vec<StartWarning>,
}

/// The kind of start to perform.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Plan {
    /// Bootstrap or join a cluster: create the WAL, then the store.
    Create(Create),
    /// Continue with the existing WAL.
    Restart(Restart),
    /// Create the store from etcd's database, then continue with the existing WAL.
    Import(Import),
}

/// The work that remains to import etcd's database.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Import {
    /// No usable store exists yet, so import everything.
    Whole,
    /// The store is complete and unused. Only etcd's database must still be renamed and the marker removed.
    Finish,
    /// Both stores exist. Their contents decide which one is used.
    Again,
}

/// The identity of a new member and its cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Create {
    /// The local member's ID.
    pub member: MemberId,
    pub cluster: ClusterId,
    /// All initial members sorted by ID, including this one. Empty when joining, because the membership then comes from
    /// the leader.
    pub founders: Vec<InitialMember>,
    /// When joining, the other members of the cluster, used for the first peer connections.
    pub others: Vec<Member>,
}

/// The parameters of a restart. IDs and membership come from the WAL and the store.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Restart {
    /// Whether a store exists. If not, the WAL must reach back to the first entry.
    pub store: Presence,
}

/// A condition to report to the operator that does not prevent the start.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum StartWarning {
    /// An unsupported architecture was allowed by `ETCD_UNSUPPORTED_ARCH`.
    UnsupportedArch {
        arch: String,
    },
    /// The data directory has an entry that no member writes.
    ForeignFile {
        name: String,
    },
    /// There is a WAL but no store; the store is rebuilt from the WAL.
    StoreMissing,
}

impl Create {
    /// The entries that the log starts with. All are committed, in term 1.
    #[must_use]
    pub fn entries(&self) -> Vec<BootstrapEntry> {
        founding_entries(&self.founders)
    }
}

impl Planned {
    /// Whether this start runs on an unsupported architecture by the operator's override.
    #[must_use]
    pub fn is_at_own_risk(&self) -> bool {
        self.notices.iter().any(|notice| matches!(notice, StartWarning::UnsupportedArch { .. }))
    }
}

impl StartWarning {
    /// The log message.
    #[must_use]
    pub const fn message(&self) -> &'static str {
        match self {
            Self::UnsupportedArch { .. } => {
                "running etcd on unsupported architecture since ETCD_UNSUPPORTED_ARCH is set"
            }
            Self::ForeignFile { .. } => "found invalid file under data directory",
            Self::StoreMissing => "the log is there but the store is not; making the store from the log",
        }
    }

    /// The name and value of the log line's only field, if it has one.
    #[must_use]
    pub fn field(&self) -> Option<(&'static str, &str)> {
        match self {
            Self::UnsupportedArch { arch } => Some(("arch", arch)),
            Self::ForeignFile { name } => Some(("filename", name)),
            Self::StoreMissing => None,
        }
    }
}

/// Decides what this start does.
///
/// # Errors
/// Returns the reason for refusing the start. Nothing has been written.
pub fn plan(found: &DataDir, asked: &StartOptions, machine: &Machine) -> Result<Planned, StartRefusal> {
    let mut notices = Vec::new();
    match machine.gate() {
        ArchitectureSupport::Supported => {}
        ArchitectureSupport::AtOwnRisk => notices.push(StartWarning::UnsupportedArch { arch: machine.arch.clone() }),
        ArchitectureSupport::Closed => return Err(StartRefusal::Architecture { arch: machine.arch.clone() }),
    }
    if machine.fd_limit <= FDS_RESERVED {
        return Err(StartRefusal::FdLimit { limit: machine.fd_limit });
    }
    let plan = match found {
        DataDir::Absent | DataDir::Empty => create(asked)?,
        DataDir::Foreign { names } if names.iter().any(|name| name == RESTORING) => {
            return Err(StartRefusal::RestoreUnfinished);
        }
        DataDir::Foreign { names } => {
            notices.extend(foreign(names));
            create(asked)?
        }
        DataDir::Member(member) => {
            notices.extend(foreign(&member.foreign));
            on_member(member, asked, &mut notices)?
        }
        DataDir::Proxy => return Err(StartRefusal::Proxy),
        DataDir::Both => return Err(StartRefusal::MemberAndProxy),
        DataDir::InsideMember { names } => return Err(StartRefusal::InsideMember { names: names.clone() }),
        DataDir::Damaged { path, cause } => {
            return Err(StartRefusal::Damaged { path: path.clone(), cause: cause.clone() });
        }
        DataDir::Barred { path, cause, obstacle } => {
            return Err(StartRefusal::Barred { path: path.clone(), cause: cause.clone(), obstacle: *obstacle });
        }
        DataDir::Locked { path } => return Err(StartRefusal::Locked { path: path.clone() }),
    };
    Ok(Planned { plan, notices })
}

fn foreign(names: &[String]) -> Vec<StartWarning> {
    names.iter().map(|name| StartWarning::ForeignFile { name: name.clone() }).collect()
}

/// Plans for a directory that contains `member`. With a WAL it restarts; with neither WAL nor store, its first start
/// was interrupted.
fn on_member(member: &MemberDir, asked: &StartOptions, notices: &mut Vec<StartWarning>) -> Result<Plan, StartRefusal> {
    use Presence::{Absent, Present};
    match (member.log, member.store, member.etcd_store) {
        (Present, Present, _) if member.import_marker == Present => Ok(Plan::Import(Import::Finish)),
        (Present, Present, Present) if member.inner_log == Absent => Ok(Plan::Import(Import::Again)),
        (_, Present, Present) => Err(StartRefusal::TwoStores),
        (Absent, ..) if member.inner_log == Present => Err(StartRefusal::LogInside),
        // With two WALs, only an existing detcd store shows that the configured one is the right one.
        (Present, Absent, _) if member.inner_log == Present => Err(StartRefusal::TwoLogs),
        (Present, Absent, Present) => Ok(Plan::Import(Import::Whole)),
        (Absent, Absent, Present) => Err(StartRefusal::EtcdStoreWithoutLog),
        (Absent, Present, Absent) => Err(StartRefusal::StoreWithoutLog),
        (Absent, Absent, Absent) => create(asked),
        (Present, store, Absent) => {
            if let Absent = store {
                notices.push(StartWarning::StoreMissing);
            }
            Ok(Plan::Restart(Restart { store }))
        }
    }
}

/// Plans to bootstrap or join a cluster, after the same checks as etcd, in the same order.
///
/// # Errors
/// Returns the first check that fails.
pub fn create(asked: &StartOptions) -> Result<Plan, StartRefusal> {
    let members = parse_members(&asked.initial_cluster)?;
    if !members.contains_key(&asked.name) {
        return Err(StartRefusal::NoLocalName { name: asked.name.clone() });
    }
    if let ClusterState::New = asked.state {
        check_advertised(asked, &members)?;
    }
    check_unique(&members)?;
    if let ClusterState::Existing = asked.state {
        return join(asked, &members);
    }
    let founders = founders(&members, &asked.token);
    let ids: Vec<MemberId> = founders.iter().map(|founder| founder.id).collect();
    let own = founders.iter().find(|founder| founder.name == asked.name).expect("the local name is among the members");
    let running = asked.others.iter().flat_map(|others| &others.members);
    if running.into_iter().any(|member| member.id == own.id && !member.client_urls.is_empty()) {
        return Err(StartRefusal::AlreadyBootstrapped { member: own.id });
    }
    Ok(Plan::Create(Create { member: own.id, cluster: cluster_id(&ids), founders, others: Vec::new() }))
}

/// Plans to join a running cluster, which already knows this member by its peer URLs, under the ID assigned when it was
/// added.
fn join(asked: &StartOptions, named: &Members) -> Result<Plan, StartRefusal> {
    let Some(others) = &asked.others else { return Err(StartRefusal::NobodyToJoin) };
    if asked.learners_max < others.members.iter().filter(|member| member.is_learner).count() {
        return Err(StartRefusal::TooManyLearners);
    }
    if named.len() != others.members.len() {
        return Err(StartRefusal::JoinMismatch { cause: "member count is unequal".to_owned() });
    }
    let mut own = None;
    for (name, urls) in named {
        let urls: BTreeSet<&str> = urls.iter().map(Url::as_str).collect();
        let is_this = |member: &&Member| member.peer_urls.iter().map(String::as_str).collect::<BTreeSet<_>>() == urls;
        let Some(found) = others.members.iter().find(is_this) else {
            let urls: Vec<&str> = urls.into_iter().collect();
            let cause = format!("unmatched member while checking PeerURLs ({name}={})", urls.join(","));
            return Err(StartRefusal::JoinMismatch { cause });
        };
        if *name == asked.name {
            own = Some(found);
        }
    }
    let own = own.expect("the local name is among the members");
    // A member that has served clients before has a vote and acknowledged entries on a disk that this start cannot see.
    if !own.client_urls.is_empty() {
        return Err(StartRefusal::AlreadyBootstrapped { member: own.id });
    }
    let member = own.id;
    let known = others.members.iter().filter(|other| other.id != member).cloned().collect();
    Ok(Plan::Create(Create { member, cluster: others.cluster, founders: Vec::new(), others: known }))
}

fn check_unique(members: &Members) -> Result<(), StartRefusal> {
    let mut urls: Vec<&Url> = members.values().flatten().collect();
    urls.sort();
    if urls.windows(2).any(|pair| pair[0] == pair[1]) {
        let mut parts: Vec<String> = members.iter().map(|(name, urls)| cluster_of_one(name, urls)).collect();
        parts.sort();
        return Err(StartRefusal::DuplicateUrl { cluster: parts.join(",") });
    }
    Ok(())
}

/// Checks that the advertised peer URLs match this member's URLs in the initial cluster.
fn check_advertised(asked: &StartOptions, members: &Members) -> Result<(), StartRefusal> {
    let in_cluster = &members[&asked.name];
    let mut advertised = asked.advertise_peer_urls.clone();
    advertised.sort();
    let Err(cause) = same_places(&advertised, in_cluster, asked) else {
        return Ok(());
    };
    let advertised_text = url::join(&advertised);
    let as_cluster = cluster_of_one(&asked.name, &advertised);
    let unadvertised = missing(in_cluster, &advertised);
    let unlisted = missing(&advertised, in_cluster);
    let text = if !unadvertised.is_empty() {
        let listed: Vec<String> = unadvertised.iter().map(|url| format!("{}={url}", asked.name)).collect();
        let listed = listed.join(",");
        format!(
            "--initial-cluster has {listed} but missing from --initial-advertise-peer-urls={advertised_text} ({cause})"
        )
    } else if !unlisted.is_empty() {
        let unlisted = unlisted.join(",");
        format!("--initial-advertise-peer-urls has {unlisted} but missing from --initial-cluster={as_cluster}")
    } else {
        format!("failed to resolve {advertised_text} to match --initial-cluster={as_cluster} ({cause})")
    };
    Err(StartRefusal::AdvertiseMismatch { text })
}

/// The URLs in `these` that are not in `those`.
fn missing(these: &[Url], those: &[Url]) -> Vec<String> {
    these.iter().filter(|url| !those.contains(url)).map(ToString::to_string).collect()
}

/// Checks that two sorted URL lists are equal, either as text or after resolving their host names.
fn same_places(these: &[Url], those: &[Url], asked: &StartOptions) -> Result<(), String> {
    if these.len() != those.len() {
        let quoted = |urls: &[Url]| urls.iter().map(|url| format!("{:?}", url.as_str())).collect::<Vec<_>>().join(" ");
        return Err(format!("len([{}]) != len([{}])", quoted(these), quoted(those)));
    }
    if these == those {
        return Ok(());
    }
    let resolve = |urls: &[Url]| -> Result<Vec<String>, String> {
        let mut texts = urls.iter().map(|url| resolved(url, asked)).collect::<Result<Vec<_>, _>>()?;
        texts.sort();
        Ok(texts)
    };
    let (these, those) = (resolve(these)?, resolve(those)?);
    match these.iter().zip(&those).find(|(this, that)| this != that) {
        Some((this, that)) => Err(format!("resolved urls: {this:?} != {that:?}")),
        None => Ok(()),
    }
}

fn resolved(url: &Url, asked: &StartOptions) -> Result<String, String> {
    if url.named_host().is_none() {
        return Ok(url.to_string());
    }
    match asked.resolved.get(url.authority()) {
        Some(address) => Ok(format!("{}://{address}", url.scheme().name())),
        None => Err(format!("failed to resolve {:?} (no such host)", url.as_str())),
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
