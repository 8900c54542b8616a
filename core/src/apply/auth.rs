//! Applies auth commands: users, roles, and enabling or disabling authentication.
//!
//! As in etcd, users and roles are maintained even while authentication is disabled, so all members agree on them when
//! it is enabled. Invariant: each change to them increments the auth revision by one, in its last write.

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;

use super::{Outcome, Step, Write};
use crate::auth::{AuthStore, AuthWrite, NAME_BYTES_MAX, ROOT, Role, User, insert_permission, is_valid_range};
use crate::command::{
    AuthCommand, Permission, PermissionKind, RoleGrantPermission, RoleRevokePermission, UserAdd, UserChangePassword,
};
use crate::reply::{Rejected, Reply};

/// The auth revision of a new cluster.
const FIRST_REVISION: u64 = 1;

type AuthResult = Result<Vec<AuthWrite>, Rejected>;

/// Initializes the auth revision if it is unset. etcd members do this on their own at bootstrap, and those that receive
/// a snapshot expect to find a revision in it.
pub(super) fn initialize(auth: &AuthStore) -> Option<Write> {
    (auth.revision() == 0).then_some(Write::Auth(AuthWrite::Revision(FIRST_REVISION)))
}

/// Applies an auth command. It always completes in one step.
#[must_use]
pub fn auth_command(auth: &AuthStore, command: AuthCommand) -> Step {
    let result = match command {
        AuthCommand::Status => {
            let is_enabled = auth.is_enabled();
            let revision = auth.revision().max(FIRST_REVISION);
            return Step::reply(Reply::AuthStatus { is_enabled, revision });
        }
        AuthCommand::UserList => return reply_with_names(Ok(auth.users().map(|user| user.name.clone()).collect())),
        AuthCommand::RoleList => return reply_with_names(Ok(auth.roles().map(|role| role.name.clone()).collect())),
        AuthCommand::UserGet { name } => {
            return reply_with_names(find_user(auth, &name).map(|user| user.roles.clone()));
        }
        AuthCommand::RoleGet { role } => {
            return match permissions(auth, &role) {
                Ok(permissions) => Step::reply(Reply::Permissions(permissions)),
                Err(reason) => Step::reject(reason),
            };
        }
        AuthCommand::Authenticate { name, simple_token, .. } => {
            return into_step(authenticate(auth, name, simple_token));
        }
        AuthCommand::Enable => return into_step(enable(auth)),
        AuthCommand::Disable if !auth.is_enabled() => return into_step(Ok(Vec::new())),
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
    into_step(result.map(|mut writes| {
        if !writes.is_empty() {
            writes.push(AuthWrite::Revision(auth.revision().max(FIRST_REVISION) + 1));
        }
        writes
    }))
}

fn into_step(result: AuthResult) -> Step {
    match result {
        Ok(writes) => {
            let writes = writes.into_iter().map(Write::Auth).collect();
            Step::Done(Outcome { reply: Ok(Reply::Empty), writes, events: Vec::new() })
        }
        Err(reason) => Step::reject(reason),
    }
}

fn reply_with_names(result: Result<Vec<String>, Rejected>) -> Step {
    match result {
        Ok(names) => Step::reply(Reply::Names(names)),
        Err(reason) => Step::reject(reason),
    }
}

fn find_user<'a>(auth: &'a AuthStore, name: &str) -> Result<&'a User, Rejected> {
    auth.user(name).ok_or(Rejected::UserNotFound)
}

fn find_role<'a>(auth: &'a AuthStore, name: &str) -> Result<&'a Role, Rejected> {
    auth.role(name).ok_or(Rejected::RoleNotFound)
}

fn permissions(auth: &AuthStore, role: &str) -> Result<Vec<Permission>, Rejected> {
    let role = find_role(auth, role)?;
    if role.name != ROOT {
        return Ok(role.permissions.clone());
    }
    let range_end = Bytes::from_static(b"\0");
    Ok(alloc::vec![Permission { kind: PermissionKind::ReadWrite, key: Bytes::new(), range_end }])
}

/// Enabling authentication does not increment the auth revision.
fn enable(auth: &AuthStore) -> AuthResult {
    if auth.is_enabled() {
        return Ok(Vec::new());
    }
    let root = auth.user(ROOT).ok_or(Rejected::RootUserNotExist)?;
    if !root.has_role(ROOT) {
        return Err(Rejected::RootRoleNotExist);
    }
    Ok(alloc::vec![AuthWrite::Enabled(true)])
}

/// The member that received the request has already verified the password.
fn authenticate(auth: &AuthStore, name: String, prefix: String) -> AuthResult {
    if !auth.is_enabled() {
        return Err(Rejected::AuthNotEnabled);
    }
    match auth.user(&name) {
        Some(user) if user.no_password != Some(true) => Ok(alloc::vec![AuthWrite::TokenIssued { user: name, prefix }]),
        Some(_) | None => Err(Rejected::AuthFailed),
    }
}

fn add_user(auth: &AuthStore, request: UserAdd) -> AuthResult {
    if request.name.is_empty() {
        return Err(Rejected::UserEmpty);
    }
    if auth.user(&request.name).is_some() {
        return Err(Rejected::UserAlreadyExist);
    }
    check_name(&request.name)?;
    let no_password = request.no_password.unwrap_or(false);
    let password = if no_password { Bytes::new() } else { decode_password_hash(&request.hashed_password)? };
    Ok(write_user(User { name: request.name, password, roles: Vec::new(), no_password: Some(no_password) }))
}

fn delete_user(auth: &AuthStore, name: String) -> AuthResult {
    if auth.is_enabled() && name == ROOT {
        return Err(Rejected::InvalidAuthManagement);
    }
    find_user(auth, &name)?;
    Ok(alloc::vec![AuthWrite::UserRemoved(name)])
}

fn change_password(auth: &AuthStore, request: &UserChangePassword) -> AuthResult {
    let existing = find_user(auth, &request.name)?;
    let password =
        if existing.no_password == Some(true) { Bytes::new() } else { decode_password_hash(&request.hashed_password)? };
    Ok(alloc::vec![
        AuthWrite::User(User { password, ..existing.clone() }),
        AuthWrite::TokensInvalidated(request.name.clone())
    ])
}

/// The root role can be granted even if it does not exist.
fn grant_role(auth: &AuthStore, name: &str, role: String) -> AuthResult {
    let mut existing = find_user(auth, name)?.clone();
    if role != ROOT {
        find_role(auth, &role)?;
    }
    if existing.has_role(&role) {
        return Ok(Vec::new());
    }
    existing.roles.push(role);
    existing.roles.sort();
    Ok(write_user(existing))
}

fn revoke_role(auth: &AuthStore, name: &str, role: &str) -> AuthResult {
    if auth.is_enabled() && name == ROOT && role == ROOT {
        return Err(Rejected::InvalidAuthManagement);
    }
    let existing = find_user(auth, name)?;
    without_role(existing, role).map(write_user).ok_or(Rejected::RoleNotGranted)
}

fn add_role(auth: &AuthStore, name: String) -> AuthResult {
    if name.is_empty() {
        return Err(Rejected::RoleEmpty);
    }
    if auth.role(&name).is_some() {
        return Err(Rejected::RoleAlreadyExist);
    }
    check_name(&name)?;
    Ok(alloc::vec![AuthWrite::Role(Role { name, permissions: Vec::new() })])
}

fn delete_role(auth: &AuthStore, role: String) -> AuthResult {
    if auth.is_enabled() && role == ROOT {
        return Err(Rejected::InvalidAuthManagement);
    }
    find_role(auth, &role)?;
    let mut writes: Vec<AuthWrite> =
        auth.users().filter_map(|user| without_role(user, &role)).map(AuthWrite::User).collect();
    writes.push(AuthWrite::RoleRemoved(role));
    Ok(writes)
}

fn grant_permission(auth: &AuthStore, request: RoleGrantPermission) -> AuthResult {
    let permission = request.permission.ok_or(Rejected::PermissionNotGiven)?;
    if !is_valid_range(&permission.key, &permission.range_end) {
        return Err(Rejected::InvalidAuthManagement);
    }
    let mut role = find_role(auth, &request.name)?.clone();
    let index = role.permissions.partition_point(|granted| granted.key < permission.key);
    // Like etcd, update only the first permission with this key. Otherwise etcd members and detcd members could end up
    // allowing different things.
    match role.permissions.get_mut(index) {
        Some(granted) if granted.key == permission.key && granted.range_end == permission.range_end => {
            granted.kind = permission.kind
        }
        _ => insert_permission(&mut role.permissions, permission),
    }
    Ok(alloc::vec![AuthWrite::Role(role)])
}

fn revoke_permission(auth: &AuthStore, request: &RoleRevokePermission) -> AuthResult {
    let role = find_role(auth, &request.role)?;
    let is_other = |granted: &&Permission| granted.key != request.key || granted.range_end != request.range_end;
    let permissions: Vec<Permission> = role.permissions.iter().filter(is_other).cloned().collect();
    if permissions.len() == role.permissions.len() {
        return Err(Rejected::PermissionNotGranted);
    }
    Ok(alloc::vec![AuthWrite::Role(Role { name: role.name.clone(), permissions })])
}

fn write_user(user: User) -> Vec<AuthWrite> {
    alloc::vec![AuthWrite::User(user)]
}

/// A copy of `user` without `role`, or `None` if the user does not have the role.
fn without_role(user: &User, role: &str) -> Option<User> {
    let roles = user.roles.iter().filter(|name| *name != role).cloned().collect();
    user.has_role(role).then(|| User { roles, ..user.clone() })
}

fn check_name(name: &str) -> Result<(), Rejected> {
    if NAME_BYTES_MAX < name.len() { Err(Rejected::InvalidAuthManagement) } else { Ok(()) }
}

/// Decodes the base64 password hash of a log entry. Entries from before etcd 3.5 carry the plaintext password and no
/// hash; those users need a new password.
fn decode_password_hash(base64: &str) -> Result<Bytes, Rejected> {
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
