//! The command line of `snapshot restore`, which is etcdutl's.

use std::net::ToSocketAddrs as _;
use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args, value_parser};
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::boot::options::{ClusterState, Recovery, StartOptions, cluster_of_one};
use detcd_io::boot::plan::{self, Plan};
use detcd_io::boot::refusal::StartRefusal;
use detcd_io::boot::url;

use super::Restore;

/// Leaves the restored cluster as many revisions again.
const BUMP_MAX: i64 = i64::MAX / 2;

/// What was typed.
#[derive(Debug, Args)]
pub struct RestoreArguments {
    /// The backup: from `etcdctl snapshot save`, or member/snap/db of an etcd.
    file: PathBuf,
    /// Where the member's data directory is to be: absent or empty. Without it, NAME.etcd.
    #[arg(long, default_value = "", hide_default_value = true)]
    data_dir: String,
    /// Where its log is to be, if that lies apart.
    #[arg(long, default_value = "", hide_default_value = true)]
    wal_dir: String,
    /// The member's name.
    #[arg(long, default_value = "default")]
    name: String,
    /// All members of the new cluster, as NAME=URL,…; the same for each of them. Without it, this one alone.
    #[arg(long)]
    initial_cluster: Option<String>,
    /// What tells the new cluster from others with the same URLs.
    #[arg(long, default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// Where other members reach this one.
    #[arg(long, default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,
    /// Takes a file without a checksum: one that was copied from a data directory.
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", value_parser = BoolishValueParser::new())]
    skip_hash_check: bool,
    /// Lets the revision jump ahead by so much, so that clients never see it go back. Needs --mark-compacted.
    #[arg(long, default_value_t = 0, value_parser = value_parser!(i64).range(0..=BUMP_MAX))]
    bump_revision: i64,
    /// Compacts everything before the new revision, so that watchers list anew. Needs --bump-revision.
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", value_parser = BoolishValueParser::new())]
    mark_compacted: bool,
    /// For scripts of etcdutl. It has no effect: nothing is mapped into memory.
    #[arg(long)]
    initial_memory_map_size: Option<u64>,
}

impl RestoreArguments {
    /// What is wrong with the words themselves.
    #[must_use]
    pub fn conflict(&self) -> Option<&'static str> {
        ((self.bump_revision > 0) != self.mark_compacted)
            .then_some("--bump-revision and --mark-compacted need each other")
    }

    /// What they ask for.
    ///
    /// # Errors
    /// A member could not found this cluster either.
    pub fn into_restore(self) -> Result<Restore, StartRefusal> {
        let urls = url::parse_list(&self.initial_advertise_peer_urls)?;
        let given = |text: String| Some(text).filter(|text| !text.is_empty());
        let data_dir = given(self.data_dir).unwrap_or_else(|| format!("{}.etcd", self.name));
        let mut options = StartOptions {
            initial_cluster: self.initial_cluster.unwrap_or_else(|| cluster_of_one(&self.name, &urls)),
            name: self.name,
            token: self.initial_cluster_token,
            state: ClusterState::New,
            advertise_peer_urls: urls,
            learners_max: 0,
            recovery: Recovery::Ordinary,
            others: None,
            resolved: [].into(),
        };
        for name in options.to_resolve() {
            // IPv4 first, as a member takes them. A name without an address is refused below.
            let address = name.to_socket_addrs().ok().and_then(|found| found.min_by_key(|one| one.is_ipv6()));
            options.resolved.extend(address.map(|address| (name, address)));
        }
        let Plan::Create(cluster) = plan::create(&options)? else { unreachable!("a new cluster is created") };
        Ok(Restore {
            file: self.file,
            places: MemberPaths::new(data_dir.into(), given(self.wal_dir).map(PathBuf::from)),
            cluster,
            skips_hash_check: self.skip_hash_check,
            bump: self.bump_revision,
        })
    }
}
