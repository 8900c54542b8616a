//! Permission checks on key ranges.
//!
//! The ranges granted by all of a user's roles are merged, so adjacent ranges count as one. The results must match
//! etcd's: every member repeats the check when it applies an entry, and a member that decided differently would
//! diverge.

use alloc::vec::Vec;
use core::cmp::Ordering;

use super::inverted;
use crate::auth::{Access, AuthInfo, AuthStore, ROOT, User};
use crate::command::{Permission, PermissionKind};
use crate::mutants::mutated;
use crate::reply::Rejected;
use crate::types::key_range::KeyRangeEnd;

/// The upper bound of a range.
#[derive(Clone, Copy, Debug)]
pub(super) enum End<'a> {
    /// Excludes this key.
    Before(&'a [u8]),
    /// Includes this key.
    After(&'a [u8]),
    /// Unbounded.
    Open,
}

/// The keys from `begin` up to `end`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Range<'a> {
    pub(super) begin: &'a [u8],
    pub(super) end: End<'a>,
}

impl<'a> Range<'a> {
    /// Parses a range as encoded in requests and permissions.
    pub(super) const fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        let end = match KeyRangeEnd::parse(range_end) {
            KeyRangeEnd::One => End::After(key),
            KeyRangeEnd::Before(end) => End::Before(end),
            KeyRangeEnd::Open => End::Open,
        };
        Self { begin: key, end }
    }
}

impl Ord for End<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        // The successor of a key is the key with a zero byte appended.
        let parts = |end: &Self| match *end {
            Self::Before(key) => Some(key.iter().copied().chain(None)),
            Self::After(key) => Some(key.iter().copied().chain(Some(0))),
            Self::Open => None,
        };
        match (parts(self), parts(other)) {
            (Some(this), Some(that)) => this.cmp(that),
            (this, that) => this.is_none().cmp(&that.is_none()),
        }
    }
}

impl PartialOrd for End<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for End<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for End<'_> {}

/// Whether a permission may be granted on this range.
#[must_use]
pub fn is_valid_range(key: &[u8], range_end: &[u8]) -> bool {
    !key.is_empty() && !matches!(KeyRangeEnd::parse(range_end), KeyRangeEnd::Before(end) if end <= key)
}

impl AuthStore {
    /// Checks that the user has the root role.
    ///
    /// # Errors
    /// The user is empty, unknown, or not an administrator.
    pub fn check_admin(&self, info: &AuthInfo) -> Result<(), Rejected> {
        if !self.is_enabled() {
            return Ok(());
        }
        if info.username.is_empty() {
            return Err(Rejected::UserEmpty);
        }
        let user = self.user(&info.username).ok_or(Rejected::UserNotFound)?;
        if user.has_role(ROOT) { Ok(()) } else { Err(Rejected::PermissionDenied) }
    }

    /// Checks that the user has `access` to every key in the range.
    ///
    /// # Errors
    /// The user is empty, was authenticated at an old auth revision, or lacks permission.
    pub fn check(&self, info: &AuthInfo, access: Access, key: &[u8], range_end: &[u8]) -> Result<(), Rejected> {
        if !self.is_enabled() {
            return Ok(());
        }
        if info.revision == 0 {
            return Err(Rejected::UserEmpty);
        }
        let mut is_outdated = info.revision < self.revision();
        if mutated!(OldRevisionTaken) {
            is_outdated = false;
        }
        if is_outdated {
            return Err(Rejected::AuthOldRevision);
        }
        let user = self.user(&info.username).ok_or(Rejected::PermissionDenied)?;
        let is_allowed = user.has_role(ROOT) || self.allows(user, access, Range::new(key, range_end));
        if is_allowed { Ok(()) } else { Err(Rejected::PermissionDenied) }
    }

    /// Whether the union of a user's roles grants `access` to the whole range.
    fn allows(&self, user: &User, access: Access, requested: Range<'_>) -> bool {
        let permissions = user.roles.iter().filter_map(|name| self.role(name)).flat_map(|role| &role.permissions);
        let ranges = permissions.filter(|permission| grants_access(permission, access));
        let ranges = ranges.map(|permission| Range::new(&permission.key, &permission.range_end));
        if let End::Before(end) = requested.end
            && end <= requested.begin
        {
            return inverted::is_allowed(ranges, requested.begin, end);
        }
        let mut ranges: Vec<Range<'_>> = ranges.collect();
        ranges.sort_by_key(|range| range.begin);
        let mut end = End::Before(requested.begin);
        for range in ranges {
            let mut has_gap = end < End::Before(range.begin);
            if mutated!(GapsCovered) {
                has_gap = false;
            }
            if has_gap {
                return false;
            }
            end = end.max(range.end);
            if requested.end <= end {
                return true;
            }
        }
        false
    }
}

const fn grants_access(permission: &Permission, access: Access) -> bool {
    match permission.kind {
        PermissionKind::ReadWrite => true,
        PermissionKind::Read => matches!(access, Access::Read),
        PermissionKind::Write => matches!(access, Access::Write),
        PermissionKind::Unknown(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString as _;
    use alloc::vec;

    use super::*;
    use crate::auth::{AuthWrite, Role};
    use crate::types::Write;

    const BOUNDS: [&[u8]; 5] = [b"a", b"a\0", b"b", b"bb", b"c"];

    /// An auth store at revision 5 with a user `u` whose only role has these permissions.
    fn store(permissions: Vec<Permission>) -> AuthStore {
        let mut store = AuthStore::default();
        let user = User { name: "u".to_string(), roles: vec!["r".to_string()], ..User::default() };
        let role = Role { name: "r".to_string(), permissions };
        for write in [AuthWrite::User(user), AuthWrite::Role(role), AuthWrite::Revision(5), AuthWrite::Enabled(true)] {
            store.on_write(&Write::Auth(write));
        }
        store
    }

    fn info(username: &str, revision: u64) -> AuthInfo {
        AuthInfo { username: username.to_string(), revision }
    }

    fn permission(kind: PermissionKind, (key, range_end): (&'static [u8], &'static [u8])) -> Permission {
        Permission { kind, key: key.into(), range_end: range_end.into() }
    }

    /// Reference implementation of range membership.
    fn contains((begin, end): (&[u8], &[u8]), key: &[u8]) -> bool {
        match end {
            [] => key == begin,
            [0] => begin <= key,
            end => begin <= key && key < end,
        }
    }

    /// Coverage can only change at a bound or at its successor, so checking those keys is exhaustive.
    #[test]
    fn merged_ranges_match_per_key_check() {
        let ends = BOUNDS.into_iter().chain([&b""[..], b"\0"]);
        let ranges: Vec<(&[u8], &[u8])> = BOUNDS
            .into_iter()
            .flat_map(|key| ends.clone().map(move |end| (key, end)))
            .filter(|(key, end)| is_valid_range(key, end))
            .collect();
        let keys: Vec<Vec<u8>> = BOUNDS.iter().flat_map(|key| [key.to_vec(), [key, &b"\0"[..]].concat()]).collect();
        let mut allowed = 0;
        for first in &ranges {
            for second in &ranges {
                let store = store([first, second].map(|range| permission(PermissionKind::Read, *range)).to_vec());
                for requested in &ranges {
                    let mut requested_keys = keys.iter().filter(|key| contains(*requested, key));
                    let expected = requested_keys.all(|key| contains(*first, key) || contains(*second, key));
                    let result = store.check(&info("u", 5), Access::Read, requested.0, requested.1);
                    assert_eq!(result.is_ok(), expected, "{requested:?} of {first:?} and {second:?}");
                    allowed += usize::from(expected);
                }
            }
        }
        assert!(1_000 < allowed, "{allowed}");
    }

    #[test]
    fn check_depends_on_user_auth_revision_and_access() {
        let mut store = store(vec![permission(PermissionKind::Write, (b"a", b"c"))]);
        let root = User { name: ROOT.to_string(), roles: vec![ROOT.to_string()], ..User::default() };
        store.on_write(&Write::Auth(AuthWrite::User(root)));
        let write = |name: &str, revision| store.check(&info(name, revision), Access::Write, b"a", b"");
        assert_eq!(write("u", 5), Ok(()));
        assert_eq!(write("u", 6), Ok(()));
        assert_eq!(write("u", 4), Err(Rejected::AuthOldRevision));
        assert_eq!(write("", 0), Err(Rejected::UserEmpty));
        assert_eq!(write("x", 5), Err(Rejected::PermissionDenied));
        assert_eq!(store.check(&info("u", 5), Access::Read, b"a", b""), Err(Rejected::PermissionDenied));
        assert_eq!(store.check(&info(ROOT, 5), Access::Read, b"\0", b"\0"), Ok(()));
        assert_eq!(store.check_admin(&info(ROOT, 0)), Ok(()));
        assert_eq!(store.check_admin(&info("u", 5)), Err(Rejected::PermissionDenied));
        assert_eq!(store.check_admin(&info("x", 5)), Err(Rejected::UserNotFound));
        assert_eq!(store.check_admin(&info("", 5)), Err(Rejected::UserEmpty));
        store.on_write(&Write::Auth(AuthWrite::Enabled(false)));
        assert_eq!(store.check(&info("", 0), Access::Write, b"a", b""), Ok(()));
        assert_eq!(store.check_admin(&info("", 0)), Ok(()));
    }
}
