//! Maps errors to the gRPC code and etcd message that clients see.
//!
//! etcd's clients recognise errors by their message, so the messages are part of the protocol. They are listed in
//! `tests/golden/errors.tsv`.

use detcd_core::raft::Refusal;
use detcd_core::reply::Rejected;
use detcd_io::handle::ProposeError;
use tonic::{Code, Status};

/// Request metadata with which a client avoids [`Refused::Diverted`].
pub const SINGLE_ENDPOINT_KEY: &str = "detcd-single-endpoint";
/// Request metadata with which a health check gets [`Refused::Diverted`] whenever other clients would.
pub const HEALTH_PROBE_KEY: &str = "detcd-health-probe";
/// The response metadata in which a member warns about a successful response. `detcdctl` prints it.
pub const WARNING_KEY: &str = "detcd-warning";

/// An error that this member decides locally, as opposed to a rejection by the replicated state machine.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Refused {
    /// The encoded request is larger than `--max-request-bytes`.
    TooLarge,
    /// No leader is known and the client requires one (metadata `hasleader`).
    NoLeader,
    /// A linearizable read or membership request exceeded the request timeout.
    Timeout,
    /// A timeout, where the previous leader failed shortly before this member was elected.
    TimeoutLeaderFailed,
    /// A timeout, where the leader or a quorum was not connected throughout.
    TimeoutConnectionLost,
    /// A proposal found no leader within the request timeout.
    DeadlineExceeded,
    /// A sick member has not started the request. etcd's Go client retries this text even for writes.
    Diverted,
    /// The `client-api-version` metadata is not valid text.
    ClientApiVersion,
    /// The member is stopping.
    Stopped,
    /// The client cancelled its watch stream.
    WatchCanceled,
    /// The member was elected leader, but cannot confirm that it still is.
    NotPrimary,
    /// The request can only be served by the leader.
    NotLeader,
    /// The transferee is not a member, or is a learner.
    BadTransferee,
    /// Too few members have started for this change.
    NotEnoughStarted,
    /// Too few members are connected for this change.
    Unhealthy,
    /// The peer URLs are invalid.
    BadMemberUrls,
    /// A learner cannot be promoted until it has caught up.
    LearnerNotReady,
    /// A learner does not serve this RPC.
    Learner,
    /// The downgrade target is not a valid version.
    DowngradeFormat,
    /// The target of a downgrade is not one minor version below the cluster's.
    DowngradeTarget,
    /// The cluster has not agreed on a version yet.
    NoClusterVersion,
    /// A downgrade is already in progress.
    DowngradeInProcess,
    /// There is no downgrade to cancel.
    NoDowngrade,
    /// The requested action is unknown.
    UnknownMethod,
    /// The key of a lock waiter was deleted.
    SessionExpired,
    /// The caller is not, or is no longer, the leader of the election.
    ElectionNotLeader,
    /// The election has no leader.
    ElectionNoLeader,
    /// An election request lacks its leader key.
    NoLeaderKey,
}

/// The gRPC code and message for a state machine rejection.
#[must_use]
pub const fn rejected(reason: Rejected) -> (Code, &'static str) {
    use Code::{
        DataLoss, FailedPrecondition, InvalidArgument, NotFound, OutOfRange, PermissionDenied, ResourceExhausted,
    };
    use Code::{Unauthenticated, Unimplemented, Unknown};
    match reason {
        Rejected::EmptyKey => (InvalidArgument, "etcdserver: key is not provided"),
        Rejected::KeyNotFound => (InvalidArgument, "etcdserver: key not found"),
        Rejected::ValueProvided => (InvalidArgument, "etcdserver: value is provided"),
        Rejected::LeaseProvided => (InvalidArgument, "etcdserver: lease is provided"),
        Rejected::TooManyOps => (InvalidArgument, "etcdserver: too many operations in txn request"),
        Rejected::DuplicateKey => (InvalidArgument, "etcdserver: duplicate key given in txn request"),
        Rejected::InvalidSortOption => (InvalidArgument, "etcdserver: invalid sort option"),
        Rejected::StreamSort => (Unimplemented, "RangeStream does not support custom sort orders"),
        Rejected::StreamFilter => (Unimplemented, "RangeStream does not support revision filters"),
        Rejected::Compacted => (OutOfRange, "etcdserver: mvcc: required revision has been compacted"),
        Rejected::FutureRevision => (OutOfRange, "etcdserver: mvcc: required revision is a future revision"),
        Rejected::NoSpace => (ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
        Rejected::Corrupt => (DataLoss, "etcdserver: corrupt cluster"),
        Rejected::LeaseNotFound => (NotFound, "etcdserver: requested lease not found"),
        Rejected::LeaseExists => (FailedPrecondition, "etcdserver: lease already exists"),
        Rejected::LeaseTtlTooLarge => (OutOfRange, "etcdserver: too large lease TTL"),
        Rejected::MemberExists => (FailedPrecondition, "etcdserver: member ID already exist"),
        Rejected::MemberNotFound | Rejected::MemberRemoved => (NotFound, "etcdserver: member not found"),
        Rejected::PeerUrlExists => (FailedPrecondition, "etcdserver: Peer URLs already exists"),
        Rejected::MemberNotLearner => (FailedPrecondition, "etcdserver: can only promote a learner member"),
        Rejected::TooManyLearners => (FailedPrecondition, "etcdserver: too many learner members in cluster"),
        Rejected::RootUserNotExist => (FailedPrecondition, "etcdserver: root user does not exist"),
        Rejected::RootRoleNotExist => (FailedPrecondition, "etcdserver: root user does not have root role"),
        Rejected::UserAlreadyExist => (FailedPrecondition, "etcdserver: user name already exists"),
        Rejected::UserEmpty => (InvalidArgument, "etcdserver: user name is empty"),
        Rejected::UserNotFound => (FailedPrecondition, "etcdserver: user name not found"),
        Rejected::RoleAlreadyExist => (FailedPrecondition, "etcdserver: role name already exists"),
        Rejected::RoleNotFound => (FailedPrecondition, "etcdserver: role name not found"),
        Rejected::RoleEmpty => (InvalidArgument, "etcdserver: role name is empty"),
        Rejected::PermissionNotGiven => (InvalidArgument, "etcdserver: permission not given"),
        Rejected::PermissionDenied => (PermissionDenied, "etcdserver: permission denied"),
        Rejected::RoleNotGranted => (FailedPrecondition, "etcdserver: role is not granted to the user"),
        Rejected::PermissionNotGranted => (FailedPrecondition, "etcdserver: permission is not granted to the role"),
        Rejected::AuthNotEnabled => (FailedPrecondition, "etcdserver: authentication is not enabled"),
        Rejected::AuthFailed => (InvalidArgument, "etcdserver: authentication failed, invalid user ID or password"),
        Rejected::VerifyOnly => (Unknown, "auth: token signing attempted with verify-only key"),
        Rejected::NoPasswordUser => (Unknown, "auth: authentication failed, password was given for no password user"),
        Rejected::InvalidAuthToken => (Unauthenticated, "etcdserver: invalid auth token"),
        Rejected::InvalidAuthManagement => (InvalidArgument, "etcdserver: invalid auth management"),
        Rejected::AuthOldRevision => (InvalidArgument, "etcdserver: revision of auth store is old"),
    }
}

/// The gRPC code and message for a local error.
#[must_use]
pub const fn refused(reason: Refused) -> (Code, &'static str) {
    match reason {
        Refused::TooLarge => (Code::InvalidArgument, "etcdserver: request is too large"),
        Refused::NoLeader => (Code::Unavailable, "etcdserver: no leader"),
        Refused::Timeout => (Code::Unavailable, "etcdserver: request timed out"),
        Refused::TimeoutLeaderFailed => {
            (Code::Unavailable, "etcdserver: request timed out, possibly due to previous leader failure")
        }
        Refused::TimeoutConnectionLost => {
            (Code::Unavailable, "etcdserver: request timed out, possibly due to connection lost")
        }
        Refused::DeadlineExceeded => (Code::DeadlineExceeded, "context deadline exceeded"),
        Refused::Diverted => (Code::Unavailable, "there is no connection available"),
        Refused::ClientApiVersion => (Code::InvalidArgument, "etcdserver: invalid client api version"),
        Refused::Stopped => (Code::Unavailable, "etcdserver: server stopped"),
        Refused::WatchCanceled => (Code::Cancelled, "etcdserver: watch canceled"),
        Refused::NotPrimary => (Code::Unknown, "not a primary lessor"),
        Refused::NotLeader => (Code::FailedPrecondition, "etcdserver: not leader"),
        Refused::BadTransferee => (Code::FailedPrecondition, "etcdserver: bad leader transferee"),
        // etcd also returns Unknown here.
        Refused::NotEnoughStarted => {
            (Code::Unknown, "etcdserver: re-configuration failed due to not enough started members")
        }
        Refused::Unhealthy => (Code::Unavailable, "etcdserver: unhealthy cluster"),
        Refused::BadMemberUrls => (Code::InvalidArgument, "etcdserver: given member URLs are invalid"),
        Refused::LearnerNotReady => {
            (Code::FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader")
        }
        Refused::Learner => (Code::FailedPrecondition, "etcdserver: rpc not supported for learner"),
        Refused::DowngradeFormat => (Code::InvalidArgument, "etcdserver: wrong downgrade target version format"),
        Refused::DowngradeTarget => (Code::InvalidArgument, "etcdserver: invalid downgrade target version"),
        Refused::NoClusterVersion => {
            (Code::FailedPrecondition, "etcdserver: cluster version not found during downgrade")
        }
        Refused::DowngradeInProcess => {
            (Code::FailedPrecondition, "etcdserver: cluster has a downgrade job in progress")
        }
        Refused::NoDowngrade => (Code::FailedPrecondition, "etcdserver: no inflight downgrade job"),
        Refused::UnknownMethod => (Code::Unknown, "etcdserver: unknown method"),
        Refused::SessionExpired => (Code::Unknown, "mutex: session is expired"),
        Refused::ElectionNotLeader => (Code::Unknown, "election: not leader"),
        Refused::ElectionNoLeader => (Code::Unknown, "election: no leader"),
        Refused::NoLeaderKey => (Code::Unknown, "\"leader\" field must be provided"),
    }
}

/// The gRPC code and message for a request that got no result from Raft. etcd also returns Unknown for
/// `TooManyRequests`.
#[must_use]
pub const fn propose_error(reason: ProposeError) -> (Code, &'static str) {
    match reason {
        ProposeError::TooManyRequests => (Code::Unknown, "etcdserver: too many requests"),
        ProposeError::NoSpace => rejected(Rejected::NoSpace),
        ProposeError::LeaderChanged | ProposeError::Refused(Refusal::LeaderChanged) => {
            (Code::Unavailable, "etcdserver: leader changed")
        }
        ProposeError::Stopped => refused(Refused::Stopped),
        ProposeError::Refused(Refusal::TooMany) => (Code::Unknown, "etcdserver: too many requests"),
        ProposeError::Refused(Refusal::NoLeader) => refused(Refused::DeadlineExceeded),
        ProposeError::Refused(
            Refusal::NotInTerm | Refusal::Empty | Refusal::Transferring | Refusal::ChangePending | Refusal::JointChange,
        ) => (Code::Unknown, "raft proposal dropped"),
    }
}

/// Builds a status from a code and message.
#[must_use]
pub fn status((code, text): (Code, &'static str)) -> Status {
    Status::new(code, text)
}

/// Response metadata that distinguishes the errors which share etcd's message `database space exceeded`.
pub const CAUSE_KEY: &str = "detcd-cause";
/// The member's disk is full.
pub const CAUSE_DISK_FULL: &str = "disk-full";
/// A prefix has reached its quota.
pub const CAUSE_PREFIX_QUOTA: &str = "prefix-quota";
/// Listed in the errors of a Status response while the disk is full.
pub const DISK_FULL: &str = "etcdserver: disk is full";

/// `database space exceeded`, for a cause other than the backend quota.
#[must_use]
pub fn no_space(cause: &'static str) -> Status {
    let mut status = status(rejected(Rejected::NoSpace));
    status.metadata_mut().insert(CAUSE_KEY, tonic::metadata::MetadataValue::from_static(cause));
    status
}

/// The status of a proposal that was rejected or got no result.
#[must_use]
pub fn from_propose_error(reason: ProposeError) -> Status {
    if reason == ProposeError::NoSpace { no_space(CAUSE_DISK_FULL) } else { status(propose_error(reason)) }
}

impl From<Refused> for Status {
    fn from(reason: Refused) -> Self {
        status(refused(reason))
    }
}
