//! A reference model of RBAC: the effect of each committed auth change, and the resulting permissions.
//!
//! Written from etcd's documented behaviour, not from the engine's code. Range coverage is checked by walking the range
//! from one grant to the next.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use detcd_proto::authpb::permission::Type;
use detcd_proto::etcdserverpb as pb;

use super::needs::{Access, Need};

/// Name of the superuser and of the superuser role.
pub const ROOT: &str = "root";

/// Users, roles and the auth-enabled flag at one point in the log.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Rights {
    is_enabled: bool,
    /// The auth revision.
    revision: u64,
    /// The roles of each user.
    users: BTreeMap<String, BTreeSet<String>>,
    /// The grants of each role, sorted by start key.
    roles: BTreeMap<String, Vec<Grant>>,
}

/// A role's permission on a key range.
#[derive(Clone, Debug, Eq, PartialEq)]
struct Grant {
    kind: i32,
    key: Bytes,
    range_end: Bytes,
}

/// The exclusive end of a range, or `None` if it is unbounded.
fn end_of(key: &[u8], range_end: &[u8]) -> Option<Vec<u8>> {
    match range_end {
        [] => Some([key, b"\0"].concat()),
        [0] => None,
        end => Some(end.to_vec()),
    }
}

impl Grant {
    fn allows(&self, access: Access) -> bool {
        let own = if access == Access::Read { Type::Read } else { Type::Write };
        self.kind == Type::Readwrite as i32 || self.kind == own as i32
    }

    fn holds(&self, key: &[u8]) -> bool {
        *self.key <= *key && end_of(&self.key, &self.range_end).is_none_or(|end| *key < *end)
    }
}

impl Default for Rights {
    fn default() -> Self {
        Self { is_enabled: false, revision: 1, users: BTreeMap::new(), roles: BTreeMap::new() }
    }
}

impl Rights {
    /// Whether authentication is enabled.
    #[must_use]
    pub const fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// The auth revision, which counts auth changes.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    #[must_use]
    pub fn knows(&self, user: &str) -> bool {
        self.users.contains_key(user)
    }

    /// Whether the user has the root role.
    #[must_use]
    pub fn is_administrator(&self, user: &str) -> bool {
        self.users.get(user).is_some_and(|roles| roles.contains(ROOT))
    }

    /// Applies a request that succeeded. Returns whether it changed users, roles or the auth-enabled flag.
    pub fn take(&mut self, request: &pb::InternalRaftRequest) -> bool {
        if request.auth_enable.is_some() {
            // Enabling auth does not bump the auth revision.
            return !std::mem::replace(&mut self.is_enabled, true);
        }
        let mut is_change = true;
        if request.auth_disable.is_some() {
            is_change = std::mem::replace(&mut self.is_enabled, false);
        } else if let Some(add) = &request.auth_user_add {
            self.users.insert(add.name.clone(), BTreeSet::new());
        } else if let Some(delete) = &request.auth_user_delete {
            self.users.remove(&delete.name);
        } else if request.auth_user_change_password.is_some() {
            // Bumps the auth revision without changing any permission.
        } else if let Some(grant) = &request.auth_user_grant_role {
            // Granting a role that the user already has does not bump the auth revision.
            is_change = self.users.entry(grant.user.clone()).or_default().insert(grant.role.clone());
        } else if let Some(revoke) = &request.auth_user_revoke_role {
            self.users.entry(revoke.name.clone()).or_default().remove(&revoke.role);
        } else if let Some(add) = &request.auth_role_add {
            self.roles.insert(add.name.clone(), Vec::new());
        } else if let Some(delete) = &request.auth_role_delete {
            self.roles.remove(&delete.role);
            for roles in self.users.values_mut() {
                roles.remove(&delete.role);
            }
        } else if let Some(pb::AuthRoleGrantPermissionRequest { name, perm: Some(given) }) =
            &request.auth_role_grant_permission
        {
            let given = Grant { kind: given.perm_type, key: given.key.clone(), range_end: given.range_end.clone() };
            grant(self.roles.entry(name.clone()).or_default(), given);
        } else if let Some(revoke) = &request.auth_role_revoke_permission {
            let grants = self.roles.entry(revoke.role.clone()).or_default();
            grants.retain(|own| own.key != revoke.key || own.range_end != revoke.range_end);
        } else {
            return false;
        }
        self.revision += u64::from(is_change);
        is_change
    }

    /// Whether the user's current permissions satisfy the requirement. `keys_of` returns the keys attached to a lease.
    pub fn allows(&self, user: &str, need: &Need, keys_of: impl Fn(i64) -> Vec<Bytes>) -> bool {
        if !self.is_enabled || self.is_administrator(user) {
            return true;
        }
        match need {
            Need::Keys(access, key, range_end) => self.covers(user, *access, key, range_end),
            Need::KeysOf(access, lease) => keys_of(*lease).iter().all(|key| self.covers(user, *access, key, b"")),
            Need::Name => !user.is_empty(),
            Need::Administrator => false,
        }
    }

    /// Like `allows`, for a Raft log entry whose user was resolved at auth revision `revision`. If the auth revision
    /// has changed since, access to keys is denied.
    pub fn allows_entry(
        &self,
        (user, revision): (&str, u64),
        need: &Need,
        keys_of: impl Fn(i64) -> Vec<Bytes>,
    ) -> bool {
        let is_current = revision == self.revision;
        let needs_none = match need {
            Need::KeysOf(_, lease) => self.is_administrator(user) || keys_of(*lease).is_empty(),
            Need::Keys(..) => false,
            Need::Name | Need::Administrator => true,
        };
        !self.is_enabled || (is_current || needs_none) && self.allows(user, need, keys_of)
    }

    /// Whether the grants of the user's roles cover a range without a gap. An inverted range is treated as its start
    /// key.
    fn covers(&self, user: &str, access: Access, key: &[u8], range_end: &[u8]) -> bool {
        let Some(roles) = self.users.get(user) else { return false };
        let grants = roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        let grants: Vec<&Grant> = grants.filter(|grant| grant.allows(access)).collect();
        let end = end_of(key, range_end).map(|end| end.max([key, b"\0"].concat()));
        let mut at = key.to_vec();
        loop {
            let mut ends = Vec::new();
            for grant in grants.iter().filter(|grant| grant.holds(&at)) {
                match end_of(&grant.key, &grant.range_end) {
                    None => return true,
                    Some(end) => ends.push(end),
                }
            }
            let Some(furthest) = ends.into_iter().max() else { return false };
            if end.as_ref().is_some_and(|end| *end <= furthest) {
                return true;
            }
            at = furthest;
        }
    }
}

/// Inserts a grant after those with the same start key. etcd replaces an existing grant of the same range only if it is
/// the first one with that start key.
fn grant(grants: &mut Vec<Grant>, given: Grant) {
    let first = grants.iter().position(|own| given.key <= own.key).unwrap_or(grants.len());
    match grants.get_mut(first) {
        Some(own) if (&own.key, &own.range_end) == (&given.key, &given.range_end) => own.kind = given.kind,
        _ => {
            let behind = grants.iter().position(|own| given.key < own.key).unwrap_or(grants.len());
            grants.insert(behind, given);
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use detcd_proto::authpb;

    use super::*;

    /// Builds a request sent by root.
    pub(in super::super) fn request(fill: impl FnOnce(&mut pb::InternalRaftRequest)) -> pb::InternalRaftRequest {
        let header = pb::RequestHeader { id: 1, username: ROOT.to_owned(), auth_revision: 1 };
        let mut request = pb::InternalRaftRequest { header: Some(header), ..pb::InternalRaftRequest::default() };
        fill(&mut request);
        request
    }

    pub(in super::super) fn granted(kind: Type, key: &'static str, end: &'static str) -> pb::InternalRaftRequest {
        let perm = authpb::Permission { perm_type: kind.into(), key: key.into(), range_end: end.into() };
        let grant = pb::AuthRoleGrantPermissionRequest { name: "r".to_owned(), perm: Some(perm) };
        request(|request| request.auth_role_grant_permission = Some(grant))
    }

    /// Requests that enable auth and give user `u` the role `r`, which has no permissions yet.
    pub(in super::super) fn beginning() -> Vec<pb::InternalRaftRequest> {
        let user = |name: &str| pb::AuthUserAddRequest { name: name.to_owned(), ..pb::AuthUserAddRequest::default() };
        let has =
            |user: &str, role: &str| pb::AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() };
        vec![
            request(|request| request.auth_user_add = Some(user(ROOT))),
            request(|request| request.auth_user_grant_role = Some(has(ROOT, ROOT))),
            request(|request| request.auth_user_add = Some(user("u"))),
            request(|request| request.auth_role_add = Some(pb::AuthRoleAddRequest { name: "r".to_owned() })),
            request(|request| request.auth_user_grant_role = Some(has("u", "r"))),
            request(|request| request.auth_enable = Some(pb::AuthEnableRequest {})),
        ]
    }

    fn rights(grants: &[(Type, &'static str, &'static str)]) -> Rights {
        let mut rights = Rights::default();
        let given = grants.iter().map(|(kind, key, end)| granted(*kind, key, end));
        beginning().into_iter().chain(given).for_each(|request| assert!(rights.take(&request)));
        rights
    }

    fn nothing(_: i64) -> Vec<Bytes> {
        Vec::new()
    }

    fn may(rights: &Rights, access: Access, key: &'static str, end: &'static str) -> bool {
        rights.allows("u", &Need::Keys(access, key.into(), end.into()), nothing)
    }

    #[test]
    fn ranges_count_together_and_a_gap_counts() {
        let rights = rights(&[(Type::Read, "b", "d"), (Type::Readwrite, "d", "f"), (Type::Write, "x", "")]);
        for (key, end, reads, writes) in [
            ("b", "f", true, false),
            ("b", "g", false, false),
            ("a", "f", false, false),
            ("d", "f", true, true),
            ("e", "", true, true),
            ("f", "", false, false),
            ("b", "\0", false, false),
            // An inverted range is checked as its start key.
            ("c", "b", true, false),
            ("x", "", false, true),
            ("x", "x\0", false, true),
            ("x", "y", false, false),
        ] {
            let found = (may(&rights, Access::Read, key, end), may(&rights, Access::Write, key, end));
            assert_eq!(found, (reads, writes), "{key:?} to {end:?}");
        }
    }

    #[test]
    fn what_is_open_covers_what_is_open() {
        let rights = rights(&[(Type::Read, "b", "d"), (Type::Read, "c", "\0")]);
        assert!(may(&rights, Access::Read, "b", "\0") && !may(&rights, Access::Read, "a", "\0"));
    }

    #[test]
    fn rights_go_with_grants_roles_users_and_the_switch() {
        let full = || rights(&[(Type::Readwrite, "a", "\0")]);
        let last = |change: pb::InternalRaftRequest| {
            let mut rights = full();
            assert!(rights.take(&change));
            assert_eq!(rights.revision(), full().revision() + 1);
            may(&rights, Access::Read, "b", "")
        };
        let revoked =
            pb::AuthRoleRevokePermissionRequest { role: "r".to_owned(), key: "a".into(), range_end: "\0".into() };
        assert!(!last(request(|request| request.auth_role_revoke_permission = Some(revoked.clone()))));
        let without = pb::AuthUserRevokeRoleRequest { name: "u".to_owned(), role: "r".to_owned() };
        assert!(!last(request(|request| request.auth_user_revoke_role = Some(without))));
        let role = pb::AuthRoleDeleteRequest { role: "r".to_owned() };
        assert!(!last(request(|request| request.auth_role_delete = Some(role))));
        let user = pb::AuthUserDeleteRequest { name: "u".to_owned() };
        assert!(!last(request(|request| request.auth_user_delete = Some(user))));
        assert!(!last(granted(Type::Write, "a", "\0")), "the same range is granted otherwise");
        assert!(last(request(|request| request.auth_disable = Some(pb::AuthDisableRequest {}))), "nobody asks");
    }

    #[test]
    fn an_entry_from_before_a_change_is_refused_keys_alone() {
        let rights = rights(&[(Type::Readwrite, "a", "\0")]);
        let now = rights.revision();
        let need = Need::Keys(Access::Write, "b".into(), Bytes::new());
        assert!(
            rights.allows_entry(("u", now), &need, nothing) && !rights.allows_entry(("u", now - 1), &need, nothing)
        );
        assert!(!rights.allows_entry((ROOT, now - 1), &need, nothing));
        let lease = Need::KeysOf(Access::Write, 7);
        assert!(rights.allows_entry(("u", now - 1), &lease, nothing), "it has no keys");
        assert!(!rights.allows_entry(("u", now - 1), &lease, |_| vec!["b".into()]));
        assert!(rights.allows_entry((ROOT, now - 1), &lease, |_| vec!["b".into()]));
    }

    #[test]
    fn keys_of_leases_count_one_by_one() {
        let rights = rights(&[(Type::Write, "a", ""), (Type::Write, "c", "")]);
        let may = |keys: &'static [&'static str]| {
            rights.allows("u", &Need::KeysOf(Access::Write, 7), |_| keys.iter().map(|key| (*key).into()).collect())
        };
        assert!(may(&["a", "c"]) && !may(&["a", "b", "c"]));
    }
}
