//! Stored users and roles, and the writes that change them.

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;

use super::command::Permission;

#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct User {
    pub name: String,
    /// The bcrypt hash of the password. Empty for a user without one.
    pub password: Bytes,
    /// Role names, sorted.
    pub roles: Vec<String>,
    /// `Some(true)` if the user has no password. `None` for a user that predates this option.
    pub no_password: Option<bool>,
}

impl User {
    #[must_use]
    pub fn has_role(&self, role: &str) -> bool {
        self.roles.iter().any(|name| name == role)
    }
}

#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Role {
    pub name: String,
    pub permissions: Vec<Permission>,
}

/// One change to the auth store.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum AuthWrite {
    /// Enables or disables authentication.
    Enabled(bool),
    /// Sets the auth revision.
    Revision(u64),
    /// Creates or updates a user.
    User(User),
    /// Deletes a user.
    UserRemoved(String),
    /// Creates or updates a role.
    Role(Role),
    /// Deletes a role.
    RoleRemoved(String),
    /// Issues a token to a user. Every member learns it, but none persists it.
    TokenIssued {
        user: String,
        /// The token's prefix. The entry's log index completes it.
        prefix: String,
    },
    /// Invalidates all of this user's tokens.
    TokensInvalidated(String),
}
