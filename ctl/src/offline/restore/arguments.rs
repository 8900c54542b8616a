//! The etcdutl-compatible arguments of `snapshot restore`, and the selection of the point in time to restore.

use std::ffi::OsString;
use std::net::ToSocketAddrs as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, value_parser};
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::boot::options::{ClusterState, Recovery, StartOptions, cluster_of_one};
use detcd_io::boot::plan::{self, Plan};
use detcd_io::boot::refusal::StartRefusal;
use detcd_io::boot::url;

use super::Restore;
use crate::command_line::number;
use crate::failure::{Exit, Outcome};
use crate::offline::times::{self, Times};
use crate::offline::{ToolError, refused};
use crate::output::note;

/// Leaves half of the revision space to the restored cluster.
const BUMP_MAX: i64 = i64::MAX / 2;

#[derive(Debug, Args)]
pub(crate) struct RestoreArguments {
    /// The backup: a file from snapshot save, a stopped member's data directory, or a store file copied from one.
    file: PathBuf,
    /// The data directory to create. It must be absent or empty. Defaults to NAME.etcd.
    #[arg(long, default_value = "", hide_default_value = true)]
    data_dir: OsString,
    /// The WAL directory to create, if separate from the data directory.
    #[arg(long, default_value = "", hide_default_value = true)]
    wal_dir: OsString,
    /// The member's name.
    #[arg(long, default_value = "default")]
    name: OsString,
    /// All members of the new cluster, as NAME=URL,…; use the same value for each. Defaults to this member alone.
    #[arg(long)]
    initial_cluster: Option<OsString>,
    /// Token that distinguishes the new cluster from others with the same URLs.
    #[arg(long, default_value = "etcd-cluster")]
    initial_cluster_token: OsString,
    /// Peer URLs that this member advertises to the others.
    #[arg(long, default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: OsString,
    /// Accepts a file without a checksum, such as one copied from a data directory.
    #[arg(long)]
    skip_hash_check: bool,
    /// Increases the revision by this amount, so that clients never see it decrease. Requires --mark-compacted.
    #[arg(long, default_value_t = 0, value_parser = bump)]
    bump_revision: i64,
    /// Marks everything before the new revision as compacted, which forces watchers to relist. Requires
    /// --bump-revision.
    #[arg(long)]
    mark_compacted: bool,
    /// Accepted for compatibility with etcdutl scripts. It has no effect, because nothing is memory-mapped.
    #[arg(long, value_parser = number::<u64>)]
    initial_memory_map_size: Option<u64>,
    #[command(flatten)]
    moment: Moment,
}

#[derive(Debug, Args)]
struct Moment {
    /// Restores the keys as of this revision. Use detcdutl history to find the revision before a mistake.
    #[arg(long, value_name = "REV", value_parser = value_parser!(i64).range(1..))]
    to_revision: Option<i64>,
    /// Restores the keys as of this time, or up to a second earlier. Requires a time zone and a detcd data directory.
    #[arg(long, value_name = "TIME", value_parser = times::parse, conflicts_with = "to_revision")]
    to_time: Option<u64>,
    /// Replays this member's WAL on top of the backup, up to --to-revision, --to-time or the end of the WAL.
    #[arg(long, value_name = "DIR")]
    from_data_dir: Option<PathBuf>,
    /// The WAL directory to replay, if separate from --from-data-dir.
    #[arg(long, value_name = "DIR")]
    from_wal_dir: Option<PathBuf>,
}

fn bump(text: &str) -> Result<i64, String> {
    Some(number(text)?)
        .filter(|bump| (0..=BUMP_MAX).contains(bump))
        .ok_or_else(|| format!("it is not in 0..={BUMP_MAX}"))
}

impl Moment {
    /// Returns the target revision and the WAL to replay. When the backup is a data directory, its own WAL is the
    /// default.
    fn resolve(&self, backup: &Path) -> Outcome<(Option<i64>, Option<PathBuf>)> {
        let member = self.from_data_dir.as_deref().or_else(|| backup.is_dir().then_some(backup));
        let revision = match (self.to_time, member) {
            (None, _) => self.to_revision,
            (Some(_), None) => {
                return Err(Exit::BAD_ARGUMENTS.because("--to-time needs --from-data-dir: a backup has no times"));
            }
            (Some(time), Some(member)) => Some(revision_at(time, member)?),
        };
        let log = self.from_wal_dir.clone().or_else(|| Some(MemberPaths::new(member?.to_owned(), None).wal_dir));
        if let Some(log) = log.as_ref().filter(|log| matches!(log.try_exists(), Ok(false))) {
            let failure = Exit::ERROR.because(format!("there is no log in {}", log.display()));
            return Err(failure.hint("if the member ran with --wal-dir, name that by --from-wal-dir"));
        }
        Ok((revision, log))
    }
}

fn revision_at(time: u64, member: &Path) -> Outcome<i64> {
    let noted = Times::read(member)?;
    if let Some(last) = noted.ends_before(time) {
        let (revision, when) = (last.revision, times::text(last.millis));
        note(format!(
            "Warning: the times end with revision {revision} at {when}. A member that was killed may have more: without --to-time all is restored"
        ));
    }
    Ok(noted.revision_at(time).map_err(|cause| refused(member, cause))?)
}

impl RestoreArguments {
    pub(crate) fn run(self, patience: Duration) -> Outcome {
        if (self.bump_revision > 0) != self.mark_compacted {
            return Err(Exit::BAD_ARGUMENTS.because("--bump-revision and --mark-compacted need each other"));
        }
        let (revision, log) = self.moment.resolve(&self.file)?;
        let restore = self.into_restore(revision, log).map_err(ToolError::from)?;
        let (revision, member, cluster) =
            (restore.run(patience)?.max(1), restore.cluster.member, restore.cluster.cluster.0);
        let directory = restore.places.data_dir.display();
        // Like etcdutl, print nothing to stdout. Scripts wait for its "added member" and "restored snapshot" messages.
        for founder in &restore.cluster.founders {
            note(format!("added member {}", founder.id));
        }
        note(format!(
            "restored snapshot at revision {revision} to {directory}: member {member} of cluster {cluster:x}"
        ));
        Ok(())
    }

    /// Fails for any configuration with which a member could not bootstrap the cluster either.
    fn into_restore(self, revision: Option<i64>, log: Option<PathBuf>) -> Result<Restore, StartRefusal> {
        // Decode the flags as the server does, so that both compute the same IDs.
        let text = url::escape_non_utf8;
        let (name, urls) = (text(&self.name), url::parse_list(&text(&self.initial_advertise_peer_urls))?);
        let given = |path: OsString| Some(path).filter(|path| !path.is_empty());
        let data_dir = given(self.data_dir).unwrap_or_else(|| OsString::from_iter([self.name, ".etcd".into()]));
        let mut options = StartOptions {
            initial_cluster: self.initial_cluster.as_deref().map_or_else(|| cluster_of_one(&name, &urls), text),
            name,
            token: text(&self.initial_cluster_token),
            state: ClusterState::New,
            advertise_peer_urls: urls,
            learners_max: 0,
            recovery: Recovery::Ordinary,
            others: None,
            resolved: [].into(),
        };
        for name in options.to_resolve() {
            // Prefer IPv4, as the server does. A name that does not resolve is rejected below.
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
            revision,
            log,
        })
    }
}
