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
use super::identity::{BootstrapEntry, ClusterId, InitialMember, bootstrap_entries, cluster_id, initial_members};
use super::machine::{ArchitectureSupport, FDS_RESERVED, Machine};
use super::options::{ClusterState, Members, StartOptions, parse_members, single_member_cluster};
use super::refusal::StartRefusal;
use super::url::{self, Url};

/// The name of `member` until a restore completes. A member bootstrapped next to it would serve an empty store.
pub const RESTORING: &str = "member.restoring";

/// An accepted start, with warnings for the operator.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct StartPlan {
    pub plan: Plan,
    /// Warnings to log before executing the plan.
    pub warnings: Vec<StartWarning>,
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
    Full,
    /// The store is complete and unused. Only etcd's database must still be renamed and the marker removed.
    Finish,
    /// Both stores exist. Their contents decide which one is used.
    Reimport,
}

/// The identity of a new member and its cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Create {
    /// The local member's ID.
    pub member: MemberId,
    pub cluster: ClusterId,
    /// All initial members sorted by ID, including this one. Empty when joining, because the membership then comes from
    /// the leader.
    pub initial_members: Vec<InitialMember>,
    /// When joining, the other members of the cluster, used for the first peer connections.
    pub existing_members: Vec<Member>,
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
    UnsupportedArch { arch: String },
    /// The data directory has an entry that no member writes.
    ForeignFile { name: String },
    /// There is a WAL but no store; the store is rebuilt from the WAL.
    StoreMissing,
}

impl Create {
    /// The entries that the log starts with. All are committed, in term 1.
    #[must_use]
    pub fn entries(&self) -> Vec<BootstrapEntry> {
        bootstrap_entries(&self.initial_members)
    }
}

impl StartPlan {
    /// Whether this start runs on an unsupported architecture by the operator's override.
    #[must_use]
    pub fn is_on_unsupported_arch(&self) -> bool {
        self.warnings.iter().any(|warning| matches!(warning, StartWarning::UnsupportedArch { .. }))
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
            Self::StoreMissing => "the store is missing; rebuilding it from the WAL",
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
pub fn plan(data_dir: &DataDir, options: &StartOptions, machine: &Machine) -> Result<StartPlan, StartRefusal> {
    let mut warnings = Vec::new();
    match machine.architecture_support() {
        ArchitectureSupport::Supported => {}
        ArchitectureSupport::Overridden => warnings.push(StartWarning::UnsupportedArch { arch: machine.arch.clone() }),
        ArchitectureSupport::Unsupported => return Err(StartRefusal::Architecture { arch: machine.arch.clone() }),
    }
    if machine.fd_limit <= FDS_RESERVED {
        return Err(StartRefusal::FdLimit { limit: machine.fd_limit });
    }
    let plan = match data_dir {
        DataDir::Absent | DataDir::Empty => create(options)?,
        DataDir::Foreign { names } if names.iter().any(|name| name == RESTORING) => {
            return Err(StartRefusal::RestoreUnfinished);
        }
        DataDir::Foreign { names } => {
            warnings.extend(foreign_file_warnings(names));
            create(options)?
        }
        DataDir::Member(member) => {
            warnings.extend(foreign_file_warnings(&member.foreign));
            plan_for_member_dir(member, options, &mut warnings)?
        }
        DataDir::Proxy => return Err(StartRefusal::Proxy),
        DataDir::MemberAndProxy => return Err(StartRefusal::MemberAndProxy),
        DataDir::InsideMember { names } => return Err(StartRefusal::InsideMember { names: names.clone() }),
        DataDir::Corrupt { path, cause } => {
            return Err(StartRefusal::Corrupt { path: path.clone(), cause: cause.clone() });
        }
        DataDir::Inaccessible { path, cause, obstacle } => {
            return Err(StartRefusal::Inaccessible { path: path.clone(), cause: cause.clone(), obstacle: *obstacle });
        }
        DataDir::Locked { path } => return Err(StartRefusal::Locked { path: path.clone() }),
    };
    Ok(StartPlan { plan, warnings })
}

fn foreign_file_warnings(names: &[String]) -> Vec<StartWarning> {
    names.iter().map(|name| StartWarning::ForeignFile { name: name.clone() }).collect()
}

/// Plans for a directory that contains `member`. With a WAL it restarts; with neither WAL nor store, its first start
/// was interrupted.
fn plan_for_member_dir(
    member: &MemberDir,
    options: &StartOptions,
    warnings: &mut Vec<StartWarning>,
) -> Result<Plan, StartRefusal> {
    use Presence::{Absent, Present};
    match (member.wal, member.store, member.etcd_store) {
        (Present, Present, _) if member.import_marker == Present => Ok(Plan::Import(Import::Finish)),
        (Present, Present, Present) if member.default_wal == Absent => Ok(Plan::Import(Import::Reimport)),
        (_, Present, Present) => Err(StartRefusal::TwoStores),
        (Absent, ..) if member.default_wal == Present => Err(StartRefusal::WalInDataDir),
        // With two WALs, only an existing detcd store shows that the configured one is the right one.
        (Present, Absent, _) if member.default_wal == Present => Err(StartRefusal::TwoWals),
        (Present, Absent, Present) => Ok(Plan::Import(Import::Full)),
        (Absent, Absent, Present) => Err(StartRefusal::EtcdStoreWithoutWal),
        (Absent, Present, Absent) => Err(StartRefusal::StoreWithoutWal),
        (Absent, Absent, Absent) => create(options),
        (Present, store, Absent) => {
            if let Absent = store {
                warnings.push(StartWarning::StoreMissing);
            }
            Ok(Plan::Restart(Restart { store }))
        }
    }
}

/// Plans to bootstrap or join a cluster, after the same checks as etcd, in the same order.
///
/// # Errors
/// Returns the first check that fails.
pub fn create(options: &StartOptions) -> Result<Plan, StartRefusal> {
    if let Some(assigned) = &options.assigned {
        return Ok(Plan::Create(assigned.clone()));
    }
    let members = parse_members(&options.initial_cluster)?;
    if !members.contains_key(&options.name) {
        return Err(StartRefusal::NoLocalName { name: options.name.clone() });
    }
    if let ClusterState::New = options.state {
        check_advertised(options, &members)?;
    }
    check_unique(&members)?;
    if let ClusterState::Existing = options.state {
        return join(options, &members);
    }
    let initial = initial_members(&members, &options.token);
    let ids: Vec<MemberId> = initial.iter().map(|member| member.id).collect();
    let local = initial.iter().find(|member| member.name == options.name).expect("the local name is among the members");
    let running = options.running_cluster.iter().flat_map(|cluster| &cluster.members);
    if running.into_iter().any(|member| member.id == local.id && !member.client_urls.is_empty()) {
        return Err(StartRefusal::AlreadyBootstrapped { member: local.id });
    }
    Ok(Plan::Create(Create {
        member: local.id,
        cluster: cluster_id(&ids),
        initial_members: initial,
        existing_members: Vec::new(),
    }))
}

/// Plans to join a running cluster, which already knows this member by its peer URLs, under the ID assigned when it was
/// added.
fn join(options: &StartOptions, initial_cluster: &Members) -> Result<Plan, StartRefusal> {
    let Some(cluster) = &options.running_cluster else { return Err(StartRefusal::NoPeersToJoin) };
    if options.learners_max < cluster.members.iter().filter(|member| member.is_learner).count() {
        return Err(StartRefusal::TooManyLearners);
    }
    if initial_cluster.len() != cluster.members.len() {
        return Err(StartRefusal::JoinMismatch { cause: "member count is unequal".to_owned() });
    }
    let mut local = None;
    for (name, urls) in initial_cluster {
        let urls: BTreeSet<&str> = urls.iter().map(Url::as_str).collect();
        let has_urls = |member: &&Member| member.peer_urls.iter().map(String::as_str).collect::<BTreeSet<_>>() == urls;
        let Some(matched) = cluster.members.iter().find(has_urls) else {
            let urls: Vec<&str> = urls.into_iter().collect();
            let cause = format!("unmatched member while checking PeerURLs ({name}={})", urls.join(","));
            return Err(StartRefusal::JoinMismatch { cause });
        };
        if *name == options.name {
            local = Some(matched);
        }
    }
    let local = local.expect("the local name is among the members");
    // A member that has served clients before has a vote and acknowledged entries on a disk that this start cannot see.
    if !local.client_urls.is_empty() {
        return Err(StartRefusal::AlreadyBootstrapped { member: local.id });
    }
    let member = local.id;
    let existing_members = cluster.members.iter().filter(|other| other.id != member).cloned().collect();
    Ok(Plan::Create(Create { member, cluster: cluster.cluster, initial_members: Vec::new(), existing_members }))
}

fn check_unique(members: &Members) -> Result<(), StartRefusal> {
    let mut urls: Vec<&Url> = members.values().flatten().collect();
    urls.sort();
    if urls.windows(2).any(|pair| pair[0] == pair[1]) {
        let mut parts: Vec<String> = members.iter().map(|(name, urls)| single_member_cluster(name, urls)).collect();
        parts.sort();
        return Err(StartRefusal::DuplicateUrl { cluster: parts.join(",") });
    }
    Ok(())
}

/// Checks that the advertised peer URLs match this member's URLs in the initial cluster.
fn check_advertised(options: &StartOptions, members: &Members) -> Result<(), StartRefusal> {
    let in_cluster = &members[&options.name];
    let mut advertised = options.advertise_peer_urls.clone();
    advertised.sort();
    let Err(cause) = check_same_addresses(&advertised, in_cluster, options) else {
        return Ok(());
    };
    let advertised_text = url::join(&advertised);
    let as_cluster = single_member_cluster(&options.name, &advertised);
    let unadvertised = missing(in_cluster, &advertised);
    let unlisted = missing(&advertised, in_cluster);
    let text = if !unadvertised.is_empty() {
        let listed: Vec<String> = unadvertised.iter().map(|url| format!("{}={url}", options.name)).collect();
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

/// The URLs in `left` that are not in `right`.
fn missing(left: &[Url], right: &[Url]) -> Vec<String> {
    left.iter().filter(|url| !right.contains(url)).map(ToString::to_string).collect()
}

/// Checks that two sorted URL lists are equal, either as text or after resolving their host names.
fn check_same_addresses(left: &[Url], right: &[Url], options: &StartOptions) -> Result<(), String> {
    if left.len() != right.len() {
        let quoted = |urls: &[Url]| urls.iter().map(|url| format!("{:?}", url.as_str())).collect::<Vec<_>>().join(" ");
        return Err(format!("len([{}]) != len([{}])", quoted(left), quoted(right)));
    }
    if left == right {
        return Ok(());
    }
    let resolve = |urls: &[Url]| -> Result<Vec<String>, String> {
        let mut texts = urls.iter().map(|url| resolve_url(url, options)).collect::<Result<Vec<_>, _>>()?;
        texts.sort();
        Ok(texts)
    };
    let (left, right) = (resolve(left)?, resolve(right)?);
    match left.iter().zip(&right).find(|(left_url, right_url)| left_url != right_url) {
        Some((left_url, right_url)) => Err(format!("resolved urls: {left_url:?} != {right_url:?}")),
        None => Ok(()),
    }
}

fn resolve_url(url: &Url, options: &StartOptions) -> Result<String, String> {
    if url.named_host().is_none() {
        return Ok(url.to_string());
    }
    match options.resolved.get(url.authority()) {
        Some(address) => Ok(format!("{}://{address}", url.scheme().name())),
        None => Err(format!("failed to resolve {:?} (no such host)", url.as_str())),
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
