//! Applies auth commands: users, roles, and enabling or disabling authentication.
//!
//! As in etcd, users and roles are maintained even while authentication is disabled, so all members agree on them when
//! it is enabled. Invariant: each change to them increments the auth revision by one, in its last write.

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;

use super::{Outcome, Step, Write};
use crate::auth::{AuthStore, AuthWrite, ROOT, Role, User, insert_permission, is_valid_range};
use crate::command::{
    AuthCommand, Permission, PermissionKind, RoleGrantPermission, RoleRevokePermission, UserAdd, UserChangePassword,
};
use crate::reply::{Rejected, Reply};

/// The auth revision of a new cluster.
const FIRST_REVISION: u64 = 1;
/// The maximum key length of the backend's tables.
const NAME_BYTES_MAX: usize = 511;

type Changed = Result<Vec<AuthWrite>, Rejected>;

/// Initializes the auth revision if it is unset. etcd members do this on their own at bootstrap, and those that receive
/// a snapshot expect to find a revision in it.
pub(super) fn begin(auth: &AuthStore) -> Option<Write> {
    (auth.revision() == 0).then_some(Write::Auth(AuthWrite::Revision(FIRST_REVISION)))
}

/// Applies an auth command. It always completes in one step.
#[must_use]
pub fn auth_command(auth: &AuthStore, command: AuthCommand) -> Step {
    let changed = match command {
        AuthCommand::Status => {
            let (is_enabled, revision) = (auth.is_enabled(), auth.revision().max(FIRST_REVISION));
            return Step::answer(Reply::AuthStatus { is_enabled, revision });
        }
        AuthCommand::UserList => return names(Ok(auth.users().map(|user| user.name.clone()).collect())),
        AuthCommand::RoleList => return names(Ok(auth.roles().map(|role| role.name.clone()).collect())),
        AuthCommand::UserGet { name } => return names(known_user(auth, &name).map(|user| user.roles.clone())),
        AuthCommand::RoleGet { role } => {
            return match permissions(auth, &role) {
                Ok(permissions) => Step::answer(Reply::Permissions(permissions)),
                Err(why) => Step::refuse(why),
            };
        }
        AuthCommand::Authenticate { name, simple_token, .. } => return answer(authenticate(auth, name, simple_token)),
        AuthCommand::Enable => return answer(enable(auth)),
        AuthCommand::Disable if !auth.is_enabled() => return answer(Ok(Vec::new())),
        AuthCommand::Disable => Ok(alloc::vec![AuthWrite::Enabled(false)]),
        AuthCommand::UserAdd(request) => add_user(auth, request),
        AuthCommand::UserDelete { name } => delete_user(auth, name),
        AuthCommand::UserChangePassword(request) => change_password(auth, &request),
        AuthCommand::UserGrantRole { user, role } => grant_role(auth, &user, role),
        AuthCommand::UserRevokeRole { name, role } => revoke_role(auth, &name, &role),
        AuthCommand::RoleAdd { name } => add_role(auth, name),
        AuthCommand::RoleDelete { role } => delete_role(auth, role),
        AuthCommand::RoleGrantPermission(request) => grant_permission(auth, request),
        AuthCommand::RoleRevokePermission(request) => revoke_permission(auth, &request),
    };
    answer(changed.map(|mut writes| {
        if !writes.is_empty() {
            writes.push(AuthWrite::Revision(auth.revision().max(FIRST_REVISION) + 1));
        }
        writes
    }))
}

fn answer(changed: Changed) -> Step {
    match changed {
        Ok(writes) => {
            let writes = writes.into_iter().map(Write::Auth).collect();
            Step::Done(Outcome { reply: Ok(Reply::Empty), writes, events: Vec::new() })
        }
        Err(why) => Step::refuse(why),
    }
}

fn names(found: Result<Vec<String>, Rejected>) -> Step {
    match found {
        Ok(names) => Step::answer(Reply::Names(names)),
        Err(why) => Step::refuse(why),
    }
}

fn known_user<'a>(auth: &'a AuthStore, name: &str) -> Result<&'a User, Rejected> {
    auth.user(name).ok_or(Rejected::UserNotFound)
}

fn known_role<'a>(auth: &'a AuthStore, name: &str) -> Result<&'a Role, Rejected> {
    auth.role(name).ok_or(Rejected::RoleNotFound)
}

fn permissions(auth: &AuthStore, role: &str) -> Result<Vec<Permission>, Rejected> {
    let role = known_role(auth, role)?;
    if role.name != ROOT {
        return Ok(role.permissions.clone());
    }
    let range_end = Bytes::from_static(b"\0");
    Ok(alloc::vec![Permission { kind: PermissionKind::ReadWrite, key: Bytes::new(), range_end }])
}

/// Enabling authentication does not increment the auth revision.
fn enable(auth: &AuthStore) -> Changed {
    if auth.is_enabled() {
        return Ok(Vec::new());
    }
    let root = auth.user(ROOT).ok_or(Rejected::RootUserNotExist)?;
    if !root.has(ROOT) {
        return Err(Rejected::RootRoleNotExist);
    }
    Ok(alloc::vec![AuthWrite::Enabled(true)])
}

/// The member that received the request has already verified the password.
fn authenticate(auth: &AuthStore, name: String, prefix: String) -> Changed {
    if !auth.is_enabled() {
        return Err(Rejected::AuthNotEnabled);
    }
    match auth.user(&name) {
        Some(user) if user.no_password != Some(true) => Ok(alloc::vec![AuthWrite::TokenGiven { user: name, prefix }]),
        Some(_) | None => Err(Rejected::AuthFailed),
    }
}

fn add_user(auth: &AuthStore, request: UserAdd) -> Changed {
    if request.name.is_empty() {
        return Err(Rejected::UserEmpty);
    }
    if auth.user(&request.name).is_some() {
        return Err(Rejected::UserAlreadyExist);
    }
    check_name(&request.name)?;
    let no_password = request.no_password.unwrap_or(false);
    let password = if no_password { Bytes::new() } else { hash(&request.hashed_password)? };
    Ok(user(User { name: request.name, password, roles: Vec::new(), no_password: Some(no_password) }))
}

fn delete_user(auth: &AuthStore, name: String) -> Changed {
    if auth.is_enabled() && name == ROOT {
        return Err(Rejected::InvalidAuthManagement);
    }
    known_user(auth, &name)?;
    Ok(alloc::vec![AuthWrite::UserRemoved(name)])
}

fn change_password(auth: &AuthStore, request: &UserChangePassword) -> Changed {
    let known = known_user(auth, &request.name)?;
    let password = if known.no_password == Some(true) { Bytes::new() } else { hash(&request.hashed_password)? };
    Ok(alloc::vec![AuthWrite::User(User { password, ..known.clone() }), AuthWrite::TokensVoid(request.name.clone())])
}

/// The root role can be granted even if it does not exist.
fn grant_role(auth: &AuthStore, name: &str, role: String) -> Changed {
    let mut known = known_user(auth, name)?.clone();
    if role != ROOT {
        known_role(auth, &role)?;
    }
    if known.has(&role) {
        return Ok(Vec::new());
    }
    known.roles.push(role);
    known.roles.sort();
    Ok(user(known))
}

fn revoke_role(auth: &AuthStore, name: &str, role: &str) -> Changed {
    if auth.is_enabled() && name == ROOT && role == ROOT {
        return Err(Rejected::InvalidAuthManagement);
    }
    let known = known_user(auth, name)?;
    without(known, role).map(user).ok_or(Rejected::RoleNotGranted)
}

fn add_role(auth: &AuthStore, name: String) -> Changed {
    if name.is_empty() {
        return Err(Rejected::RoleEmpty);
    }
    if auth.role(&name).is_some() {
        return Err(Rejected::RoleAlreadyExist);
    }
    check_name(&name)?;
    Ok(alloc::vec![AuthWrite::Role(Role { name, permissions: Vec::new() })])
}

fn delete_role(auth: &AuthStore, role: String) -> Changed {
    if auth.is_enabled() && role == ROOT {
        return Err(Rejected::InvalidAuthManagement);
    }
    known_role(auth, &role)?;
    let mut writes: Vec<AuthWrite> =
        auth.users().filter_map(|user| without(user, &role)).map(AuthWrite::User).collect();
    writes.push(AuthWrite::RoleRemoved(role));
    Ok(writes)
}

fn grant_permission(auth: &AuthStore, request: RoleGrantPermission) -> Changed {
    let given = request.permission.ok_or(Rejected::PermissionNotGiven)?;
    if !is_valid_range(&given.key, &given.range_end) {
        return Err(Rejected::InvalidAuthManagement);
    }
    let mut role = known_role(auth, &request.name)?.clone();
    let place = role.permissions.partition_point(|own| own.key < given.key);
    // Like etcd, update only the first permission with this key. Otherwise etcd members and detcd members could end up
    // allowing different things.
    match role.permissions.get_mut(place) {
        Some(own) if own.key == given.key && own.range_end == given.range_end => own.kind = given.kind,
        _ => insert_permission(&mut role.permissions, given),
    }
    Ok(alloc::vec![AuthWrite::Role(role)])
}

fn revoke_permission(auth: &AuthStore, request: &RoleRevokePermission) -> Changed {
    let known = known_role(auth, &request.role)?;
    let is_other = |own: &&Permission| own.key != request.key || own.range_end != request.range_end;
    let permissions: Vec<Permission> = known.permissions.iter().filter(is_other).cloned().collect();
    if permissions.len() == known.permissions.len() {
        return Err(Rejected::PermissionNotGranted);
    }
    Ok(alloc::vec![AuthWrite::Role(Role { name: known.name.clone(), permissions })])
}

fn user(user: User) -> Vec<AuthWrite> {
    alloc::vec![AuthWrite::User(user)]
}

/// A copy of `user` without `role`, or `None` if the user does not have the role.
fn without(user: &User, role: &str) -> Option<User> {
    let roles = user.roles.iter().filter(|own| *own != role).cloned().collect();
    user.has(role).then(|| User { roles, ..user.clone() })
}

fn check_name(name: &str) -> Result<(), Rejected> {
    if NAME_BYTES_MAX < name.len() { Err(Rejected::InvalidAuthManagement) } else { Ok(()) }
}

/// Decodes the base64 password hash of a log entry. Entries from before etcd 3.5 carry the plaintext password and no
/// hash; those users need a new password.
fn hash(base64: &str) -> Result<Bytes, Rejected> {
    decode_base64(base64.as_bytes()).ok_or(Rejected::NoPasswordUser)
}

fn decode_base64(text: &[u8]) -> Option<Bytes> {
    // Go's decoder ignores line breaks.
    let text: Vec<u8> = text.iter().copied().filter(|byte| !b"\r\n".contains(byte)).collect();
    let digits = text.strip_suffix(b"==").or_else(|| text.strip_suffix(b"=")).unwrap_or(&text);
    let mut bytes = Vec::with_capacity(text.len() / 4 * 3);
    for group in digits.chunks(4) {
        let bits = group.iter().try_fold(0_u32, |bits, digit| Some(bits << 6 | sextet(*digit)?))?;
        let bits = bits << (6 * (4 - group.len()));
        bytes.extend_from_slice(&bits.to_be_bytes()[1..group.len()]);
    }
    text.len().is_multiple_of(4).then(|| bytes.into())
}

fn sextet(digit: u8) -> Option<u32> {
    let value = match digit {
        b'A'..=b'Z' => digit - b'A',
        b'a'..=b'z' => digit - b'a' + 26,
        b'0'..=b'9' => digit - b'0' + 52,
        b'+' => 62,
        b'/' => 63,
        _ => return None,
    };
    Some(value.into())
}
