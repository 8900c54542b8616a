//! Users, roles, and whether authentication is on: what etcd calls its auth store.
//!
//! A plain value, changed only by apply. While authentication is on, every member asks it before it carries a command out, so that what one
//! refuses all refuse. Invariant: the roles of a user are sorted by name, the permissions of a role by their first key.

use alloc::collections::BTreeMap;
use alloc::string::String;

use crate::types::Write;
pub use crate::types::auth::{AuthWrite, Role, User};

mod inverted;
mod order;
mod ranges;

pub(crate) use order::insert as insert_permission;
pub use ranges::is_valid_range;

/// The user, and the role, that may do everything.
pub const ROOT: &str = "root";

/// The store.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct AuthStore {
    is_enabled: bool,
    /// Zero until the cluster has begun one.
    revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
}

/// Who asks for a command, as its entry in the log has it.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct AuthInfo {
    /// The user; empty if nobody was authenticated.
    pub username: String,
    /// The revision of the auth store at which they were checked.
    pub revision: u64,
}

/// What is to be done with a range of keys.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Access {
    /// It is read.
    Read,
    /// It is written.
    Write,
}

impl AuthStore {
    /// Whether authentication is on.
    #[must_use]
    pub const fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Counts the changes.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// A user.
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    /// All users, by name.
    pub fn users(&self) -> impl Iterator<Item = &User> {
        self.users.values()
    }

    /// A role.
    #[must_use]
    pub fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(name)
    }

    /// All roles, by name.
    pub fn roles(&self) -> impl Iterator<Item = &Role> {
        self.roles.values()
    }

    /// Whose name is on what a member asks for by itself.
    #[must_use]
    pub fn as_root(&self) -> AuthInfo {
        if self.is_enabled { AuthInfo { username: ROOT.into(), revision: self.revision } } else { AuthInfo::default() }
    }

    /// Takes in what apply decided.
    pub fn on_write(&mut self, write: &Write) {
        let Write::Auth(write) = write else { return };
        match write {
            AuthWrite::Enabled(is_enabled) => self.is_enabled = *is_enabled,
            AuthWrite::Revision(revision) => self.revision = *revision,
            AuthWrite::User(user) => drop(self.users.insert(user.name.clone(), user.clone())),
            AuthWrite::UserRemoved(name) => drop(self.users.remove(name)),
            AuthWrite::Role(role) => drop(self.roles.insert(role.name.clone(), role.clone())),
            AuthWrite::RoleRemoved(name) => drop(self.roles.remove(name)),
            AuthWrite::TokenGiven { .. } | AuthWrite::TokensVoid(_) => {}
        }
    }
}
