//! Who there is while authentication is on: users and roles, as whom each client asks, and who looks after them.
//!
//! Drawn from a stream of its own, for runs of a kind of their own, so that all others are what they were.

use std::sync::Arc;

use detcd_io::entropy::Entropy;
use madsim::task::JoinHandle;

use crate::check::rights::model::ROOT;
use crate::clients::administrator::Administrator;
use crate::clients::context::ClientContext;
use crate::clients::identity::{Identity, Passwords};
use crate::clients::lease;
use crate::clients::restricted::{self, RestrictedClient};
use crate::clients::start::spawn_on_node;
use crate::options::pick;

/// Users and roles of a run.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct UserOptions {
    /// How many users there are besides root.
    pub users: u64,
    /// How many roles.
    pub roles: u64,
    /// The mean of milliseconds between two changes of them; zero for none.
    pub change_millis: u64,
    /// How many seconds a token lives that nobody uses.
    pub token_seconds: u64,
    /// How many clients use leases and watchers as users.
    pub restricted: u64,
}

impl UserOptions {
    /// Those of a seed.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let dice = &mut Entropy::seeded(seed ^ 0x7573_6572_7300);
        Self {
            users: dice.draw(1, 5),
            roles: dice.draw(1, 5),
            change_millis: pick(dice, &[0, 300, 1_000, 1_000, 4_000]),
            token_seconds: pick(dice, &[300, 300, 300, 3]),
            restricted: dice.draw(1, 4),
        }
    }

    /// The name of a user.
    #[must_use]
    pub fn user(number: u64) -> String {
        format!("u{number}")
    }

    /// The name of a role.
    #[must_use]
    pub fn role(number: u64) -> String {
        format!("r{number}")
    }

    /// As whom a client asks. Every third one of the load is root, so that there always is something to read; so is whoever keeps leases of its own, or looks after the store.
    #[must_use]
    pub fn name_of(&self, client: u64) -> String {
        let is_restricted = if client < lease::FIRST { !client.is_multiple_of(3) } else { restricted::FIRST <= client };
        if is_restricted { Self::user(client % self.users) } else { ROOT.to_owned() }
    }
}

/// Users of a run as clients know them. Clones share the passwords.
#[derive(Clone, Debug)]
pub struct Users {
    options: UserOptions,
    passwords: Passwords,
}

impl Users {
    /// Nobody has a password yet.
    #[must_use]
    pub fn new(options: UserOptions) -> Self {
        Self { options, passwords: Passwords::default() }
    }

    /// As whom this client of the load asks. Who is root has a certificate.
    #[must_use]
    pub fn identity_of(&self, client: u64) -> Identity {
        match self.options.name_of(client) {
            name if name == ROOT => Identity::root(),
            name => Identity::user(name, self.passwords.clone()),
        }
    }

    /// Starts the administrator, and those who use leases and watchers as they may.
    #[must_use]
    pub(crate) fn start(&self, context: &Arc<ClientContext>) -> Vec<JoinHandle<()>> {
        let administrator = Administrator::new(&self.options, self.passwords.clone(), context);
        let mut started = vec![spawn_on_node("administrator", (8, 1), administrator.run())];
        for number in 0..self.options.restricted {
            let id = restricted::FIRST + number;
            let client = RestrictedClient::new(id, self.options.name_of(id), context);
            started.push(spawn_on_node(&format!("client {id}"), (9, number + 1), client.run()));
        }
        started
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::quota;

    #[test]
    fn some_clients_of_the_load_may_do_everything_and_all_who_need_to() {
        let options = UserOptions { users: 2, ..UserOptions::draw(1) };
        let names = [0, 1, 2, 3, lease::FIRST, quota::STEWARD, restricted::FIRST, restricted::FIRST + 1];
        let names = names.map(|client| options.name_of(client));
        assert_eq!(names, [ROOT, "u1", "u0", ROOT, ROOT, ROOT, "u0", "u1"]);
    }
}
