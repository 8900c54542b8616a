//! The root client: creates users and roles, enables auth, and changes permissions throughout the fault phase.
//!
//! It retries the initial setup until it gets a response, and ignores the outcome of later changes: the oracle reads
//! their effect from the Raft log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_io::entropy::Entropy;
use detcd_proto::authpb::Permission;
use detcd_proto::authpb::permission::Type;
use detcd_proto::etcdserverpb as pb;
use madsim::time::Instant;
use tonic::{Code, Status};

use super::REQUEST_TIMEOUT;
use super::context::ClientContext;
use super::identity::{Identity, Passwords};
use super::keys::Keys;
use super::link::Link;
use crate::random::pick;
use crate::scenario::users::{ROOT, UserOptions};

/// The delay before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The administrator of a run.
pub struct Administrator {
    link: Link,
    options: UserOptions,
    keys: Keys,
    passwords: Passwords,
    /// The number of passwords generated so far.
    password_count: u64,
    /// Each user's newest password, until it is known to be set.
    unconfirmed: BTreeMap<String, String>,
    rng: Entropy,
    context: Arc<ClientContext>,
}

/// An auth request.
#[derive(Clone, Debug)]
enum AuthChange {
    Enable,
    Disable,
    AddUser(String, String),
    DeleteUser(String),
    ChangePassword(String, String),
    GrantRole(String, String),
    RevokeRole(String, String),
    AddRole(String),
    DeleteRole(String),
    Grant(String, Permission),
    Revoke(String, Permission),
}

impl Administrator {
    /// Creates the administrator, which publishes the passwords that it sets in `passwords`.
    #[must_use]
    pub fn new(users: &UserOptions, passwords: Passwords, context: &Arc<ClientContext>) -> Self {
        Self {
            link: context.link().with_identity(Identity::user(ROOT.to_owned(), passwords.clone())),
            options: users.clone(),
            keys: Keys::from_load(&context.options.load),
            passwords,
            password_count: 0,
            unconfirmed: BTreeMap::new(),
            rng: Entropy::seeded(context.options.seed ^ 0x726f_6f74_7300),
            context: Arc::clone(context),
        }
    }

    /// Runs until the fault phase is over or the run is finishing.
    pub async fn run(mut self) {
        let fault_duration = Duration::from_secs(self.context.options.fault_seconds);
        let started = Instant::now();
        for change in self.setup_changes() {
            while !self.submit(&change).await {
                if self.context.shutdown.is_requested() {
                    return;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        let mut grants: Vec<(String, Permission)> = Vec::new();
        while self.options.change_millis > 0 && started.elapsed() < fault_duration {
            let pause = self.rng.draw(0, 2 * self.options.change_millis);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            self.make_random_change(&mut grants).await;
        }
        // Always finish with auth enabled.
        while !self.submit(&AuthChange::Enable).await && !self.context.shutdown.is_requested() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// The initial changes, ending with enabling auth.
    fn setup_changes(&mut self) -> Vec<AuthChange> {
        let mut changes = vec![self.add_user(ROOT.to_owned()), AuthChange::GrantRole(ROOT.to_owned(), ROOT.to_owned())];
        for role in 0..self.options.roles {
            changes.push(AuthChange::AddRole(UserOptions::role_name(role)));
            for _ in 0..self.rng.draw(1, 3) {
                changes.push(AuthChange::Grant(UserOptions::role_name(role), self.random_permission()));
            }
        }
        for user in 0..self.options.users {
            changes.push(self.add_user(UserOptions::user_name(user)));
            for _ in 0..self.rng.draw(1, 2) {
                changes.push(AuthChange::GrantRole(UserOptions::user_name(user), self.random_role()));
            }
        }
        changes.push(AuthChange::Enable);
        changes
    }

    /// Makes a random auth change.
    async fn make_random_change(&mut self, grants: &mut Vec<(String, Permission)>) {
        let (user, role) = (self.random_user(), self.random_role());
        let change = match self.rng.draw(0, 99) {
            0..=29 => {
                let permission = self.random_permission();
                grants.push((role.clone(), permission.clone()));
                AuthChange::Grant(role, permission)
            }
            30..=54 if !grants.is_empty() => {
                let index = self.rng.draw(0, grants.len() as u64 - 1) as usize;
                let (role, permission) = grants.swap_remove(index);
                AuthChange::Revoke(role, permission)
            }
            30..=64 => AuthChange::GrantRole(user, role),
            65..=79 => AuthChange::RevokeRole(user, role),
            80..=87 => {
                let password = self.next_password(&user);
                AuthChange::ChangePassword(user, password)
            }
            88..=93 => return self.replace_user(user).await,
            94..=96 => return self.replace_role(role).await,
            _ => {
                self.submit(&AuthChange::Disable).await;
                tokio::time::sleep(Duration::from_millis(self.rng.draw(0, 500))).await;
                AuthChange::Enable
            }
        };
        self.submit(&change).await;
    }

    /// Deletes a user and creates another with the same name.
    async fn replace_user(&mut self, user: String) {
        self.submit(&AuthChange::DeleteUser(user.clone())).await;
        tokio::time::sleep(Duration::from_millis(self.rng.draw(0, 1_000))).await;
        let add = self.add_user(user.clone());
        let role = self.random_role();
        self.submit(&add).await;
        self.submit(&AuthChange::GrantRole(user, role)).await;
    }

    /// Deletes and recreates a role. Its previous holders lose it.
    async fn replace_role(&mut self, role: String) {
        self.submit(&AuthChange::DeleteRole(role.clone())).await;
        let (user, permission) = (self.random_user(), self.random_permission());
        for change in [
            AuthChange::AddRole(role.clone()),
            AuthChange::Grant(role.clone(), permission),
            AuthChange::GrantRole(user, role),
        ] {
            self.submit(&change).await;
        }
    }

    fn random_user(&mut self) -> String {
        UserOptions::user_name(self.rng.draw(0, self.options.users - 1))
    }

    fn random_role(&mut self) -> String {
        UserOptions::role_name(self.rng.draw(0, self.options.roles - 1))
    }

    fn add_user(&mut self, user: String) -> AuthChange {
        let password = self.next_password(&user);
        AuthChange::AddUser(user, password)
    }

    /// Returns a password that clients may try from now on. A new one is generated only once the previous one is
    /// confirmed. Otherwise an outage would leave clients with a dozen passwords to try, one login at a time.
    fn next_password(&mut self, user: &str) -> String {
        if let Some(password) = self.unconfirmed.get(user) {
            return password.clone();
        }
        self.password_count += 1;
        let password = format!("{user}:{}", self.password_count);
        self.passwords.add(user, password.clone());
        self.unconfirmed.insert(user.to_owned(), password.clone());
        password
    }

    /// A permission on one key, a range, an open-ended range or all keys.
    fn random_permission(&mut self) -> Permission {
        let (key, other) = (self.keys.draw(&mut self.rng), self.keys.draw(&mut self.rng));
        let (key, range_end) = match self.rng.draw(0, 9) {
            0..=2 => (key, Bytes::new()),
            3..=5 if key != other => (key.clone().min(other.clone()), key.max(other)),
            6 => (key, Bytes::from_static(b"\0")),
            7 => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
            _ => (Bytes::from_static(b"k"), Bytes::from_static(b"l")),
        };
        let perm_type = pick(&mut self.rng, &[Type::Read, Type::Write, Type::Readwrite, Type::Readwrite]);
        Permission { perm_type: perm_type.into(), key, range_end }
    }

    /// Sends a change. Returns whether it got a definite response, which may be a rejection.
    async fn submit(&mut self, change: &AuthChange) -> bool {
        let result = tokio::time::timeout(REQUEST_TIMEOUT, self.send(change)).await;
        if let (Ok(Ok(())), AuthChange::AddUser(user, _) | AuthChange::ChangePassword(user, _)) = (&result, change) {
            self.unconfirmed.remove(user);
        }
        let is_definite = match &result {
            Ok(Ok(())) => true,
            Ok(Err(status)) => matches!(status.code(), Code::FailedPrecondition | Code::InvalidArgument),
            Err(_) => false,
        };
        self.context.trace.log_values(&[u64::from(is_definite)], || format!("administrator: {change:?} {result:?}"));
        is_definite
    }

    async fn send(&self, change: &AuthChange) -> Result<(), Status> {
        let link = &self.link;
        match change.clone() {
            AuthChange::Enable => link.auth_enable(&pb::AuthEnableRequest {}).await.map(drop),
            AuthChange::Disable => link.auth_disable(&pb::AuthDisableRequest {}).await.map(drop),
            AuthChange::AddUser(name, password) => {
                let request = pb::AuthUserAddRequest { name, password, ..pb::AuthUserAddRequest::default() };
                link.user_add(&request).await.map(drop)
            }
            AuthChange::DeleteUser(name) => link.user_delete(&pb::AuthUserDeleteRequest { name }).await.map(drop),
            AuthChange::ChangePassword(name, password) => {
                let hashed_password = String::new();
                let request = pb::AuthUserChangePasswordRequest { name, password, hashed_password };
                link.user_change_password(&request).await.map(drop)
            }
            AuthChange::GrantRole(user, role) => {
                link.user_grant_role(&pb::AuthUserGrantRoleRequest { user, role }).await.map(drop)
            }
            AuthChange::RevokeRole(name, role) => {
                link.user_revoke_role(&pb::AuthUserRevokeRoleRequest { name, role }).await.map(drop)
            }
            AuthChange::AddRole(name) => link.role_add(&pb::AuthRoleAddRequest { name }).await.map(drop),
            AuthChange::DeleteRole(role) => link.role_delete(&pb::AuthRoleDeleteRequest { role }).await.map(drop),
            AuthChange::Grant(name, permission) => {
                let request = pb::AuthRoleGrantPermissionRequest { name, perm: Some(permission) };
                link.role_grant_permission(&request).await.map(drop)
            }
            AuthChange::Revoke(role, Permission { key, range_end, .. }) => {
                let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
                link.role_revoke_permission(&request).await.map(drop)
            }
        }
    }
}
