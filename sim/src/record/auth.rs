//! What clients observed about their permissions.

use crate::record::leases::Span;
use crate::record::needs::Requirement;

/// Which auth state a request is checked against.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum AuthView {
    /// A state that includes everything committed at request time.
    Linearizable,
    /// The applied state of the member in this slot.
    Local(usize),
}

/// The outcome of a request, as far as auth is concerned.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum AuthOutcome {
    /// The request was served. For a read, holds the revision in the response header.
    Served(Option<i64>),
    /// [`PERMISSION_DENIED`].
    Denied,
    /// [`AUTH_FAILED`].
    AuthFailed,
    /// [`AUTH_OLD_REVISION`].
    OldRevision,
}

impl AuthOutcome {
    /// Classifies an error message. Returns `None` if it is not an auth error.
    #[must_use]
    pub fn from_error(text: &str) -> Option<Self> {
        match text {
            PERMISSION_DENIED => Some(Self::Denied),
            AUTH_FAILED => Some(Self::AuthFailed),
            AUTH_OLD_REVISION => Some(Self::OldRevision),
            _ => None,
        }
    }
}

/// A user's request and its observed auth outcome.
#[derive(Clone, Debug)]
pub struct AuthObservation {
    pub user: String,
    /// The permissions that the request requires.
    pub needs: Vec<Requirement>,
    pub view: AuthView,
    /// From request to response.
    pub time: Span,
    pub outcome: AuthOutcome,
    /// The index of the entry that issued the presented token, if the token's validity is to be checked.
    pub token: Option<u64>,
}

/// The error for a missing permission.
pub const PERMISSION_DENIED: &str = "etcdserver: permission denied";

/// The error for a wrong password or an unknown user.
pub const AUTH_FAILED: &str = "etcdserver: authentication failed, invalid user ID or password";

/// The error for a request that was authorized before the auth store changed.
pub const AUTH_OLD_REVISION: &str = "etcdserver: revision of auth store is old";
