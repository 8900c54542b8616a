//! Classifies commands for metrics: etcd's names for the internal requests, and the operations within a request.

use detcd_core::command::{AuthCommand, Command};
use detcd_core::reply::{OpReply, Reply, TxnReply};

use crate::codec::entry::Field;

/// Declares the command types and their names.
macro_rules! ops {
    ($($name:ident),* $(,)?) => {
        /// A command type, usable as an array index.
        #[derive(Clone, Copy, Debug, Eq, PartialEq)]
        #[expect(missing_docs, reason = "the variants are named after the requests")]
        pub enum Op { $($name),* }

        /// Their names, in the order of [`Op`].
        pub const NAMES: &[&str] = &[$(stringify!($name)),*];
    };
}

ops! {
    Put, DeleteRange, Txn, Range, Compaction, LeaseGrant, LeaseRevoke, LeaseCheckpoint, Alarm, ClusterVersionSet, ClusterMemberAttrSet,
    DowngradeInfoSet, DowngradeVersionTest, AuthEnable, AuthDisable, AuthStatus, Authenticate, AuthUserAdd, AuthUserDelete, AuthUserGet,
    AuthUserChangePassword, AuthUserGrantRole, AuthUserRevokeRole, AuthUserList, AuthRoleList, AuthRoleAdd, AuthRoleDelete, AuthRoleGet,
    AuthRoleGrantPermission, AuthRoleRevokePermission,
}

impl Op {
    /// A command's type, and the number of range reads that precede it: a standalone put or delete may read the
    /// previous value.
    pub(crate) fn of(command: &Command) -> (Self, u64) {
        match command {
            Command::Put(put) => (Self::Put, u64::from(put.prev_kv || put.ignore_value || put.ignore_lease)),
            Command::DeleteRange(delete) => (Self::DeleteRange, u64::from(delete.prev_kv)),
            Command::Compaction(_) => (Self::Compaction, 0),
            Command::Txn(_) => (Self::Txn, 0),
            Command::Range(_) => (Self::Range, 0),
            Command::LeaseGrant(_) => (Self::LeaseGrant, 0),
            Command::LeaseRevoke(_) => (Self::LeaseRevoke, 0),
            Command::LeaseCheckpoint(_) => (Self::LeaseCheckpoint, 0),
            Command::Alarm(_) => (Self::Alarm, 0),
            Command::Auth(command) => (Self::of_auth(command), 0),
            Command::ClusterVersionSet(_) => (Self::ClusterVersionSet, 0),
            Command::ClusterMemberAttrSet(_) => (Self::ClusterMemberAttrSet, 0),
            Command::DowngradeInfoSet(_) => (Self::DowngradeInfoSet, 0),
            Command::DowngradeVersionTest(_) => (Self::DowngradeVersionTest, 0),
        }
    }

    const fn of_auth(command: &AuthCommand) -> Self {
        match command {
            AuthCommand::Enable => Self::AuthEnable,
            AuthCommand::Disable => Self::AuthDisable,
            AuthCommand::Status => Self::AuthStatus,
            AuthCommand::Authenticate { .. } => Self::Authenticate,
            AuthCommand::UserAdd(_) => Self::AuthUserAdd,
            AuthCommand::UserDelete { .. } => Self::AuthUserDelete,
            AuthCommand::UserGet { .. } => Self::AuthUserGet,
            AuthCommand::UserChangePassword(_) => Self::AuthUserChangePassword,
            AuthCommand::UserGrantRole { .. } => Self::AuthUserGrantRole,
            AuthCommand::UserRevokeRole { .. } => Self::AuthUserRevokeRole,
            AuthCommand::UserList => Self::AuthUserList,
            AuthCommand::RoleList => Self::AuthRoleList,
            AuthCommand::RoleAdd { .. } => Self::AuthRoleAdd,
            AuthCommand::RoleDelete { .. } => Self::AuthRoleDelete,
            AuthCommand::RoleGet { .. } => Self::AuthRoleGet,
            AuthCommand::RoleGrantPermission(_) => Self::AuthRoleGrantPermission,
            AuthCommand::RoleRevokePermission(_) => Self::AuthRoleRevokePermission,
        }
    }
}

impl From<Field> for Op {
    fn from(field: Field) -> Self {
        match field {
            Field::Put => Self::Put,
            Field::DeleteRange => Self::DeleteRange,
            Field::Txn => Self::Txn,
            Field::Compaction => Self::Compaction,
            Field::Alarm => Self::Alarm,
            Field::LeaseGrant => Self::LeaseGrant,
            Field::LeaseRevoke => Self::LeaseRevoke,
            Field::LeaseCheckpoint => Self::LeaseCheckpoint,
            Field::AuthEnable => Self::AuthEnable,
            Field::AuthDisable => Self::AuthDisable,
            Field::Authenticate => Self::Authenticate,
            Field::AuthStatus => Self::AuthStatus,
            Field::AuthUserAdd => Self::AuthUserAdd,
            Field::AuthUserDelete => Self::AuthUserDelete,
            Field::AuthUserGet => Self::AuthUserGet,
            Field::AuthUserChangePassword => Self::AuthUserChangePassword,
            Field::AuthUserGrantRole => Self::AuthUserGrantRole,
            Field::AuthUserRevokeRole => Self::AuthUserRevokeRole,
            Field::AuthUserList => Self::AuthUserList,
            Field::AuthRoleList => Self::AuthRoleList,
            Field::AuthRoleAdd => Self::AuthRoleAdd,
            Field::AuthRoleDelete => Self::AuthRoleDelete,
            Field::AuthRoleGet => Self::AuthRoleGet,
            Field::AuthRoleGrantPermission => Self::AuthRoleGrantPermission,
            Field::AuthRoleRevokePermission => Self::AuthRoleRevokePermission,
            Field::ClusterVersionSet => Self::ClusterVersionSet,
            Field::ClusterMemberAttrSet => Self::ClusterMemberAttrSet,
            Field::DowngradeInfoSet => Self::DowngradeInfoSet,
        }
    }
}

/// The number of executed operations, by type.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Operations {
    pub ranges: u64,
    pub puts: u64,
    pub deletes: u64,
}

impl Operations {
    /// Counts the operations in `reply`.
    #[must_use]
    pub fn of_reply(reply: &Reply) -> Self {
        match reply {
            Reply::Put(_) => Self { puts: 1, ..Self::default() },
            Reply::DeleteRange(_) => Self { deletes: 1, ..Self::default() },
            Reply::Range(_) => Self { ranges: 1, ..Self::default() },
            Reply::Txn(reply) => Self::of_txn(reply),
            Reply::LeaseGrant(_)
            | Reply::Members(_)
            | Reply::Alarms(_)
            | Reply::AuthStatus { .. }
            | Reply::Names(_)
            | Reply::Permissions(_)
            | Reply::Empty => Self::default(),
        }
    }

    /// Counts the operations in a transaction, recursively. The depth is limited by the message decoder.
    #[must_use]
    pub fn of_txn(reply: &TxnReply) -> Self {
        let mut total = Self::default();
        for response in &reply.responses {
            match response {
                OpReply::Range(_) => total.ranges += 1,
                OpReply::Put(_) => total.puts += 1,
                OpReply::DeleteRange(_) => total.deletes += 1,
                OpReply::Txn(inner) => {
                    let inner = Self::of_txn(inner);
                    total.ranges += inner.ranges;
                    total.puts += inner.puts;
                    total.deletes += inner.deletes;
                }
                OpReply::Empty => {}
            }
        }
        total
    }

    /// The total over all types.
    #[must_use]
    pub const fn sum(self) -> u64 {
        self.ranges + self.puts + self.deletes
    }
}

#[cfg(test)]
mod tests {
    use detcd_core::reply::{DeleteRangeReply, PutReply};

    use super::*;

    #[test]
    fn op_names_match_discriminants() {
        assert_eq!(NAMES[Op::LeaseRevoke as usize], "LeaseRevoke");
        assert_eq!(NAMES[Op::AuthRoleRevokePermission as usize], "AuthRoleRevokePermission");
        assert_eq!(NAMES.len(), Op::AuthRoleRevokePermission as usize + 1);
    }

    #[test]
    fn operations_in_nested_txns_are_counted() {
        let put = || OpReply::Put(PutReply { revision: 2, prev: None });
        let inner = TxnReply { revision: 0, succeeded: false, responses: vec![put(), OpReply::Empty] };
        let delete = OpReply::DeleteRange(DeleteRangeReply { revision: 2, deleted: 3, prev: Vec::new() });
        let outer = TxnReply { revision: 2, succeeded: true, responses: vec![put(), OpReply::Txn(inner), delete] };
        let counts = Operations::of_reply(&Reply::Txn(outer));
        assert_eq!((counts, counts.sum()), (Operations { ranges: 0, puts: 2, deletes: 1 }, 3));
    }
}
