//! The options of a run with authentication.

use detcd_io::entropy::Entropy;

use crate::random::pick;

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
    /// Every third workload client is root, so that there is always data to read. Lease, lock and maintenance clients
    /// are also root.
    #[must_use]
    pub fn user_of_client(&self, client: u64) -> String {
        let is_restricted = if client < FIRST_LEASE_CLIENT {
            !client.is_multiple_of(3)
        } else {
            (FIRST_RESTRICTED_CLIENT..FIRST_LOCK_CLIENT).contains(&client)
        };
        if is_restricted { Self::user_name(client % self.users) } else { ROOT.to_owned() }
    }
}

/// Name of the superuser and of the superuser role.
pub const ROOT: &str = "root";

/// The ID of the first lease client.
pub const FIRST_LEASE_CLIENT: u64 = 100;

/// The ID of the first restricted client.
pub const FIRST_RESTRICTED_CLIENT: u64 = 400;

/// The ID of the first lock client.
pub const FIRST_LOCK_CLIENT: u64 = 500;

/// The ID of the client that sets and removes a prefix quota.
pub const PREFIX_QUOTA_CLIENT: u64 = 900;

/// The ID of the first client of a flood.
pub const FIRST_FLOOD_CLIENT: u64 = 10_000;
