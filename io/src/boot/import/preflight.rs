//! Checks whether this version can run the member described by an etcd database and its WAL.
//!
//! Invariant: this module only reads. An etcd feature that detcd does not support is rejected by name, whether it
//! occurs in the database or in entries that have not been applied yet.

use detcd_core::command::{AuthCommand, Command};
use detcd_core::ids::{Index, Term};
use detcd_core::membership::Membership;
use detcd_core::raft::{Entry, EntryKind, LogPosition};

use super::source::Source;
use crate::boot::execute::{BootConfig, BootError, check_applied};
use crate::boot::force_new_cluster;
use crate::boot::inspect::MemberPaths;
use crate::boot::options::{Recovery, StartOptions};
use crate::boot::refusal::StartRefusal;
use crate::codec::entry::{EntryDecodeError, decode, decode_conf_change};
use crate::disk::{Disk, exists};
use crate::fault::Fault;
use crate::store::buckets::{Bucket, KEY_BYTES_MAX};
use crate::wal;

/// Opens the database to import. This is etcd's own, unless it is behind the WAL's newest snapshot record and the
/// leader's snapshot for that index exists; etcd would then have installed that one.
pub(super) async fn open_source<D: Disk>(disk: &D, paths: &MemberPaths) -> Result<Source<D::File>, BootError> {
    let source = Source::open(disk, paths.etcd_store()).await?;
    let base = newest_snapshot(disk, paths).await?;
    let received = paths.snap().join(format!("{:016x}.snap.db", base.index.0));
    let is_behind = source.applied().index < base.index;
    if is_behind && exists(disk, &received).await.map_err(Fault::disk("look for", &received))? {
        return Ok(Source::open(disk, received).await?);
    }
    Ok(source)
}

pub(super) async fn newest_snapshot<D: Disk>(disk: &D, paths: &MemberPaths) -> Result<LogPosition, BootError> {
    let snapshots = wal::snapshot_records(disk, &paths.wal_dir).await?;
    Ok(snapshots.last().map_or(LogPosition::ZERO, |record| record.position))
}

/// Checks a database against its member's WAL.
pub(super) async fn check<D: Disk>(disk: &D, config: &BootConfig, source: &Source<D::File>) -> Result<(), BootError> {
    check_with(disk, &config.paths, Some(&config.options), source).await
}

/// Without `options`, it assumes a normal start.
pub(super) async fn check_with<D: Disk>(
    disk: &D,
    paths: &MemberPaths,
    options: Option<&StartOptions>,
    source: &Source<D::File>,
) -> Result<(), BootError> {
    let applied = source.applied();
    if applied.term == Term(0) && applied.index != Index::ZERO {
        return Err(unsupported("a database without a term, as etcd wrote it before 3.5,").into());
    }
    let base = newest_snapshot(disk, paths).await?;
    let recovered = wal::read_within(disk, &paths.wal_dir, base, wal::SCAN_BYTES).await?;
    check_applied(applied, base, &recovered).map_err(|cause| source.invalid(cause))?;
    let local_id = recovered.metadata.member;
    if source.row(Bucket::MembersRemoved, local_id.to_string().as_bytes()).await?.is_some() {
        return Err(StartRefusal::Removed.into());
    }
    let mut membership = source.membership().await?;
    membership.set_learners_max(options.map_or(usize::MAX, |options| options.learners_max));
    let before = membership.clone();
    let mut is_member = before.get(local_id).is_some();
    let mut checked = applied.index;
    let last = recovered.last(base).index;
    let mut reader = wal::EntryReader::new(disk.clone(), &paths.wal_dir);
    while checked < last {
        for entry in reader.batch_after(&recovered, checked).await? {
            if let Some(feature) = unsupported_in_entry(&entry, &mut membership) {
                return Err(unsupported(&format!("{feature} (entry {} of its log)", entry.index)).into());
            }
            is_member |= membership.get(local_id).is_some();
            checked = entry.index;
        }
    }
    if !is_member {
        return Err(source
            .invalid(format!("the WAL belongs to member {local_id}, which is not in the database"))
            .into());
    }
    if options.is_some_and(|options| options.recovery == Recovery::ForceNewCluster) {
        force_new_cluster::check_log_reaches_applied(last, applied.index).map_err(|cause| source.invalid(cause))?;
        let known_commit = recovered.hard_state.commit.max(applied.index);
        let (_, after) = force_new_cluster::select_kept_changes(
            &recovered.changes(),
            local_id,
            known_commit,
            applied.index,
            before,
        )?;
        if after.get(local_id).is_none() {
            return Err(source.invalid(force_new_cluster::not_a_member_message(local_id)).into());
        }
    }
    Ok(())
}

/// Describes what this version cannot apply in an entry, if anything. Membership changes are applied to `membership`.
fn unsupported_in_entry(entry: &Entry, membership: &mut Membership) -> Option<String> {
    match entry.kind {
        EntryKind::Normal if entry.payload.is_empty() => None,
        EntryKind::Normal => match decode(entry.payload.clone()) {
            Ok(request) => match request.command {
                Command::Auth(command) => unsupported_in_auth(&command),
                _ => None,
            },
            Err(EntryDecodeError::V2Request { .. }) => None,
            Err(error) => Some(error.to_string()),
        },
        EntryKind::ConfChange => match decode_conf_change(entry.payload.clone()) {
            Ok(change) => force_new_cluster::apply_conf_change(membership, change).err().map(|fault| fault.to_string()),
            Err(error) => Some(error.to_string()),
        },
        EntryKind::ConfChangeV2 => Some("a joint membership change".to_owned()),
    }
}

/// Describes what detcd would not store as etcd does in a user or role command, if anything.
fn unsupported_in_auth(command: &AuthCommand) -> Option<String> {
    let (name, password, hash) = match command {
        AuthCommand::UserAdd(add) if add.no_password == Some(true) => (&add.name, "", ""),
        AuthCommand::UserAdd(add) => (&add.name, add.password.as_str(), add.hashed_password.as_str()),
        AuthCommand::UserChangePassword(change) => {
            (&change.name, change.password.as_str(), change.hashed_password.as_str())
        }
        AuthCommand::RoleAdd { name } => (name, "", ""),
        _ => return None,
    };
    if KEY_BYTES_MAX < name.len() {
        return Some(format!("a name of {} bytes for a user or role", name.len()));
    }
    // etcd members each hash such a password independently when they apply the entry.
    let is_plaintext = hash.is_empty() && !password.is_empty();
    is_plaintext.then(|| "a plaintext password, as etcd logged it before 3.5".to_owned())
}

fn unsupported(feature: &str) -> StartRefusal {
    StartRefusal::Unsupported { what: format!("importing {feature}"), reason: "import_not_built" }
}

#[cfg(test)]
mod tests {
    use detcd_core::command::{UserAdd, UserChangePassword};

    use super::*;

    #[test]
    fn plaintext_password_blocks_import_only_if_it_would_be_used() {
        let add = |password: &str, hashed_password: &str, no_password| {
            let (name, password, hashed_password) = ("u".to_owned(), password.to_owned(), hashed_password.to_owned());
            unsupported_in_auth(&AuthCommand::UserAdd(UserAdd { name, password, no_password, hashed_password }))
                .is_some()
        };
        assert!(add("p", "", Some(false)) && add("p", "", None));
        assert!(!add("", "JDJh", Some(false)) && !add("", "", Some(false)) && !add("p", "", Some(true)));
        let change = |password: &str, hashed_password: &str| {
            let (name, password, hashed_password) = ("u".to_owned(), password.to_owned(), hashed_password.to_owned());
            unsupported_in_auth(&AuthCommand::UserChangePassword(UserChangePassword {
                name,
                password,
                hashed_password,
            }))
            .is_some()
        };
        assert!(change("p", "") && !change("", "JDJh"));
    }
}
