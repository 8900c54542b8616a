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

use super::PATIENCE;
use super::context::ClientContext;
use super::identity::{Identity, Passwords};
use super::keys::Keys;
use super::link::Link;
use crate::check::rights::model::ROOT;
use crate::options::pick;
use crate::users::UserOptions;

/// The delay before a retry.
const AGAIN: Duration = Duration::from_millis(100);

/// The administrator of a run.
pub struct Administrator {
    link: Link,
    options: UserOptions,
    keys: Keys,
    passwords: Passwords,
    /// The number of passwords generated so far.
    passwords_made: u64,
    /// Each user's newest password, until it is known to be set.
    unconfirmed: BTreeMap<String, String>,
    dice: Entropy,
    context: Arc<ClientContext>,
}

/// An auth request.
#[derive(Clone, Debug)]
enum Change {
    Enable,
    Disable,
    AddUser(String, String),
    DeleteUser(String),
    NewPassword(String, String),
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
            link: context.link().known_as(Identity::user(ROOT.to_owned(), passwords.clone())),
            options: users.clone(),
            keys: Keys::of(&context.options.load),
            passwords,
            passwords_made: 0,
            unconfirmed: BTreeMap::new(),
            dice: Entropy::seeded(context.options.seed ^ 0x726f_6f74_7300),
            context: Arc::clone(context),
        }
    }

    /// Runs until the fault phase is over or the run is finishing.
    pub async fn run(mut self) {
        let rests = Duration::from_secs(self.context.options.trouble_seconds);
        let began = Instant::now();
        for change in self.beginning() {
            while !self.ask(&change).await {
                if self.context.finish.is_near() {
                    return;
                }
                tokio::time::sleep(AGAIN).await;
            }
        }
        let mut granted: Vec<(String, Permission)> = Vec::new();
        while self.options.change_millis > 0 && began.elapsed() < rests {
            let pause = self.dice.draw(0, 2 * self.options.change_millis);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            self.meddle(&mut granted).await;
        }
        // Always finish with auth enabled.
        while !self.ask(&Change::Enable).await && !self.context.finish.is_near() {
            tokio::time::sleep(AGAIN).await;
        }
    }

    /// The initial changes, ending with enabling auth.
    fn beginning(&mut self) -> Vec<Change> {
        let mut changes = vec![self.add_user(ROOT.to_owned()), Change::GrantRole(ROOT.to_owned(), ROOT.to_owned())];
        for role in 0..self.options.roles {
            changes.push(Change::AddRole(UserOptions::role(role)));
            for _ in 0..self.dice.draw(1, 3) {
                changes.push(Change::Grant(UserOptions::role(role), self.permission()));
            }
        }
        for user in 0..self.options.users {
            changes.push(self.add_user(UserOptions::user(user)));
            for _ in 0..self.dice.draw(1, 2) {
                changes.push(Change::GrantRole(UserOptions::user(user), self.role()));
            }
        }
        changes.push(Change::Enable);
        changes
    }

    /// Makes a random auth change.
    async fn meddle(&mut self, granted: &mut Vec<(String, Permission)>) {
        let (user, role) = (self.user(), self.role());
        let change = match self.dice.draw(0, 99) {
            0..=29 => {
                let permission = self.permission();
                granted.push((role.clone(), permission.clone()));
                Change::Grant(role, permission)
            }
            30..=54 if !granted.is_empty() => {
                let place = self.dice.draw(0, granted.len() as u64 - 1) as usize;
                let (role, permission) = granted.swap_remove(place);
                Change::Revoke(role, permission)
            }
            30..=64 => Change::GrantRole(user, role),
            65..=79 => Change::RevokeRole(user, role),
            80..=87 => {
                let password = self.password(&user);
                Change::NewPassword(user, password)
            }
            88..=93 => return self.replace_user(user).await,
            94..=96 => return self.replace_role(role).await,
            _ => {
                self.ask(&Change::Disable).await;
                tokio::time::sleep(Duration::from_millis(self.dice.draw(0, 500))).await;
                Change::Enable
            }
        };
        self.ask(&change).await;
    }

    /// Deletes a user and creates another with the same name.
    async fn replace_user(&mut self, user: String) {
        self.ask(&Change::DeleteUser(user.clone())).await;
        tokio::time::sleep(Duration::from_millis(self.dice.draw(0, 1_000))).await;
        let (add, role) = (self.add_user(user.clone()), self.role());
        self.ask(&add).await;
        self.ask(&Change::GrantRole(user, role)).await;
    }

    /// Deletes and recreates a role. Its previous holders lose it.
    async fn replace_role(&mut self, role: String) {
        self.ask(&Change::DeleteRole(role.clone())).await;
        let (user, permission) = (self.user(), self.permission());
        for change in
            [Change::AddRole(role.clone()), Change::Grant(role.clone(), permission), Change::GrantRole(user, role)]
        {
            self.ask(&change).await;
        }
    }

    fn user(&mut self) -> String {
        UserOptions::user(self.dice.draw(0, self.options.users - 1))
    }

    fn role(&mut self) -> String {
        UserOptions::role(self.dice.draw(0, self.options.roles - 1))
    }

    fn add_user(&mut self, user: String) -> Change {
        let password = self.password(&user);
        Change::AddUser(user, password)
    }

    /// Returns a password that clients may try from now on. A new one is generated only once the previous one is
    /// confirmed. Otherwise an outage would leave clients with a dozen passwords to try, one login at a time.
    fn password(&mut self, user: &str) -> String {
        if let Some(password) = self.unconfirmed.get(user) {
            return password.clone();
        }
        self.passwords_made += 1;
        let password = format!("{user}:{}", self.passwords_made);
        self.passwords.add(user, password.clone());
        self.unconfirmed.insert(user.to_owned(), password.clone());
        password
    }

    /// A permission on one key, a range, an open-ended range or all keys.
    fn permission(&mut self) -> Permission {
        let (key, other) = (self.keys.draw(&mut self.dice), self.keys.draw(&mut self.dice));
        let (key, range_end) = match self.dice.draw(0, 9) {
            0..=2 => (key, Bytes::new()),
            3..=5 if key != other => (key.clone().min(other.clone()), key.max(other)),
            6 => (key, Bytes::from_static(b"\0")),
            7 => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
            _ => (Bytes::from_static(b"k"), Bytes::from_static(b"l")),
        };
        let kind = pick(&mut self.dice, &[Type::Read, Type::Write, Type::Readwrite, Type::Readwrite]);
        Permission { perm_type: kind.into(), key, range_end }
    }

    /// Sends a change. Returns whether it got a definite response, which may be a rejection.
    async fn ask(&mut self, change: &Change) -> bool {
        let answered = tokio::time::timeout(PATIENCE, self.send(change)).await;
        if let (Ok(Ok(())), Change::AddUser(user, _) | Change::NewPassword(user, _)) = (&answered, change) {
            self.unconfirmed.remove(user);
        }
        let is_answered = match &answered {
            Ok(Ok(())) => true,
            Ok(Err(status)) => matches!(status.code(), Code::FailedPrecondition | Code::InvalidArgument),
            Err(_) => false,
        };
        self.context.trace.note(&[u64::from(is_answered)], || format!("administrator: {change:?} {answered:?}"));
        is_answered
    }

    async fn send(&self, change: &Change) -> Result<(), Status> {
        let link = &self.link;
        match change.clone() {
            Change::Enable => link.auth_enable(&pb::AuthEnableRequest {}).await.map(drop),
            Change::Disable => link.auth_disable(&pb::AuthDisableRequest {}).await.map(drop),
            Change::AddUser(name, password) => {
                let request = pb::AuthUserAddRequest { name, password, ..pb::AuthUserAddRequest::default() };
                link.user_add(&request).await.map(drop)
            }
            Change::DeleteUser(name) => link.user_delete(&pb::AuthUserDeleteRequest { name }).await.map(drop),
            Change::NewPassword(name, password) => {
                let hashed_password = String::new();
                let request = pb::AuthUserChangePasswordRequest { name, password, hashed_password };
                link.user_change_password(&request).await.map(drop)
            }
            Change::GrantRole(user, role) => {
                link.user_grant_role(&pb::AuthUserGrantRoleRequest { user, role }).await.map(drop)
            }
            Change::RevokeRole(name, role) => {
                link.user_revoke_role(&pb::AuthUserRevokeRoleRequest { name, role }).await.map(drop)
            }
            Change::AddRole(name) => link.role_add(&pb::AuthRoleAddRequest { name }).await.map(drop),
            Change::DeleteRole(role) => link.role_delete(&pb::AuthRoleDeleteRequest { role }).await.map(drop),
            Change::Grant(name, permission) => {
                let request = pb::AuthRoleGrantPermissionRequest { name, perm: Some(permission) };
                link.role_grant_permission(&request).await.map(drop)
            }
            Change::Revoke(role, Permission { key, range_end, .. }) => {
                let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
                link.role_revoke_permission(&request).await.map(drop)
            }
        }
    }
}
