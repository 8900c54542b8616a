//! Users, roles and client identities for runs with authentication enabled.
//!
//! They are drawn from a separate RNG stream, and only for their own run kind, so seeds of other kinds are unaffected.

use std::sync::Arc;

use madsim::task::JoinHandle;

use crate::clients::administrator::Administrator;
use crate::clients::context::ClientContext;
use crate::clients::identity::{Identity, Passwords};
use crate::clients::restricted::RestrictedClient;
use crate::clients::start::spawn_on_node;
use crate::scenario::users::{ROOT, UserOptions};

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
        let mut tasks = vec![spawn_on_node("administrator", 8, 1, administrator.run())];
        for number in 0..self.options.restricted {
            let id = crate::scenario::users::FIRST_RESTRICTED_CLIENT + number;
            let client = RestrictedClient::new(id, self.options.user_of_client(id), context);
            tasks.push(spawn_on_node(&format!("client {id}"), 9, number + 1, client.run()));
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
        let names = [
            0,
            1,
            2,
            3,
            crate::scenario::users::FIRST_LEASE_CLIENT,
            quota::QUOTA_CLIENT_ID,
            crate::scenario::users::FIRST_RESTRICTED_CLIENT,
            crate::scenario::users::FIRST_RESTRICTED_CLIENT + 1,
        ];
        let names = names.map(|client| options.user_of_client(client));
        assert_eq!(names, [ROOT, "u1", "u0", ROOT, ROOT, ROOT, "u0", "u1"]);
    }
}
