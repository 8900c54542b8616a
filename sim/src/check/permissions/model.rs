//! A reference model of RBAC: the effect of each committed auth change, and the resulting permissions.
//!
//! Written from etcd's documented behaviour, not from the engine's code. Range coverage is checked by walking the range
//! from one grant to the next.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use detcd_proto::authpb::permission::Type;
use detcd_proto::etcdserverpb as pb;

use crate::record::needs::{Access, Requirement};
use crate::scenario::users::ROOT;

/// Users, roles and the auth-enabled flag at one point in the log.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct AuthModel {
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
    perm_type: i32,
    key: Bytes,
    range_end: Bytes,
}

/// The exclusive end of a range, or `None` if it is unbounded.
fn exclusive_end(key: &[u8], range_end: &[u8]) -> Option<Vec<u8>> {
    match range_end {
        [] => Some([key, b"\0"].concat()),
        [0] => None,
        end => Some(end.to_vec()),
    }
}

impl Grant {
    fn allows(&self, access: Access) -> bool {
        let required = if access == Access::Read { Type::Read } else { Type::Write };
        self.perm_type == Type::Readwrite as i32 || self.perm_type == required as i32
    }

    fn contains(&self, key: &[u8]) -> bool {
        *self.key <= *key && exclusive_end(&self.key, &self.range_end).is_none_or(|end| *key < *end)
    }
}

impl Default for AuthModel {
    fn default() -> Self {
        Self { is_enabled: false, revision: 1, users: BTreeMap::new(), roles: BTreeMap::new() }
    }
}

impl AuthModel {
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
    pub fn has_user(&self, user: &str) -> bool {
        self.users.contains_key(user)
    }

    /// Whether the user has the root role.
    #[must_use]
    pub fn is_administrator(&self, user: &str) -> bool {
        self.users.get(user).is_some_and(|roles| roles.contains(ROOT))
    }

    /// Applies a request that succeeded. Returns whether it changed users, roles or the auth-enabled flag.
    pub fn apply(&mut self, request: &pb::InternalRaftRequest) -> bool {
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
        } else if let Some(pb::AuthRoleGrantPermissionRequest { name, perm: Some(permission) }) =
            &request.auth_role_grant_permission
        {
            let new_grant = Grant {
                perm_type: permission.perm_type,
                key: permission.key.clone(),
                range_end: permission.range_end.clone(),
            };
            insert_grant(self.roles.entry(name.clone()).or_default(), new_grant);
        } else if let Some(revoke) = &request.auth_role_revoke_permission {
            let grants = self.roles.entry(revoke.role.clone()).or_default();
            grants.retain(|existing| existing.key != revoke.key || existing.range_end != revoke.range_end);
        } else {
            return false;
        }
        self.revision += u64::from(is_change);
        is_change
    }

    /// Whether the user's current permissions satisfy the requirement. `lease_keys` returns the keys attached to a
    /// lease.
    pub fn allows(&self, user: &str, requirement: &Requirement, lease_keys: impl Fn(i64) -> Vec<Bytes>) -> bool {
        if !self.is_enabled || self.is_administrator(user) {
            return true;
        }
        match requirement {
            Requirement::Keys(access, key, range_end) => self.covers(user, *access, key, range_end),
            Requirement::LeaseKeys(access, lease) => {
                lease_keys(*lease).iter().all(|key| self.covers(user, *access, key, b""))
            }
            Requirement::Authenticated => !user.is_empty(),
            Requirement::Administrator => false,
        }
    }

    /// Like `allows`, for a Raft log entry whose user was resolved at auth revision `revision`. If the auth revision
    /// has changed since, access to keys is denied.
    pub fn allows_entry(
        &self,
        user: &str,
        revision: u64,
        requirement: &Requirement,
        lease_keys: impl Fn(i64) -> Vec<Bytes>,
    ) -> bool {
        let is_current = revision == self.revision;
        let is_revision_exempt = match requirement {
            Requirement::LeaseKeys(_, lease) => self.is_administrator(user) || lease_keys(*lease).is_empty(),
            Requirement::Keys(..) => false,
            Requirement::Authenticated | Requirement::Administrator => true,
        };
        !self.is_enabled || (is_current || is_revision_exempt) && self.allows(user, requirement, lease_keys)
    }

    /// Whether the grants of the user's roles cover a range without a gap. An inverted range is treated as its start
    /// key.
    fn covers(&self, user: &str, access: Access, key: &[u8], range_end: &[u8]) -> bool {
        let Some(roles) = self.users.get(user) else { return false };
        let grants = roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        let grants: Vec<&Grant> = grants.filter(|grant| grant.allows(access)).collect();
        let end = exclusive_end(key, range_end).map(|end| end.max([key, b"\0"].concat()));
        let mut cursor = key.to_vec();
        loop {
            let mut ends = Vec::new();
            for grant in grants.iter().filter(|grant| grant.contains(&cursor)) {
                match exclusive_end(&grant.key, &grant.range_end) {
                    None => return true,
                    Some(end) => ends.push(end),
                }
            }
            let Some(furthest) = ends.into_iter().max() else { return false };
            if end.as_ref().is_some_and(|end| *end <= furthest) {
                return true;
            }
            cursor = furthest;
        }
    }
}

/// Inserts a grant after those with the same start key. etcd replaces an existing grant of the same range only if it is
/// the first one with that start key.
fn insert_grant(grants: &mut Vec<Grant>, new_grant: Grant) {
    let first = grants.iter().position(|existing| new_grant.key <= existing.key).unwrap_or(grants.len());
    match grants.get_mut(first) {
        Some(existing) if (&existing.key, &existing.range_end) == (&new_grant.key, &new_grant.range_end) => {
            existing.perm_type = new_grant.perm_type
        }
        _ => {
            let index = grants.iter().position(|existing| new_grant.key < existing.key).unwrap_or(grants.len());
            grants.insert(index, new_grant);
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

    pub(in super::super) fn grant_request(
        perm_type: Type,
        key: &'static str,
        end: &'static str,
    ) -> pb::InternalRaftRequest {
        let perm = authpb::Permission { perm_type: perm_type.into(), key: key.into(), range_end: end.into() };
        let grant = pb::AuthRoleGrantPermissionRequest { name: "r".to_owned(), perm: Some(perm) };
        request(|request| request.auth_role_grant_permission = Some(grant))
    }

    /// Requests that enable auth and give user `u` the role `r`, which has no permissions yet.
    pub(in super::super) fn setup_requests() -> Vec<pb::InternalRaftRequest> {
        let user = |name: &str| pb::AuthUserAddRequest { name: name.to_owned(), ..pb::AuthUserAddRequest::default() };
        let grant_role =
            |user: &str, role: &str| pb::AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() };
        vec![
            request(|request| request.auth_user_add = Some(user(ROOT))),
            request(|request| request.auth_user_grant_role = Some(grant_role(ROOT, ROOT))),
            request(|request| request.auth_user_add = Some(user("u"))),
            request(|request| request.auth_role_add = Some(pb::AuthRoleAddRequest { name: "r".to_owned() })),
            request(|request| request.auth_user_grant_role = Some(grant_role("u", "r"))),
            request(|request| request.auth_enable = Some(pb::AuthEnableRequest {})),
        ]
    }

    fn model_with(grants: &[(Type, &'static str, &'static str)]) -> AuthModel {
        let mut model = AuthModel::default();
        let grant_requests = grants.iter().map(|(kind, key, end)| grant_request(*kind, key, end));
        setup_requests().into_iter().chain(grant_requests).for_each(|request| assert!(model.apply(&request)));
        model
    }

    fn no_keys(_: i64) -> Vec<Bytes> {
        Vec::new()
    }

    fn is_allowed(model: &AuthModel, access: Access, key: &'static str, end: &'static str) -> bool {
        model.allows("u", &Requirement::Keys(access, key.into(), end.into()), no_keys)
    }

    #[test]
    fn adjacent_grants_combine_and_gaps_are_denied() {
        let model = model_with(&[(Type::Read, "b", "d"), (Type::Readwrite, "d", "f"), (Type::Write, "x", "")]);
        for (key, end, can_read, can_write) in [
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
            let actual = (is_allowed(&model, Access::Read, key, end), is_allowed(&model, Access::Write, key, end));
            assert_eq!(actual, (can_read, can_write), "{key:?} to {end:?}");
        }
    }

    #[test]
    fn open_ended_grant_covers_open_ended_range() {
        let model = model_with(&[(Type::Read, "b", "d"), (Type::Read, "c", "\0")]);
        assert!(is_allowed(&model, Access::Read, "b", "\0") && !is_allowed(&model, Access::Read, "a", "\0"));
    }

    #[test]
    fn permissions_follow_auth_changes() {
        let full_access = || model_with(&[(Type::Readwrite, "a", "\0")]);
        let can_read_after = |change: pb::InternalRaftRequest| {
            let mut model = full_access();
            assert!(model.apply(&change));
            assert_eq!(model.revision(), full_access().revision() + 1);
            is_allowed(&model, Access::Read, "b", "")
        };
        let revoke_permission =
            pb::AuthRoleRevokePermissionRequest { role: "r".to_owned(), key: "a".into(), range_end: "\0".into() };
        assert!(!can_read_after(request(
            |request| request.auth_role_revoke_permission = Some(revoke_permission.clone())
        )));
        let revoke_role = pb::AuthUserRevokeRoleRequest { name: "u".to_owned(), role: "r".to_owned() };
        assert!(!can_read_after(request(|request| request.auth_user_revoke_role = Some(revoke_role))));
        let role = pb::AuthRoleDeleteRequest { role: "r".to_owned() };
        assert!(!can_read_after(request(|request| request.auth_role_delete = Some(role))));
        let user = pb::AuthUserDeleteRequest { name: "u".to_owned() };
        assert!(!can_read_after(request(|request| request.auth_user_delete = Some(user))));
        assert!(
            !can_read_after(grant_request(Type::Write, "a", "\0")),
            "a grant of the same range replaces the old one"
        );
        assert!(
            can_read_after(request(|request| request.auth_disable = Some(pb::AuthDisableRequest {}))),
            "auth is disabled"
        );
    }

    #[test]
    fn stale_auth_revision_denies_only_key_access() {
        let model = model_with(&[(Type::Readwrite, "a", "\0")]);
        let current = model.revision();
        let requirement = Requirement::Keys(Access::Write, "b".into(), Bytes::new());
        assert!(
            model.allows_entry("u", current, &requirement, no_keys)
                && !model.allows_entry("u", current - 1, &requirement, no_keys)
        );
        assert!(!model.allows_entry(ROOT, current - 1, &requirement, no_keys));
        let lease = Requirement::LeaseKeys(Access::Write, 7);
        assert!(model.allows_entry("u", current - 1, &lease, no_keys), "the lease has no keys");
        assert!(!model.allows_entry("u", current - 1, &lease, |_| vec!["b".into()]));
        assert!(model.allows_entry(ROOT, current - 1, &lease, |_| vec!["b".into()]));
    }

    #[test]
    fn lease_keys_are_checked_individually() {
        let model = model_with(&[(Type::Write, "a", ""), (Type::Write, "c", "")]);
        let can_write = |keys: &'static [&'static str]| {
            model.allows("u", &Requirement::LeaseKeys(Access::Write, 7), |_| {
                keys.iter().map(|key| (*key).into()).collect()
            })
        };
        assert!(can_write(&["a", "c"]) && !can_write(&["a", "b", "c"]));
    }
}
