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
//!   compact or hash) are checked against the member's applied state. That state may be stale, but is no older than at
//!   request time. A response with a revision was authorized while that revision was current.
//! - **Denials.** A denied user lacked the permission at one of those points.
//! - **Tokens.** A token becomes invalid when its user's password changes, its user is deleted, or authentication is
//!   disabled.
//!
//! etcd guarantees no more than this. An existing watcher continues after its user loses permission on its keys, and a
//! partitioned member keeps serving local reads until it learns of a revocation.

pub mod model;
pub mod needs;

use bytes::Bytes;
use detcd_core::raft::{Entry, EntryKind};
use detcd_core::reply::Rejected;
use detcd_proto::etcdserverpb as pb;
use prost::Message as _;

use self::model::Rights;
use self::needs::Need;
use super::linear::may_write;
use super::log_progress::LogProgress;
use super::replay::Carried;
use super::rows::Rows;
use super::{Promise, Violation};
use crate::leases::Span;
use crate::record::{Answer, Ask, History, Operation, Outcome};

/// The error for a missing permission.
pub const DENIED: &str = "etcdserver: permission denied";
/// The error for a wrong password or an unknown user.
pub const NOT_LET_IN: &str = "etcdserver: authentication failed, invalid user ID or password";
/// The error for a request that was authorized before the auth store changed.
pub const OUTDATED: &str = "etcdserver: revision of auth store is old";

/// Whether an error is an auth rejection, which means that the request had no effect.
#[must_use]
pub fn is_refusal(text: &str) -> bool {
    matches!(text, DENIED | NOT_LET_IN | OUTDATED)
}

/// Which auth state a request is checked against.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Judged {
    /// A state that includes everything committed at request time.
    Now,
    /// The applied state of the member in this slot.
    At(usize),
}

/// The outcome of a request, as far as auth is concerned.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Told {
    /// The request was served. For a read, holds the revision in the response header.
    Served(Option<i64>),
    /// [`DENIED`].
    Denied,
    /// [`NOT_LET_IN`].
    NotLetIn,
    /// [`OUTDATED`].
    Outdated,
}

impl Told {
    /// Classifies an error message. Returns `None` if it is not an auth error.
    #[must_use]
    pub fn of(text: &str) -> Option<Self> {
        match text {
            DENIED => Some(Self::Denied),
            NOT_LET_IN => Some(Self::NotLetIn),
            OUTDATED => Some(Self::Outdated),
            _ => None,
        }
    }
}

/// A user's request and its observed auth outcome.
#[derive(Clone, Debug)]
pub struct Claim {
    pub user: String,
    /// The permissions that the request requires.
    pub needs: Vec<Need>,
    pub judged: Judged,
    /// From request to response.
    pub time: Span,
    pub told: Told,
    /// The index of the entry that issued the presented token, if the token's validity is to be checked.
    pub token: Option<u64>,
}

/// The inputs of the permissions oracle.
pub struct Grounds<'a> {
    /// The committed log.
    pub log: &'a [Entry],
    /// The result of each entry.
    pub carried: &'a [Carried],
    /// The history of all keys.
    pub rows: &'a Rows,
    /// The commit and applied indexes over time.
    pub progress: &'a LogProgress,
}

/// Checks the log and the clients' responses. `name_of` maps a workload client to its user name.
///
/// # Errors
/// The first request that was served without permission, or denied despite it.
pub fn check(grounds: &Grounds<'_>, history: &History, name_of: impl Fn(u64) -> String) -> Result<(), Violation> {
    let reigns = Reigns::read(grounds)?;
    for operation in &history.operations {
        let user = name_of(operation.client);
        let wrong = |what: String| {
            let Operation { client, invoked, ask, .. } = operation;
            Violation::new(Promise::Rights, format!("client {client}, operation {invoked} ({ask:?}): {what}"))
                .by(*invoked)
        };
        let Some(claim) = claim_of(operation, &user) else { continue };
        reigns.judge(grounds, &claim).map_err(wrong)?;
        reigns.check_author(grounds, operation, &user).map_err(wrong)?;
    }
    history.claims.iter().try_for_each(|claim| {
        let judged = reigns.judge(grounds, claim);
        judged.map_err(|what| Violation::new(Promise::Rights, format!("{claim:?}: {what}")).at(claim.time.1))
    })
}

/// Converts a workload operation into an auth observation. Returns `None` if its outcome says nothing about
/// permissions.
fn claim_of(operation: &Operation, user: &str) -> Option<Claim> {
    let Operation { ask, outcome, sent, took, place, .. } = operation;
    let told = match outcome {
        Outcome::Answered(answer) => {
            let is_read = !may_write(ask) && !matches!(answer, Answer::HashKv(_) | Answer::Compact(_));
            Told::Served(answer.header().filter(|_| is_read).map(|header| header.revision))
        }
        Outcome::Refused(text) => Told::of(text)?,
        Outcome::Rejected(..) | Outcome::Uncertain(_) => return None,
    };
    let is_local = super::linear::is_serializable(ask) || matches!(ask, Ask::HashKv(_) | Ask::Compact(_));
    let judged = if is_local { Judged::At(*place) } else { Judged::Now };
    let (user, needs) = (user.to_owned(), needs::of(ask));
    Some(Claim { user, needs, judged, time: (*sent, *sent + *took), told, token: None })
}

/// The auth state over the whole log.
struct Reigns {
    /// Each auth state with the index at which it took effect.
    rights: Vec<(u64, Rights)>,
    /// The entries that changed credentials, with the affected user, or `None` for all users.
    logins: Vec<(u64, Option<String>)>,
    /// The user name in the entry that wrote each revision.
    authors: Vec<(i64, String)>,
}

impl Reigns {
    /// Builds the timeline from the log, checking each entry along the way.
    fn read(grounds: &Grounds<'_>) -> Result<Self, Violation> {
        let mut reigns = Self { rights: vec![(0, Rights::default())], logins: Vec::new(), authors: Vec::new() };
        let (mut revision, mut rights) = (1, Rights::default());
        for (entry, carried) in grounds.log.iter().zip(grounds.carried) {
            let before = std::mem::replace(&mut revision, carried.revision);
            if entry.kind != EntryKind::Normal || entry.payload.is_empty() {
                continue;
            }
            let wrong = |what: String| Violation::new(Promise::Rights, format!("entry {}: {what}", entry.index));
            let request = pb::InternalRaftRequest::decode(entry.payload.clone());
            let request = request.map_err(|error| wrong(error.to_string()))?;
            check_entry(&rights, &request, carried, |lease| keys_of(grounds.rows, lease, before)).map_err(wrong)?;
            if before < carried.revision {
                let author = request.header.clone().unwrap_or_default().username;
                reigns.authors.push((carried.revision, author));
            }
            if carried.refused.is_none() {
                let at = entry.index.0;
                reigns.logins.extend(login_of(&request).map(|user| (at, Some(user))));
                reigns.logins.extend(request.auth_disable.as_ref().map(|_| (at, None)));
                if rights.take(&request) {
                    reigns.rights.push((at, rights.clone()));
                }
            }
        }
        Ok(reigns)
    }

    /// The position of the auth state in effect after entry `index`.
    fn number_at(&self, index: u64) -> usize {
        self.rights.partition_point(|(from, _)| *from <= index) - 1
    }

    /// Checks that the observed outcome was valid at some point during the request.
    fn judge(&self, grounds: &Grounds<'_>, claim: &Claim) -> Result<(), String> {
        let Claim { user, needs, judged, time, told, token } = claim;
        let last = grounds.progress.committed_by(time.1).min(grounds.carried.len() as u64);
        let first = match judged {
            Judged::Now => grounds.progress.committed_before(time.0),
            Judged::At(place) => grounds.progress.applied_during(*place, *time),
        };
        let first = first.min(last);
        let revision_at = |index: u64| index.checked_sub(1).map_or(1, |at| grounds.carried[at as usize].revision);
        let may = |index: u64| {
            let keys_of = |lease| keys_of(grounds.rows, lease, revision_at(index));
            let rights = &self.rights[self.number_at(index)].1;
            needs.iter().all(|need| rights.allows(user, need, keys_of))
        };
        // Lease attachments change with the revision. Everything else changes only with the auth state.
        let goes_by_keys = needs.iter().any(|need| matches!(need, Need::KeysOf(..)));
        let state_at = |index| (self.number_at(index), if goes_by_keys { revision_at(index) } else { 0 });
        let mut states: Vec<u64> = (first..=last).collect();
        if let Told::Served(Some(revision)) = told {
            states.retain(|index| revision_at(*index) == *revision);
        }
        states.dedup_by_key(|index| state_at(*index));
        let is_meanwhile = |at: u64| first < at && at <= last;
        let logins = || self.logins.iter().filter(|(_, of)| of.as_ref().is_none_or(|of| of == user)).map(|(at, _)| *at);
        let rights = || self.rights[self.number_at(last)].1.clone();
        let is_always_on =
            (self.number_at(first)..=self.number_at(last)).all(|number| self.rights[number].1.is_enabled());
        if let (Told::Served(_), Some(given), true) = (told, token, is_always_on)
            && let Some(ended) = logins().find(|at| given < at && *at <= first)
        {
            return Err(format!("{user} was served with a token from entry {given}, which entry {ended} has ended"));
        }
        match told {
            Told::Served(_) if states.iter().any(|index| may(*index)) => Ok(()),
            Told::Served(revision) => Err(format!(
                "{user} was served, at revision {revision:?}, without the right to, from entry {first} to {last}: {:?}",
                rights()
            )),
            Told::Denied if needs.iter().any(Need::may_be_missed) || states.iter().any(|index| !may(*index)) => Ok(()),
            Told::Denied => {
                Err(format!("{user} was refused, and had the right from entry {first} to {last}: {:?}", rights()))
            }
            Told::NotLetIn => {
                let is_unknown = states.iter().any(|index| !self.rights[self.number_at(*index)].1.knows(user));
                if is_unknown || logins().any(is_meanwhile) {
                    return Ok(());
                }
                Err(format!("{user} was not let in, and had the password from entry {first} to {last}"))
            }
            Told::Outdated if self.rights.iter().any(|(at, _)| is_meanwhile(*at)) => Ok(()),
            Told::Outdated => {
                Err(format!("{user} was refused for a change that there was not, from {first} to {last}"))
            }
        }
    }

    /// Checks that the entry of a client's put carries that client's user name.
    fn check_author(&self, grounds: &Grounds<'_>, operation: &Operation, user: &str) -> Result<(), String> {
        let (Ask::Put(_), Outcome::Answered(answer)) = (&operation.ask, &operation.outcome) else { return Ok(()) };
        let revision = answer.header().map_or(0, |header| header.revision);
        let Ok(at) = self.authors.binary_search_by_key(&revision, |(revision, _)| *revision) else { return Ok(()) };
        let author = &self.authors[at].1;
        // While authentication is disabled, entries carry no user name.
        let first = self.number_at(grounds.progress.committed_before(operation.sent));
        let last = self.number_at(grounds.progress.committed_by(operation.sent + operation.took));
        let was_off = self.rights[first..=last].iter().any(|(_, rights)| !rights.is_enabled());
        if author == user || author.is_empty() && was_off {
            return Ok(());
        }
        Err(format!("{user} wrote revision {revision}, which has the name {author:?} on it"))
    }
}

/// The user that a request adds, deletes, or changes the password of.
fn login_of(request: &pb::InternalRaftRequest) -> Option<String> {
    let added = request.auth_user_add.as_ref().map(|request| &request.name);
    let changed = request.auth_user_change_password.as_ref().map(|request| &request.name);
    let deleted = request.auth_user_delete.as_ref().map(|request| &request.name);
    added.or(changed).or(deleted).cloned()
}

/// The keys attached to a lease as of `revision`.
fn keys_of(rows: &Rows, lease: i64, revision: i64) -> Vec<Bytes> {
    let hangs = |key: &&Bytes| rows.at(key, revision).is_some_and(|kv| kv.lease == lease);
    rows.keys().filter(hangs).cloned().collect()
}

/// Checks that an entry was executed or rejected in accordance with its user's permissions.
fn check_entry(
    rights: &Rights,
    request: &pb::InternalRaftRequest,
    carried: &Carried,
    keys_of: impl Fn(i64) -> Vec<Bytes>,
) -> Result<(), String> {
    let header = request.header.clone().unwrap_or_default();
    let Some(needs) = needs_of_entry(request) else { return Ok(()) };
    let may = |need: &Need| match need {
        Need::Administrator => !rights.is_enabled() || rights.is_administrator(&header.username),
        need => rights.allows_entry((&header.username, header.auth_revision), need, &keys_of),
    };
    let is_allowed = needs.iter().all(may);
    let is_refused =
        matches!(carried.refused, Some(Rejected::PermissionDenied | Rejected::AuthOldRevision | Rejected::UserEmpty));
    let may_be_refused = needs.iter().any(Need::may_be_missed);
    // An entry that was rejected for another reason needs no permission.
    if is_allowed && (!is_refused || may_be_refused) || !is_allowed && carried.refused.is_some() {
        return Ok(());
    }
    let came = carried.refused.as_ref().map_or_else(|| "carried out".to_owned(), |why| format!("refused ({why:?})"));
    Err(format!("{request:?} was {came}; {:?} has {rights:?}", header.username))
}

/// The permissions that an entry requires at apply time. `None` if the receiving member already checked them, or if
/// none are required.
fn needs_of_entry(request: &pb::InternalRaftRequest) -> Option<Vec<Need>> {
    if let Some(request) = &request.put {
        return Some(needs::of_put(request));
    }
    if let Some(request) = &request.delete_range {
        return Some(needs::of_delete(request));
    }
    if let Some(request) = &request.txn {
        return Some(needs::of_txn(request));
    }
    if let Some(request) = &request.lease_revoke {
        return Some(vec![Need::KeysOf(needs::Access::Write, request.id)]);
    }
    let changes_rights = request.auth_enable.is_some()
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
    changes_rights.then(|| vec![Need::Administrator])
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use detcd_core::ids::{Index, Term};
    use detcd_core::raft::LogPosition;
    use detcd_io::store::buckets::RevisionKey;
    use detcd_proto::authpb::permission::Type;
    use detcd_proto::mvccpb::KeyValue;

    use super::model::tests::{beginning, granted, request};
    use super::needs::Access;
    use super::*;
    use crate::check::rows::Table;

    /// A log whose entries commit 10 ms apart. The member in slot 0 applies them immediately, and the one in slot 1
    /// stops at entry 7.
    struct Story {
        log: Vec<Entry>,
        carried: Vec<Carried>,
        rows: Rows,
        progress: LogProgress,
    }

    const fn at(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    impl Story {
        /// Entry 7 grants `u` read access from `a` to `c`, and entry 8 revokes it.
        fn of_a_revocation() -> Self {
            let revoked =
                pb::AuthRoleRevokePermissionRequest { role: "r".to_owned(), key: "a".into(), range_end: "c".into() };
            let mut requests = beginning();
            requests.push(granted(Type::Read, "a", "c"));
            requests.push(request(|request| request.auth_role_revoke_permission = Some(revoked)));
            requests.push(request(|request| request.auth_status = Some(pb::AuthStatusRequest {})));
            Self::of(requests)
        }

        fn of(requests: Vec<pb::InternalRaftRequest>) -> Self {
            let mut story =
                Self { log: Vec::new(), carried: Vec::new(), rows: Rows::default(), progress: LogProgress::default() };
            requests.iter().for_each(|request| story.add(request, 1, None));
            story
        }

        fn add(&mut self, request: &pb::InternalRaftRequest, revision: i64, refused: Option<Rejected>) {
            let index = self.log.len() as u64 + 1;
            let LogPosition { index: place, term } = LogPosition::new(Index(index), Term(1));
            let payload = request.encode_to_vec().into();
            self.log.push(Entry { index: place, term, kind: EntryKind::Normal, payload });
            self.carried.push(Carried { revision, refused });
            self.progress.on_committed(at(index * 10), index);
            self.progress.on_applied(at(index * 10), 0, index);
            if index <= 7 {
                self.progress.on_applied(at(index * 10), 1, index);
            }
        }

        fn judge(&self, history: &History) -> Result<(), Violation> {
            let Self { log, carried, rows, progress } = self;
            check(&Grounds { log, carried, rows, progress }, history, |_| "u".to_owned())
        }

        fn claim(&self, judged: Judged, time: (u64, u64), told: Told) -> bool {
            self.claim_with(None, judged, time, told)
        }

        fn claim_with(&self, token: Option<u64>, judged: Judged, (from, to): (u64, u64), told: Told) -> bool {
            let needs = vec![Need::Keys(Access::Read, "b".into(), Bytes::new())];
            self.judge_claim(Claim { user: "u".to_owned(), needs, judged, time: (at(from), at(to)), told, token })
        }

        fn claim_of(&self, needs: Vec<Need>, (from, to): (u64, u64), told: Told) -> bool {
            let (judged, time) = (Judged::Now, (at(from), at(to)));
            self.judge_claim(Claim { user: "u".to_owned(), needs, judged, time, told, token: None })
        }

        fn judge_claim(&self, claim: Claim) -> bool {
            let mut history = History::default();
            history.claims.push(claim);
            self.judge(&history).is_ok()
        }
    }

    #[test]
    fn a_revocation_counts_from_its_answer_on() {
        let story = Story::of_a_revocation();
        let served = |judged, time| story.claim(judged, time, Told::Served(None));
        assert!(!served(Judged::Now, (65, 68)), "it is not granted yet");
        assert!(served(Judged::Now, (75, 78)) && served(Judged::Now, (65, 75)) && served(Judged::Now, (75, 95)));
        assert!(!served(Judged::Now, (85, 95)));
        assert!(served(Judged::At(1), (85, 95)), "that member has not heard of it");
        assert!(!served(Judged::At(0), (85, 95)), "that one has");
    }

    #[test]
    fn who_has_the_right_is_not_refused() {
        let story = Story::of_a_revocation();
        let denied = |time| story.claim(Judged::Now, time, Told::Denied);
        assert!(denied((65, 68)) && denied((75, 85)) && denied((85, 95)));
        assert!(!denied((75, 78)));
        let inverted = Need::Keys(Access::Read, "b".into(), "a".into());
        assert!(story.claim_of(vec![inverted], (75, 78), Told::Denied), "etcd may miss that it is allowed");
        let outdated = |time| story.claim(Judged::Now, time, Told::Outdated);
        assert!(outdated((75, 85)) && !outdated((75, 78)));
        assert!(!story.claim(Judged::Now, (75, 95), Told::NotLetIn), "nobody changed the password");
        assert!(story.claim(Judged::Now, (5, 35), Told::NotLetIn), "the user was added meanwhile");
    }

    #[test]
    fn an_answer_is_judged_where_its_revision_was_the_newest() {
        let mut story = Story::of_a_revocation();
        // The grant is at revision 2 and the revocation at revision 3.
        (story.carried[6].revision, story.carried[7].revision, story.carried[8].revision) = (2, 3, 3);
        let served = |revision| story.claim(Judged::Now, (65, 95), Told::Served(Some(revision)));
        assert!(served(2) && !served(1) && !served(3));
    }

    #[test]
    fn a_token_ends_with_its_password() {
        let mut requests = beginning();
        requests.push(granted(Type::Read, "a", "c"));
        let changed = pb::AuthUserChangePasswordRequest { name: "u".to_owned(), ..Default::default() };
        requests.push(request(|request| request.auth_user_change_password = Some(changed)));
        let story = Story::of(requests);
        let served = |token, time| story.claim_with(Some(token), Judged::Now, time, Told::Served(None));
        assert!(served(7, (75, 78)) && served(7, (75, 85)) && served(8, (85, 88)));
        assert!(!served(7, (85, 88)));
    }

    fn put(user: &str, auth_revision: u64, put: pb::PutRequest) -> pb::InternalRaftRequest {
        let mut request = request(|request| request.put = Some(put));
        request.header = Some(pb::RequestHeader { id: 2, username: user.to_owned(), auth_revision });
        request
    }

    /// Whether the oracle accepts a put entry by `u`, who may write `a` as of auth revision 7.
    fn entry(key: &'static str, lease: i64, auth_revision: u64, refused: Option<Rejected>) -> bool {
        let mut requests = beginning();
        requests.push(granted(Type::Write, "a", ""));
        let mut story = Story::of(requests);
        // `x` is attached to lease 7.
        let kv = KeyValue { key: "x".into(), mod_revision: 2, lease: 7, ..KeyValue::default() };
        let place = RevisionKey::put(detcd_core::ids::Revision::new(2, 0));
        let table = Table::from([(Bytes::copy_from_slice(place.as_slice()), kv.encode_to_vec().into())]);
        story.rows = Rows::read(&table).expect("a lawful table");
        story.carried.last_mut().expect("there are entries").revision = 2;
        let revision = if refused.is_none() { 3 } else { 2 };
        let request = pb::PutRequest { key: key.into(), lease, ..pb::PutRequest::default() };
        story.add(&put("u", auth_revision, request), revision, refused);
        story.judge(&History::default()).is_ok()
    }

    #[test]
    fn an_entry_is_carried_out_by_right_alone() {
        assert!(entry("a", 0, 7, None) && !entry("a", 0, 7, Some(Rejected::PermissionDenied)));
        assert!(entry("b", 0, 7, Some(Rejected::PermissionDenied)) && !entry("b", 0, 7, None));
        assert!(entry("a", 0, 6, Some(Rejected::AuthOldRevision)) && !entry("a", 0, 6, None));
        assert!(entry("a", 7, 7, Some(Rejected::PermissionDenied)) && !entry("a", 7, 7, None), "x hangs on it");
        assert!(entry("a", 8, 7, None), "nothing does");
        assert!(entry("a", 0, 7, Some(Rejected::NoSpace)), "that has nothing to do with rights");
    }

    #[test]
    fn what_a_client_writes_has_its_name_on_it() {
        let judge = |author: &str| {
            let mut requests = beginning();
            requests.push(granted(Type::Write, "a", ""));
            requests.push(request(|request| {
                let has = pb::AuthUserAddRequest { name: "v".to_owned(), ..pb::AuthUserAddRequest::default() };
                request.auth_user_add = Some(has);
            }));
            let mut story = Story::of(requests);
            let asked = pb::PutRequest { key: "a".into(), ..pb::PutRequest::default() };
            story.add(&put(author, 8, asked.clone()), 2, None);
            let header = Some(pb::ResponseHeader { revision: 2, ..pb::ResponseHeader::default() });
            let answer = Answer::Put(pb::PutResponse { header, prev_kv: None });
            let mut operation = Operation::told(Ask::Put(asked), (1, 2), Outcome::Answered(answer));
            (operation.sent, operation.took) = (at(85), at(10));
            let mut history = History::default();
            history.operations.push(operation);
            story.judge(&history)
        };
        assert_eq!(judge("u"), Ok(()));
        let found = judge(model::ROOT).expect_err("root did not ask");
        assert_eq!(found.promise, Promise::Rights);
    }
}
