//! Cluster downgrade (validate, enable, cancel) and its effect on the cluster version.
//!
//! As in etcd, a downgrade goes one minor version at a time. Once it is enabled, the leader lowers the cluster version,
//! and each member then lowers its storage version. If it is cancelled before the members are replaced, the cluster
//! returns to the version that they run.

use detcd_common::status::{self, Refused};
use detcd_core::membership::{Downgrade, Membership, Version};
use detcd_io::codec::entry::Field;
use detcd_io::store::backend::Backend;
use detcd_proto::membershippb;
use tonic::Status;

use crate::cluster::publish::MIN_CLUSTER_VERSION;
use crate::context::ServerContext;
use crate::proposals::Proposer;
use crate::read_index::read_barrier;
use crate::request::caller::Administrator;

/// Validates, enables and cancels a downgrade.
pub struct Downgrades<'a, B> {
    member: &'a ServerContext<B>,
}

impl<'a, B: Backend> Downgrades<'a, B> {
    #[must_use]
    pub const fn new(member: &'a ServerContext<B>) -> Self {
        Self { member }
    }

    /// Checks that the cluster can be downgraded to `target`. Returns the cluster version for the response.
    ///
    /// # Errors
    /// The status that etcd returns.
    pub async fn validate_downgrade(&self, admin: &Administrator, target: &str) -> Result<String, Status> {
        let target = parse_target(target).ok_or(Refused::DowngradeFormat)?;
        let version = self.member.store().membership().cluster_version().ok_or(Refused::NoClusterVersion)?;
        self.check_downgrade(admin, target).await?;
        Ok(major_minor(version))
    }

    /// Enables a downgrade to `target`. Returns the cluster version for the response.
    ///
    /// # Errors
    /// The status that etcd returns.
    pub async fn enable_downgrade(&self, admin: &Administrator, target: &str) -> Result<String, Status> {
        let target = parse_target(target).ok_or(Refused::DowngradeFormat)?;
        self.check_downgrade(admin, target).await?;
        let request = membershippb::DowngradeInfoSetRequest { enabled: true, ver: target.to_string() };
        self.set_downgrade(admin, &request).await?;
        Ok(self.cluster_version_string())
    }

    /// Cancels the downgrade. As in etcd, the call succeeds even if none is in progress or cancelling fails.
    pub async fn cancel_downgrade(&self, admin: &Administrator) -> String {
        if let Err(status) = self.try_cancel(admin).await {
            tracing::warn!(%status, "failed to cancel downgrade");
        }
        self.cluster_version_string()
    }

    async fn try_cancel(&self, admin: &Administrator) -> Result<(), Status> {
        read_barrier(self.member, admin.caller()).await?;
        if !self.member.store().membership().downgrade().enabled {
            return Err(Refused::NoDowngrade.into());
        }
        let request = membershippb::DowngradeInfoSetRequest { enabled: false, ver: String::new() };
        self.set_downgrade(admin, &request).await
    }

    async fn check_downgrade(&self, admin: &Administrator, target: Version) -> Result<(), Status> {
        read_barrier(self.member, admin.caller()).await?;
        check_downgrade_target(&self.member.store().membership(), target).map_err(Status::from)
    }

    async fn set_downgrade(
        &self,
        admin: &Administrator,
        request: &membershippb::DowngradeInfoSetRequest,
    ) -> Result<(), Status> {
        let response = Proposer::new(self.member).propose(admin.caller(), Field::DowngradeInfoSet, request).await?;
        response.reply.map(drop).map_err(|reason| status::status(status::rejected(reason)))
    }

    fn cluster_version_string(&self) -> String {
        self.member.store().membership().cluster_version().map_or_else(String::new, major_minor)
    }
}

fn check_downgrade_target(membership: &Membership, target: Version) -> Result<(), Refused> {
    let version = membership.cluster_version().ok_or(Refused::NoClusterVersion)?;
    if !is_previous_minor(version, target) {
        return Err(Refused::DowngradeTarget);
    }
    if membership.downgrade().enabled { Err(Refused::DowngradeInProcess) } else { Ok(()) }
}

/// Returns the new cluster version, if it should change: the lowest member version or, during a downgrade, the target.
///
/// While a member is unreachable (`oldest` is `None`), the current version stays. If there is none yet, the minimum
/// version is assumed.
#[must_use]
pub fn next_cluster_version(
    decided: Option<Version>,
    oldest: Option<Version>,
    downgrade: &Downgrade,
) -> Option<Version> {
    let Some(decided) = decided else { return Some(oldest.unwrap_or(MIN_CLUSTER_VERSION)) };
    let oldest = oldest?;
    if !downgrade.enabled {
        return (decided < oldest && decided.major == oldest.major).then_some(oldest);
    }
    let target = Version::parse(&downgrade.target)?;
    if target == decided {
        return None;
    }
    if !is_previous_minor(decided, target) || !is_previous_minor(oldest, target) {
        tracing::error!(%target, %decided, %oldest, "downgrade target is not one minor version lower");
        return None;
    }
    Some(target)
}

const fn is_previous_minor(version: Version, target: Version) -> bool {
    target.major == version.major && target.minor + 1 == version.minor && target.patch == 0
}

/// Formats a version as `major.minor`, the form in which the cluster version is reported.
fn major_minor(version: Version) -> String {
    format!("{}.{}", version.major, version.minor)
}

/// Parses a downgrade target as etcd does: the patch number is optional and ignored.
fn parse_target(text: &str) -> Option<Version> {
    parse_semver(text).or_else(|| parse_semver(&format!("{text}.0")))
}

/// Parses `major.minor.patch[-pre-release][+metadata]`. The pre-release and metadata are only validated.
fn parse_semver(text: &str) -> Option<Version> {
    let is_identifier = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
    let (rest, metadata) = text.split_once('+').unwrap_or((text, ""));
    let (numbers, release) = rest.split_once('-').unwrap_or((rest, ""));
    if !is_identifier(metadata) || !is_identifier(release) {
        return None;
    }
    let number = |text: &str| {
        let is_digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        if is_digits { text.parse::<i64>().ok().and_then(|number| u64::try_from(number).ok()) } else { None }
    };
    let mut parts = numbers.splitn(3, '.').map(number);
    let (major, minor, _patch) = (parts.next()??, parts.next()??, parts.next()??);
    Some(Version::new(major, minor, 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downgrade_target_parsing_matches_etcd() {
        for text in ["3.6", "3.6.0", "3.6.9", "03.06", "3.6.0-rc.1+a", "3.6.0+a-b"] {
            assert_eq!(parse_target(text), Some(Version::new(3, 6, 0)), "{text}");
        }
        for text in
            ["", "3", "3.", "3.6.", "v3.6", "3.6.0.1", "3.x", "-3.6", "3.6.0-a_b", "3.6-", "9223372036854775808.1"]
        {
            assert_eq!(parse_target(text), None, "{text}");
        }
        // The `.0` is appended to the pre-release, so the patch number is still missing.
        assert_eq!(parse_target("3.6-rc"), None);
    }

    #[test]
    fn cluster_version_follows_member_upgrades_and_downgrade_target() {
        let version = |minor| Version::new(3, minor, 0);
        let none = Downgrade::default();
        let to = |target: &str| Downgrade { enabled: true, target: target.to_owned() };
        for (decided, oldest, downgrade, expected) in [
            (None, None, &none, Some(MIN_CLUSTER_VERSION)),
            (None, Some(7), &none, Some(version(7))),
            (Some(6), Some(7), &none, Some(version(7))),
            (Some(7), Some(7), &none, None),
            (Some(7), Some(6), &none, None),
            (Some(7), None, &to("3.6.0"), None),
            (Some(7), Some(7), &to("3.6.0"), Some(version(6))),
            (Some(6), Some(7), &to("3.6.0"), None),
            (Some(6), Some(7), &to("3.5.0"), None),
            (Some(7), Some(8), &to("3.6.0"), None),
            (Some(7), Some(7), &to("soon"), None),
        ] {
            let next = next_cluster_version(decided.map(version), oldest.map(version), downgrade);
            assert_eq!(next, expected, "{decided:?} {oldest:?} {downgrade:?}");
        }
    }

    #[test]
    fn downgrade_requires_previous_minor_and_none_in_progress() {
        let mut membership = Membership::default();
        let check = |membership: &Membership, text: &str| {
            check_downgrade_target(membership, parse_target(text).expect("a version"))
        };
        assert_eq!(check(&membership, "3.6"), Err(Refused::NoClusterVersion));
        membership = Membership::restore([], [], Some(Version::new(3, 7, 0))).expect("valid membership");
        assert_eq!(check(&membership, "3.6.4"), Ok(()));
        for text in ["3.5", "3.7", "3.8", "2.6"] {
            assert_eq!(check(&membership, text), Err(Refused::DowngradeTarget), "{text}");
        }
        let enabled = Downgrade { enabled: true, target: "3.6.0".to_owned() };
        membership.on_write(&detcd_core::apply::Write::Downgrade(enabled));
        assert_eq!(check(&membership, "3.6"), Err(Refused::DowngradeInProcess));
    }
}
