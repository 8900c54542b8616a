//! Permissions oracle: a request is served exactly when its user has the required permissions.
//!
//! An independent [`model`] follows the log and yields the permissions after each entry. The following must hold:
//!
//! - **Entries.** An entry is executed if and only if its user has the permissions that it [`needs`] at its log
//!   position. A KV entry whose user was resolved before the latest change to users or roles is rejected. This check is
//!   exact, because all members' stores are compared with the same replay.
//! - **Responses.** A response must be valid at some point between request and response. For a linearizable read or a
//!   proposal, that point is after everything committed at request time, so a revocation takes effect once it is
//!   acknowledged. Local operations (serializable reads, watch creation, listing a lease's keys, the permission to
//!   hash) are checked against the member's applied state. That state may be stale, but is no older than at
//!   request time. A response with a revision was authorized while that revision was current.
//! - **Denials.** A denied user lacked the permission at one of those points.
//! - **Tokens.** A token becomes invalid when its user's password changes, its user is deleted, or authentication is
//!   disabled.
//!
//! etcd guarantees no more than this. An existing watcher continues after its user loses permission on its keys, and a
//! partitioned member keeps serving local reads until it learns of a revocation.

pub mod model;

use bytes::Bytes;
use detcd_core::raft::{Entry, EntryKind};
use detcd_core::reply::Rejected;
use detcd_proto::etcdserverpb as pb;
use prost::Message as _;

use self::model::AuthModel;
use super::linear::may_write;
use super::log_progress::LogProgress;
use super::replay::EntryResult;
use super::rows::Rows;
use super::{Invariant, Violation};
use crate::record::auth::{AUTH_FAILED, AUTH_OLD_REVISION, AuthObservation, AuthOutcome, AuthView, PERMISSION_DENIED};
use crate::record::needs::{self, Requirement};
use crate::record::{History, KvRequest, KvResponse, Operation, Outcome};

/// Whether an error is an auth rejection, which means that the request had no effect.
#[must_use]
pub fn is_auth_error(text: &str) -> bool {
    matches!(text, PERMISSION_DENIED | AUTH_FAILED | AUTH_OLD_REVISION)
}

/// The inputs of the permissions oracle.
pub struct AuthContext<'a> {
    /// The committed log.
    pub log: &'a [Entry],
    /// The result of each entry.
    pub results: &'a [EntryResult],
    /// The history of all keys.
    pub rows: &'a Rows,
    /// The commit and applied indexes over time.
    pub progress: &'a LogProgress,
}

/// Checks the log and the clients' responses. `name_of` maps a workload client to its user name.
///
/// # Errors
/// The first request that was served without permission, or denied despite it.
pub fn check(context: &AuthContext<'_>, history: &History, name_of: impl Fn(u64) -> String) -> Result<(), Violation> {
    let timeline = AuthTimeline::from_log(context)?;
    for operation in &history.operations {
        let user = name_of(operation.client);
        let violation = |message: String| {
            let Operation { client, invoked, request, .. } = operation;
            Violation::new(Invariant::Rights, format!("client {client}, operation {invoked} ({request:?}): {message}"))
                .with_operation(*invoked)
        };
        let Some(observation) = observation_of(operation, &user) else { continue };
        timeline.check_observation(context, &observation).map_err(violation)?;
        timeline.check_author(context, operation, &user).map_err(violation)?;
    }
    history.claims.iter().try_for_each(|observation| {
        let result = timeline.check_observation(context, observation);
        result.map_err(|message| {
            Violation::new(Invariant::Rights, format!("{observation:?}: {message}")).with_time(observation.time.1)
        })
    })
}

/// Converts a workload operation into an auth observation. Returns `None` if its outcome says nothing about
/// permissions.
fn observation_of(operation: &Operation, user: &str) -> Option<AuthObservation> {
    let Operation { request, outcome, sent, latency, member_index, .. } = operation;
    let auth_outcome = match outcome {
        Outcome::Success(response) => {
            let is_read = !may_write(request) && !matches!(response, KvResponse::HashKv(_) | KvResponse::Compact(_));
            AuthOutcome::Served(response.header().filter(|_| is_read).map(|header| header.revision))
        }
        Outcome::Refused(text) => AuthOutcome::from_error(text)?,
        Outcome::Rejected(..) | Outcome::Uncertain(_) => return None,
    };
    let is_local = super::linear::is_serializable(request) || matches!(request, KvRequest::HashKv(_));
    let view = if is_local { AuthView::Local(*member_index) } else { AuthView::Linearizable };
    let user = user.to_owned();
    let needs = needs::for_request(request);
    Some(AuthObservation { user, needs, view, time: (*sent, *sent + *latency), outcome: auth_outcome, token: None })
}

/// The auth state over the whole log.
struct AuthTimeline {
    /// Each auth state with the index at which it took effect.
    states: Vec<(u64, AuthModel)>,
    /// The entries that changed credentials, with the affected user, or `None` for all users.
    credential_changes: Vec<(u64, Option<String>)>,
    /// The user name in the entry that wrote each revision.
    authors: Vec<(i64, String)>,
}

impl AuthTimeline {
    /// Builds the timeline from the log, checking each entry along the way.
    fn from_log(context: &AuthContext<'_>) -> Result<Self, Violation> {
        let mut timeline =
            Self { states: vec![(0, AuthModel::default())], credential_changes: Vec::new(), authors: Vec::new() };
        let mut revision = 1;
        let mut auth_state = AuthModel::default();
        for (entry, entry_result) in context.log.iter().zip(context.results) {
            let previous_revision = std::mem::replace(&mut revision, entry_result.revision);
            if entry.kind != EntryKind::Normal || entry.payload.is_empty() {
                continue;
            }
            let violation =
                |message: String| Violation::new(Invariant::Rights, format!("entry {}: {message}", entry.index));
            let request = pb::InternalRaftRequest::decode(entry.payload.clone());
            let request = request.map_err(|error| violation(error.to_string()))?;
            check_entry(&auth_state, &request, entry_result, |lease| {
                attached_keys(context.rows, lease, previous_revision)
            })
            .map_err(violation)?;
            if previous_revision < entry_result.revision {
                let author = request.header.clone().unwrap_or_default().username;
                timeline.authors.push((entry_result.revision, author));
            }
            if entry_result.rejection.is_none() {
                let index = entry.index.0;
                timeline.credential_changes.extend(changed_user(&request).map(|user| (index, Some(user))));
                timeline.credential_changes.extend(request.auth_disable.as_ref().map(|_| (index, None)));
                if auth_state.apply(&request) {
                    timeline.states.push((index, auth_state.clone()));
                }
            }
        }
        Ok(timeline)
    }

    /// The position of the auth state in effect after entry `index`.
    fn position_at(&self, index: u64) -> usize {
        self.states.partition_point(|(from, _)| *from <= index) - 1
    }

    /// Checks that the observed outcome was valid at some point during the request.
    fn check_observation(&self, context: &AuthContext<'_>, observation: &AuthObservation) -> Result<(), String> {
        let AuthObservation { user, needs, view, time, outcome, token } = observation;
        let last = context.progress.committed_by(time.1).min(context.results.len() as u64);
        let first = match view {
            AuthView::Linearizable => context.progress.committed_before(time.0),
            AuthView::Local(slot) => context.progress.applied_during(*slot, *time),
        };
        let first = first.min(last);
        let revision_at = |index: u64| index.checked_sub(1).map_or(1, |at| context.results[at as usize].revision);
        let is_allowed_at = |index: u64| {
            let keys_of = |lease| attached_keys(context.rows, lease, revision_at(index));
            let auth_state = &self.states[self.position_at(index)].1;
            needs.iter().all(|need| auth_state.allows(user, need, keys_of))
        };
        // Lease attachments change with the revision. Everything else changes only with the auth state.
        let depends_on_keys = needs.iter().any(|need| matches!(need, Requirement::LeaseKeys(..)));
        let state_at = |index| (self.position_at(index), if depends_on_keys { revision_at(index) } else { 0 });
        let mut indexes: Vec<u64> = (first..=last).collect();
        if let AuthOutcome::Served(Some(revision)) = outcome {
            indexes.retain(|index| revision_at(*index) == *revision);
        }
        indexes.dedup_by_key(|index| state_at(*index));
        let is_concurrent = |at: u64| first < at && at <= last;
        let credential_changes = || {
            self.credential_changes
                .iter()
                .filter(|(_, affected)| affected.as_ref().is_none_or(|affected| affected == user))
                .map(|(at, _)| *at)
        };
        let last_state = || self.states[self.position_at(last)].1.clone();
        let is_always_enabled =
            (self.position_at(first)..=self.position_at(last)).all(|position| self.states[position].1.is_enabled());
        if let (AuthOutcome::Served(_), Some(issued), true) = (outcome, token, is_always_enabled)
            && let Some(invalidated) = credential_changes().find(|at| issued < at && *at <= first)
        {
            return Err(format!(
                "{user} was served with a token from entry {issued}, invalidated by entry {invalidated}"
            ));
        }
        match outcome {
            AuthOutcome::Served(_) if indexes.iter().any(|index| is_allowed_at(*index)) => Ok(()),
            AuthOutcome::Served(revision) => Err(format!(
                "{user} was served at revision {revision:?} without permission in entries {first} to {last}: {:?}",
                last_state()
            )),
            AuthOutcome::Denied
                if needs.iter().any(Requirement::may_be_spuriously_denied)
                    || indexes.iter().any(|index| !is_allowed_at(*index)) =>
            {
                Ok(())
            }
            AuthOutcome::Denied => {
                Err(format!("{user} was denied despite permission in entries {first} to {last}: {:?}", last_state()))
            }
            AuthOutcome::AuthFailed => {
                let is_unknown = indexes.iter().any(|index| !self.states[self.position_at(*index)].1.has_user(user));
                if is_unknown || credential_changes().any(is_concurrent) {
                    return Ok(());
                }
                Err(format!("{user} failed to authenticate with a valid password in entries {first} to {last}"))
            }
            AuthOutcome::OldRevision if self.states.iter().any(|(at, _)| is_concurrent(*at)) => Ok(()),
            AuthOutcome::OldRevision => {
                Err(format!("{user} got an old auth revision error without a change in entries {first} to {last}"))
            }
        }
    }

    /// Checks that the entry of a client's put carries that client's user name.
    fn check_author(&self, context: &AuthContext<'_>, operation: &Operation, user: &str) -> Result<(), String> {
        let (KvRequest::Put(_), Outcome::Success(response)) = (&operation.request, &operation.outcome) else {
            return Ok(());
        };
        let revision = response.header().map_or(0, |header| header.revision);
        let Ok(position) = self.authors.binary_search_by_key(&revision, |(revision, _)| *revision) else {
            return Ok(());
        };
        let author = &self.authors[position].1;
        // While authentication is disabled, entries carry no user name.
        let first = self.position_at(context.progress.committed_before(operation.sent));
        let last = self.position_at(context.progress.committed_by(operation.sent + operation.latency));
        let was_disabled = self.states[first..=last].iter().any(|(_, auth_state)| !auth_state.is_enabled());
        if author == user || author.is_empty() && was_disabled {
            return Ok(());
        }
        Err(format!("{user} wrote revision {revision}, but its entry names {author:?}"))
    }
}

/// The user that a request adds, deletes, or changes the password of.
fn changed_user(request: &pb::InternalRaftRequest) -> Option<String> {
    let added = request.auth_user_add.as_ref().map(|request| &request.name);
    let changed = request.auth_user_change_password.as_ref().map(|request| &request.name);
    let deleted = request.auth_user_delete.as_ref().map(|request| &request.name);
    added.or(changed).or(deleted).cloned()
}

/// The keys attached to a lease as of `revision`.
fn attached_keys(rows: &Rows, lease: i64, revision: i64) -> Vec<Bytes> {
    let is_attached = |key: &&Bytes| rows.at(key, revision).is_some_and(|kv| kv.lease == lease);
    rows.keys().filter(is_attached).cloned().collect()
}

/// Checks that an entry was executed or rejected in accordance with its user's permissions.
fn check_entry(
    auth_state: &AuthModel,
    request: &pb::InternalRaftRequest,
    entry_result: &EntryResult,
    keys_of: impl Fn(i64) -> Vec<Bytes>,
) -> Result<(), String> {
    let header = request.header.clone().unwrap_or_default();
    let Some(needs) = entry_requirements(request) else { return Ok(()) };
    let is_permitted = |need: &Requirement| match need {
        Requirement::Administrator => !auth_state.is_enabled() || auth_state.is_administrator(&header.username),
        need => auth_state.allows_entry(&header.username, header.auth_revision, need, &keys_of),
    };
    let is_allowed = needs.iter().all(is_permitted);
    let is_denied = matches!(
        entry_result.rejection,
        Some(Rejected::PermissionDenied | Rejected::AuthOldRevision | Rejected::UserEmpty)
    );
    let may_be_denied = needs.iter().any(Requirement::may_be_spuriously_denied);
    // An entry that was rejected for another reason needs no permission.
    if is_allowed && (!is_denied || may_be_denied) || !is_allowed && entry_result.rejection.is_some() {
        return Ok(());
    }
    let outcome = entry_result
        .rejection
        .as_ref()
        .map_or_else(|| "executed".to_owned(), |reason| format!("rejected ({reason:?})"));
    Err(format!("{request:?} was {outcome}; {:?} has {auth_state:?}", header.username))
}

/// The permissions that an entry requires at apply time. `None` if the receiving member already checked them, or if
/// none are required.
fn entry_requirements(request: &pb::InternalRaftRequest) -> Option<Vec<Requirement>> {
    if let Some(request) = &request.put {
        return Some(needs::for_put(request));
    }
    if let Some(request) = &request.delete_range {
        return Some(needs::for_delete(request));
    }
    if let Some(request) = &request.txn {
        return Some(needs::for_txn(request));
    }
    if let Some(request) = &request.lease_revoke {
        return Some(vec![Requirement::LeaseKeys(needs::Access::Write, request.id)]);
    }
    let changes_auth = request.auth_enable.is_some()
        || request.auth_disable.is_some()
        || request.auth_user_add.is_some()
        || request.auth_user_delete.is_some()
        || request.auth_user_change_password.is_some()
        || request.auth_user_grant_role.is_some()
        || request.auth_user_revoke_role.is_some()
        || request.auth_role_add.is_some()
        || request.auth_role_delete.is_some()
        || request.auth_role_grant_permission.is_some()
        || request.auth_role_revoke_permission.is_some();
    changes_auth.then(|| vec![Requirement::Administrator])
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use detcd_core::ids::{Index, Term};
    use detcd_core::raft::LogPosition;
    use detcd_io::store::buckets::RevisionKey;
    use detcd_proto::authpb::permission::Type;
    use detcd_proto::mvccpb::KeyValue;

    use super::model::tests::{grant_request, request, setup_requests};
    use super::*;
    use crate::check::rows::Table;
    use crate::record::needs::Access;

    /// A log whose entries commit 10 ms apart. The member in slot 0 applies them immediately, and the one in slot 1
    /// stops at entry 7.
    struct Scenario {
        log: Vec<Entry>,
        results: Vec<EntryResult>,
        rows: Rows,
        progress: LogProgress,
    }

    const fn at(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    impl Scenario {
        /// Entry 7 grants `u` read access from `a` to `c`, and entry 8 revokes it.
        fn with_revocation() -> Self {
            let revoke =
                pb::AuthRoleRevokePermissionRequest { role: "r".to_owned(), key: "a".into(), range_end: "c".into() };
            let mut requests = setup_requests();
            requests.push(grant_request(Type::Read, "a", "c"));
            requests.push(request(|request| request.auth_role_revoke_permission = Some(revoke)));
            requests.push(request(|request| request.auth_status = Some(pb::AuthStatusRequest {})));
            Self::new(requests)
        }

        fn new(requests: Vec<pb::InternalRaftRequest>) -> Self {
            let mut scenario =
                Self { log: Vec::new(), results: Vec::new(), rows: Rows::default(), progress: LogProgress::default() };
            requests.iter().for_each(|request| scenario.add(request, 1, None));
            scenario
        }

        fn add(&mut self, request: &pb::InternalRaftRequest, revision: i64, rejection: Option<Rejected>) {
            let index = self.log.len() as u64 + 1;
            let LogPosition { index: entry_index, term } = LogPosition::new(Index(index), Term(1));
            let payload = request.encode_to_vec().into();
            self.log.push(Entry { index: entry_index, term, kind: EntryKind::Normal, payload });
            self.results.push(EntryResult { revision, rejection });
            self.progress.on_committed(at(index * 10), index);
            self.progress.on_applied(at(index * 10), 0, index);
            if index <= 7 {
                self.progress.on_applied(at(index * 10), 1, index);
            }
        }

        fn check_history(&self, history: &History) -> Result<(), Violation> {
            let Self { log, results, rows, progress } = self;
            check(&AuthContext { log, results, rows, progress }, history, |_| "u".to_owned())
        }

        fn accepts(&self, view: AuthView, time: (u64, u64), outcome: AuthOutcome) -> bool {
            self.accepts_with_token(None, view, time, outcome)
        }

        fn accepts_with_token(
            &self,
            token: Option<u64>,
            view: AuthView,
            (from, to): (u64, u64),
            outcome: AuthOutcome,
        ) -> bool {
            let needs = vec![Requirement::Keys(Access::Read, "b".into(), Bytes::new())];
            self.accepts_observation(AuthObservation {
                user: "u".to_owned(),
                needs,
                view,
                time: (at(from), at(to)),
                outcome,
                token,
            })
        }

        fn accepts_with_requirements(&self, needs: Vec<Requirement>, from: u64, to: u64, outcome: AuthOutcome) -> bool {
            let (view, time) = (AuthView::Linearizable, (at(from), at(to)));
            self.accepts_observation(AuthObservation { user: "u".to_owned(), needs, view, time, outcome, token: None })
        }

        fn accepts_observation(&self, observation: AuthObservation) -> bool {
            let mut history = History::default();
            history.claims.push(observation);
            self.check_history(&history).is_ok()
        }
    }

    #[test]
    fn revocation_takes_effect_once_acknowledged() {
        let scenario = Scenario::with_revocation();
        let served = |view, time| scenario.accepts(view, time, AuthOutcome::Served(None));
        assert!(!served(AuthView::Linearizable, (65, 68)), "the permission is not granted yet");
        assert!(
            served(AuthView::Linearizable, (75, 78))
                && served(AuthView::Linearizable, (65, 75))
                && served(AuthView::Linearizable, (75, 95))
        );
        assert!(!served(AuthView::Linearizable, (85, 95)));
        assert!(served(AuthView::Local(1), (85, 95)), "member 1 has not applied the revocation");
        assert!(!served(AuthView::Local(0), (85, 95)), "member 0 has applied the revocation");
    }

    #[test]
    fn rejecting_a_permitted_user_is_a_violation() {
        let scenario = Scenario::with_revocation();
        let denied = |time| scenario.accepts(AuthView::Linearizable, time, AuthOutcome::Denied);
        assert!(denied((65, 68)) && denied((75, 85)) && denied((85, 95)));
        assert!(!denied((75, 78)));
        let inverted = Requirement::Keys(Access::Read, "b".into(), "a".into());
        assert!(
            scenario.accepts_with_requirements(vec![inverted], 75, 78, AuthOutcome::Denied),
            "etcd may deny an inverted range"
        );
        let outdated = |time| scenario.accepts(AuthView::Linearizable, time, AuthOutcome::OldRevision);
        assert!(outdated((75, 85)) && !outdated((75, 78)));
        assert!(
            !scenario.accepts(AuthView::Linearizable, (75, 95), AuthOutcome::AuthFailed),
            "the password did not change"
        );
        assert!(
            scenario.accepts(AuthView::Linearizable, (5, 35), AuthOutcome::AuthFailed),
            "the user was added concurrently"
        );
    }

    #[test]
    fn response_is_checked_against_permissions_at_its_revision() {
        let mut scenario = Scenario::with_revocation();
        // The grant is at revision 2 and the revocation at revision 3.
        (scenario.results[6].revision, scenario.results[7].revision, scenario.results[8].revision) = (2, 3, 3);
        let served = |revision| scenario.accepts(AuthView::Linearizable, (65, 95), AuthOutcome::Served(Some(revision)));
        assert!(served(2) && !served(1) && !served(3));
    }

    #[test]
    fn password_change_invalidates_token() {
        let mut requests = setup_requests();
        requests.push(grant_request(Type::Read, "a", "c"));
        let change = pb::AuthUserChangePasswordRequest { name: "u".to_owned(), ..Default::default() };
        requests.push(request(|request| request.auth_user_change_password = Some(change)));
        let scenario = Scenario::new(requests);
        let served = |token, time| {
            scenario.accepts_with_token(Some(token), AuthView::Linearizable, time, AuthOutcome::Served(None))
        };
        assert!(served(7, (75, 78)) && served(7, (75, 85)) && served(8, (85, 88)));
        assert!(!served(7, (85, 88)));
    }

    fn put(user: &str, auth_revision: u64, put: pb::PutRequest) -> pb::InternalRaftRequest {
        let mut request = request(|request| request.put = Some(put));
        request.header = Some(pb::RequestHeader { id: 2, username: user.to_owned(), auth_revision });
        request
    }

    /// Whether the oracle accepts a put entry by `u`, who may write `a` as of auth revision 7.
    fn accepts_put(key: &'static str, lease: i64, auth_revision: u64, rejection: Option<Rejected>) -> bool {
        let mut requests = setup_requests();
        requests.push(grant_request(Type::Write, "a", ""));
        let mut scenario = Scenario::new(requests);
        // `x` is attached to lease 7.
        let kv = KeyValue { key: "x".into(), mod_revision: 2, lease: 7, ..KeyValue::default() };
        let revision_key = RevisionKey::put(detcd_core::ids::Revision::new(2, 0));
        let table = Table::from([(Bytes::copy_from_slice(revision_key.as_slice()), kv.encode_to_vec().into())]);
        scenario.rows = Rows::read(&table).expect("the table is valid");
        scenario.results.last_mut().expect("the log is not empty").revision = 2;
        let revision = if rejection.is_none() { 3 } else { 2 };
        let request = pb::PutRequest { key: key.into(), lease, ..pb::PutRequest::default() };
        scenario.add(&put("u", auth_revision, request), revision, rejection);
        scenario.check_history(&History::default()).is_ok()
    }

    #[test]
    fn entry_is_executed_exactly_when_permitted() {
        assert!(accepts_put("a", 0, 7, None) && !accepts_put("a", 0, 7, Some(Rejected::PermissionDenied)));
        assert!(accepts_put("b", 0, 7, Some(Rejected::PermissionDenied)) && !accepts_put("b", 0, 7, None));
        assert!(accepts_put("a", 0, 6, Some(Rejected::AuthOldRevision)) && !accepts_put("a", 0, 6, None));
        assert!(
            accepts_put("a", 7, 7, Some(Rejected::PermissionDenied)) && !accepts_put("a", 7, 7, None),
            "x is attached to lease 7"
        );
        assert!(accepts_put("a", 8, 7, None), "lease 8 has no keys");
        assert!(accepts_put("a", 0, 7, Some(Rejected::NoSpace)), "NoSpace is unrelated to permissions");
    }

    #[test]
    fn put_entry_must_carry_the_clients_user_name() {
        let check_as = |author: &str| {
            let mut requests = setup_requests();
            requests.push(grant_request(Type::Write, "a", ""));
            requests.push(request(|request| {
                let add_user = pb::AuthUserAddRequest { name: "v".to_owned(), ..pb::AuthUserAddRequest::default() };
                request.auth_user_add = Some(add_user);
            }));
            let mut scenario = Scenario::new(requests);
            let put_request = pb::PutRequest { key: "a".into(), ..pb::PutRequest::default() };
            scenario.add(&put(author, 8, put_request.clone()), 2, None);
            let header = Some(pb::ResponseHeader { revision: 2, ..pb::ResponseHeader::default() });
            let response = KvResponse::Put(pb::PutResponse { header, prev_kv: None });
            let mut operation = Operation::for_test(KvRequest::Put(put_request), 1, 2, Outcome::Success(response));
            (operation.sent, operation.latency) = (at(85), at(10));
            let mut history = History::default();
            history.operations.push(operation);
            scenario.check_history(&history)
        };
        assert_eq!(check_as("u"), Ok(()));
        let violation = check_as(crate::scenario::users::ROOT).expect_err("root did not send the put");
        assert_eq!(violation.invariant, Invariant::Rights);
    }
}
