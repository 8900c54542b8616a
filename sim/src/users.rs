//! Users, roles and client identities for runs with authentication enabled.
//!
//! They are drawn from a separate RNG stream, and only for their own run kind, so seeds of other kinds are unaffected.

use std::sync::Arc;

use detcd_io::entropy::Entropy;
use madsim::task::JoinHandle;

use crate::check::permissions::model::ROOT;
use crate::clients::administrator::Administrator;
use crate::clients::context::ClientContext;
use crate::clients::identity::{Identity, Passwords};
use crate::clients::lease;
use crate::clients::restricted::{self, RestrictedClient};
use crate::clients::start::spawn_on_node;
use crate::options::pick;

/// The users and roles of a run.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct UserOptions {
    /// Number of users, excluding root.
    pub users: u64,
    /// Number of roles.
    pub roles: u64,
    /// Mean interval between changes to users and roles, in milliseconds. Zero disables changes.
    pub change_millis: u64,
    /// TTL of an unused token, in seconds.
    pub token_seconds: u64,
    /// Number of clients that use leases and watchers as non-root users.
    pub restricted: u64,
}

impl UserOptions {
    /// Derives the options from `seed`.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let rng = &mut Entropy::seeded(seed ^ 0x7573_6572_7300);
        Self {
            users: rng.draw(1, 5),
            roles: rng.draw(1, 5),
            change_millis: pick(rng, &[0, 300, 1_000, 1_000, 4_000]),
            token_seconds: pick(rng, &[300, 300, 300, 3]),
            restricted: rng.draw(1, 4),
        }
    }

    #[must_use]
    pub fn user_name(number: u64) -> String {
        format!("u{number}")
    }

    #[must_use]
    pub fn role_name(number: u64) -> String {
        format!("r{number}")
    }

    /// Returns the user that `client` authenticates as.
    ///
    /// Every third workload client is root, so that there is always data to read. Lease holders and maintenance clients
    /// are also root.
    #[must_use]
    pub fn user_of_client(&self, client: u64) -> String {
        let is_restricted =
            if client < lease::FIRST_ID { !client.is_multiple_of(3) } else { restricted::FIRST_ID <= client };
        if is_restricted { Self::user_name(client % self.users) } else { ROOT.to_owned() }
    }
}

/// The client-side view of a run's users. Clones share the passwords.
#[derive(Clone, Debug)]
pub struct Users {
    options: UserOptions,
    passwords: Passwords,
}

impl Users {
    /// No user has a password initially.
    #[must_use]
    pub fn new(options: UserOptions) -> Self {
        Self { options, passwords: Passwords::default() }
    }

    /// Returns the identity of a workload client. Root authenticates with a certificate.
    #[must_use]
    pub fn identity_of(&self, client: u64) -> Identity {
        match self.options.user_of_client(client) {
            name if name == ROOT => Identity::root(),
            name => Identity::user(name, self.passwords.clone()),
        }
    }

    /// Starts the administrator and the restricted clients, which use leases and watchers subject to RBAC.
    #[must_use]
    pub(crate) fn start(&self, context: &Arc<ClientContext>) -> Vec<JoinHandle<()>> {
        let administrator = Administrator::new(&self.options, self.passwords.clone(), context);
        let mut tasks = vec![spawn_on_node("administrator", (8, 1), administrator.run())];
        for number in 0..self.options.restricted {
            let id = restricted::FIRST_ID + number;
            let client = RestrictedClient::new(id, self.options.user_of_client(id), context);
            tasks.push(spawn_on_node(&format!("client {id}"), (9, number + 1), client.run()));
        }
        tasks
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::quota;

    #[test]
    fn every_third_workload_client_and_privileged_clients_are_root() {
        let options = UserOptions { users: 2, ..UserOptions::draw(1) };
        let names =
            [0, 1, 2, 3, lease::FIRST_ID, quota::QUOTA_CLIENT_ID, restricted::FIRST_ID, restricted::FIRST_ID + 1];
        let names = names.map(|client| options.user_of_client(client));
        assert_eq!(names, [ROOT, "u1", "u0", ROOT, ROOT, ROOT, "u0", "u1"]);
    }
}
