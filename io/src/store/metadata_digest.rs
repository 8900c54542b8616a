//! Digests of the leases, users and roles, with which members compare what no revision covers.

use detcd_core::ids::{Index, MemberId};
use serde::{Deserialize, Serialize};

use super::Store;
use super::auth::{encode_role, encode_user};
use super::backend::Backend;
use super::buckets::Bucket;
use super::checked::row::checksum;

/// An entry that lists the alarms of this member makes every member record its digest. In etcd, it changes nothing.
pub const RECORDING_MEMBER: MemberId = MemberId(u64::MAX);

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct MetadataDigest {
    pub leases: u64,
    pub auth: u64,
}

impl<B: Backend> Store<B> {
    #[must_use]
    pub fn metadata_digest(&self) -> MetadataDigest {
        let state = self.read();
        // Members may differ in whether they persist remaining TTLs.
        let leases =
            state.leases.rows().map(|row| checksum(Bucket::Lease, &row.id.0.to_be_bytes(), &row.ttl.to_be_bytes()));
        let users = state.auth.users().map(|user| checksum(Bucket::AuthUsers, b"", &encode_user(user)));
        let roles = state.auth.roles().map(|role| checksum(Bucket::AuthRoles, b"", &encode_role(role)));
        MetadataDigest {
            leases: leases.fold(0, u64::wrapping_add),
            auth: users.chain(roles).fold(u64::from(state.auth.is_enabled()), u64::wrapping_add),
        }
    }

    /// The digest that was recorded at `index`, or the current one for index zero.
    #[must_use]
    pub fn metadata_digest_at(&self, index: Index) -> Option<MetadataDigest> {
        if index == Index::ZERO {
            return Some(self.metadata_digest());
        }
        self.read().recorded_digest.and_then(|(recorded, digest)| (recorded == index).then_some(digest))
    }

    pub(crate) fn record_metadata_digest(&self, index: Index) {
        let digest = self.metadata_digest();
        self.write().recorded_digest = Some((index, digest));
    }
}
