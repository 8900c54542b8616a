//! The auth store: users, roles, and whether authentication is enabled.
//!
//! Only apply changes it. While authentication is enabled, every member consults it before applying a command, so all
//! members reject the same commands. Invariant: a user's roles are sorted by name, and a role's permissions by their
//! first key.

use alloc::collections::BTreeMap;
use alloc::string::String;

use crate::types::Write;
pub use crate::types::auth::{AuthWrite, Role, User};

mod inverted;
mod order;
mod ranges;

pub(crate) use order::insert as insert_permission;
pub use ranges::is_valid_range;

/// The name of the superuser and of its role.
pub const ROOT: &str = "root";
/// The longest name of a user or role, which is the maximum key length of the backend's tables.
pub const NAME_BYTES_MAX: usize = 511;

/// The replicated authentication and RBAC state.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct AuthStore {
    is_enabled: bool,
    /// Zero until the cluster has initialized the auth store.
    revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
}

/// The identity behind a command, as recorded in its log entry.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct AuthInfo {
    /// Empty if the request was not authenticated.
    pub username: String,
    /// The auth revision at which the user was authenticated.
    pub revision: u64,
}

/// The kind of access to a key range.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Access {
    Read,
    Write,
}

impl AuthStore {
    #[must_use]
    pub const fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// The auth revision, incremented by each change.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    #[must_use]
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    /// All users, ordered by name.
    pub fn users(&self) -> impl Iterator<Item = &User> {
        self.users.values()
    }

    #[must_use]
    pub fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(name)
    }

    /// All roles, ordered by name.
    pub fn roles(&self) -> impl Iterator<Item = &Role> {
        self.roles.values()
    }

    /// The identity for requests that a member issues itself.
    #[must_use]
    pub fn as_root(&self) -> AuthInfo {
        if self.is_enabled { AuthInfo { username: ROOT.into(), revision: self.revision } } else { AuthInfo::default() }
    }

    /// Updates the auth store from a write produced by apply.
    pub fn on_write(&mut self, write: &Write) {
        let Write::Auth(write) = write else { return };
        match write {
            AuthWrite::Enabled(is_enabled) => self.is_enabled = *is_enabled,
            AuthWrite::Revision(revision) => self.revision = *revision,
            AuthWrite::User(user) => drop(self.users.insert(user.name.clone(), user.clone())),
            AuthWrite::UserRemoved(name) => drop(self.users.remove(name)),
            AuthWrite::Role(role) => drop(self.roles.insert(role.name.clone(), role.clone())),
            AuthWrite::RoleRemoved(name) => drop(self.roles.remove(name)),
            AuthWrite::TokenIssued { .. } | AuthWrite::TokensInvalidated(_) => {}
        }
    }
}
