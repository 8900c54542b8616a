//! The auth commands that the Raft log carries.
//!
//! Passwords are hashed before they are logged. A plaintext password in an old log is preserved as is. Nothing is
//! interpreted here.

use alloc::string::String;

use bytes::Bytes;

use super::open_enum;

/// An auth request in the Raft log.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum AuthCommand {
    /// Enable authentication.
    Enable,
    /// Disable authentication.
    Disable,
    /// Get whether authentication is enabled, and the auth revision.
    Status,
    /// Issue a simple token.
    Authenticate {
        /// The user.
        name: String,
        /// The plaintext password. Empty if the server cleared it before proposing.
        password: String,
        /// The token to register on every member.
        simple_token: String,
    },
    /// Create a user.
    UserAdd(UserAdd),
    /// Remove a user.
    UserDelete {
        /// The user.
        name: String,
    },
    /// Describe a user.
    UserGet {
        /// The user.
        name: String,
    },
    /// Change a user's password.
    UserChangePassword(UserChangePassword),
    /// Grant a role to a user.
    UserGrantRole { user: String, role: String },
    /// Revoke a role from a user.
    UserRevokeRole {
        /// The user.
        name: String,
        role: String,
    },
    /// List the users.
    UserList,
    /// List the roles.
    RoleList,
    /// Create a role.
    RoleAdd {
        /// The role.
        name: String,
    },
    /// Remove a role.
    RoleDelete { role: String },
    /// Describe a role.
    RoleGet { role: String },
    /// Grant a role a permission on a key range.
    RoleGrantPermission(RoleGrantPermission),
    /// Revoke a role's permission on a key range.
    RoleRevokePermission(RoleRevokePermission),
}

/// Creates a user.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct UserAdd {
    /// The user.
    pub name: String,
    /// The plaintext password. Empty if the server cleared it before proposing.
    pub password: String,
    /// `Some(true)` if the user has no password. `None` if the request had no options.
    pub no_password: Option<bool>,
    /// The password's hash in base64.
    pub hashed_password: String,
}

/// Changes a user's password.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct UserChangePassword {
    /// The user.
    pub name: String,
    /// The plaintext password. Empty if the server cleared it before proposing.
    pub password: String,
    /// The password's hash in base64.
    pub hashed_password: String,
}

open_enum! {
    /// The access that a permission grants.
    PermissionKind {
        Read = 0,
        Write = 1,
        ReadWrite = 2,
    }
}

/// A key range and the access granted to it.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Permission {
    pub kind: PermissionKind,
    /// The first key.
    pub key: Bytes,
    /// As in [`super::RangeRequest::range_end`].
    pub range_end: Bytes,
}

/// Grants a role a permission on a key range.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct RoleGrantPermission {
    /// The role.
    pub name: String,
    /// `None` if absent on the wire, which is rejected with its own error.
    pub permission: Option<Permission>,
}

/// Revokes a role's permission on a key range.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct RoleRevokePermission {
    pub role: String,
    /// The first key.
    pub key: Bytes,
    /// As in [`super::RangeRequest::range_end`].
    pub range_end: Bytes,
}
