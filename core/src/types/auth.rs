//! Users and roles as they are stored, and what changes them.

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;

use super::command::Permission;

/// A user.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct User {
    /// Their name.
    pub name: String,
    /// The password's hash (bcrypt); empty for a user who has none.
    pub password: Bytes,
    /// Their roles.
    pub roles: Vec<String>,
    /// `Some(true)`: there is no password; `None`: a user from before there was this option.
    pub no_password: Option<bool>,
}

impl User {
    /// Whether they have this role.
    #[must_use]
    pub fn has(&self, role: &str) -> bool {
        self.roles.iter().any(|own| own == role)
    }
}

/// A role.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Role {
    /// Its name.
    pub name: String,
    /// What it allows.
    pub permissions: Vec<Permission>,
}

/// One change of the store.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum AuthWrite {
    /// Authentication is on, or off.
    Enabled(bool),
    /// The store has this revision.
    Revision(u64),
    /// A user is new, or has changed.
    User(User),
    /// A user is gone.
    UserRemoved(String),
    /// A role is new, or has changed.
    Role(Role),
    /// A role is gone.
    RoleRemoved(String),
    /// Members know a user by a new token, which none of them stores.
    TokenGiven {
        /// Whose it is.
        user: String,
        /// How it begins. Its place in the log completes it.
        prefix: String,
    },
    /// The tokens that this user has are void.
    TokensVoid(String),
}
