//! The leases, users and roles of a store, in a form that is equal on all members at one index.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use detcd_io::fault::Fault;
use detcd_io::store::buckets::Bucket;
use detcd_io::store::leases::decode_lease;
use detcd_proto::authpb;
use prost::Message as _;

use crate::offline::source::Source;

/// Each member raises a short TTL to 1.5 times its own election timeout, which is at most 50 s.
const LARGEST_MIN_TTL_SECONDS: i64 = 75;

#[derive(Default)]
pub(super) struct Settings {
    /// A lease's granted TTL, a user's roles, or a role's permissions.
    pub(super) details: BTreeMap<(Bucket, Vec<u8>), BTreeSet<Vec<u8>>>,
    /// These can differ in one history: in old versions of etcd, each member hashed a password with its own salt.
    pub(super) password_hashes: Vec<Bytes>,
}

impl Settings {
    pub(super) fn of(store: &Source) -> Result<Self, Fault> {
        let mut settings = Self::default();
        for bucket in [Bucket::Lease, Bucket::AuthUsers, Bucket::AuthRoles] {
            store.scan(bucket.name(), &mut |key, row| {
                settings.add(bucket, key, row).map_err(|cause| store.corrupt(&cause))
            })?;
        }
        Ok(settings)
    }

    fn add(&mut self, bucket: Bucket, key: &[u8], row: &[u8]) -> Result<(), String> {
        let details = if bucket == Bucket::Lease {
            [decode_lease(key, row)?.ttl.max(LARGEST_MIN_TTL_SECONDS).to_be_bytes().to_vec()].into()
        } else if bucket == Bucket::AuthUsers {
            let user = authpb::User::decode(row).map_err(|error| error.to_string())?;
            self.password_hashes.push(user.password);
            user.roles.into_iter().map(String::into_bytes).collect()
        } else {
            let role = authpb::Role::decode(row).map_err(|error| error.to_string())?;
            role.key_permission.iter().map(authpb::Permission::encode_to_vec).collect()
        };
        self.details.insert((bucket, key.to_vec()), details);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use detcd_proto::leasepb::Lease;

    use super::*;

    #[test]
    fn leases_differ_only_in_a_ttl_that_no_member_would_raise() {
        let details = |ttl, remaining_ttl| {
            let mut settings = Settings::default();
            let row = Lease { id: 7, ttl, remaining_ttl }.encode_to_vec();
            settings.add(Bucket::Lease, &7_i64.to_be_bytes(), &row).unwrap();
            settings.details
        };
        assert_eq!(details(2, 0), details(75, 0));
        assert_eq!(details(6000, 0), details(6000, 300));
        assert_ne!(details(6000, 0), details(60, 0));
    }
}
