//! Reference implementation of a whole store: keys, leases, alarms and cluster metadata.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use detcd_core::alarm::Alarm;
use detcd_core::command::{
    AlarmAction, AlarmKind, AlarmRequest, Command, CompactionRequest, LeaseCheckpointRequest, LeaseGrantRequest,
    LeaseRevokeRequest, Op, TxnRequest,
};
use detcd_core::ids::{LeaseId, MemberId};
use detcd_core::lease::{LeaseRow, TTL_SECONDS_MAX};
use detcd_core::membership::{Downgrade, Version};
use detcd_core::mvcc::View;
use detcd_core::reply::{LeaseGranted, Rejected};

use super::reference_kv::{History, State};
use super::reference_txn::{Change, Kv, run_reference_txn};
use super::store::Store;

/// The response that a client gets.
#[derive(Debug, PartialEq)]
pub(super) enum ClientResponse {
    Empty,
    Kv(Kv),
    Granted(LeaseGranted),
    Alarms(Vec<Alarm>),
}

/// Cluster metadata: each member's name and client URLs by ID, the cluster version, and the downgrade state.
pub(super) type ClusterMetadata = (BTreeMap<MemberId, (String, Vec<String>)>, Option<Version>, Downgrade);

/// The only member. Member 0 has been permanently removed.
pub(super) const MEMBER: MemberId = MemberId(1);

pub(super) struct ReferenceStore {
    pub(super) history: History,
    pub(super) leases: BTreeMap<LeaseId, LeaseRow>,
    /// Active alarms, as alarm type number and member.
    alarms: BTreeSet<(i32, MemberId)>,
    pub(super) cluster: ClusterMetadata,
}

impl Default for ReferenceStore {
    fn default() -> Self {
        let leases = Store::default().leases.rows().map(|row| (row.id, row)).collect();
        let cluster = (BTreeMap::from([(MEMBER, Default::default())]), None, Downgrade::default());
        Self { history: History::default(), leases, alarms: BTreeSet::new(), cluster }
    }
}

pub(super) type Expected = (Result<ClientResponse, Rejected>, Vec<Change>);

impl ReferenceStore {
    pub(super) fn state(&self) -> &State {
        self.history.states.last().expect("a state")
    }

    pub(super) fn keys_of(&self, id: LeaseId) -> Vec<Bytes> {
        self.state().values().filter(|kv| kv.lease == id).map(|kv| kv.key.clone()).collect()
    }

    pub(super) fn alarms(&self) -> Vec<Alarm> {
        let alarm = |(kind, member): &(i32, MemberId)| Alarm { kind: AlarmKind::from_number(*kind), member: *member };
        self.alarms.iter().map(alarm).collect()
    }

    /// The error that active alarms cause for a request. CORRUPT blocks all data operations; NOSPACE blocks those that
    /// add data.
    fn alarm_rejection(&self, command: &Command) -> Option<Rejected> {
        fn has_put(request: &TxnRequest) -> bool {
            request.success.iter().chain(&request.failure).any(|op| match op {
                Op::Put(_) => true,
                Op::Txn(inner) => has_put(inner),
                _ => false,
            })
        }
        let (adds_data, uses_data) = match command {
            Command::Put(_) | Command::LeaseGrant(_) => (true, true),
            Command::Txn(request) => (has_put(request), true),
            Command::Range(_) | Command::DeleteRange(_) | Command::Compaction(_) | Command::LeaseRevoke(_) => {
                (false, true)
            }
            _ => (false, false),
        };
        let is_active = |kind: AlarmKind| self.alarms.iter().any(|(number, _)| *number == kind.number());
        if uses_data && is_active(AlarmKind::Corrupt) {
            return Some(Rejected::Corrupt);
        }
        (adds_data && is_active(AlarmKind::NoSpace)).then_some(Rejected::NoSpace)
    }

    pub(super) fn apply(&mut self, command: &Command) -> Expected {
        if let Some(rejection) = self.alarm_rejection(command) {
            return (Err(rejection), vec![]);
        }
        match command {
            Command::Range(request) => {
                (self.history.range(request).map(|reply| ClientResponse::Kv(Kv::Range(reply))), vec![])
            }
            Command::Put(request) => self.apply_op(Op::Put(request.clone())),
            Command::DeleteRange(request) => self.apply_op(Op::DeleteRange(request.clone())),
            Command::Txn(request) => {
                let (response, changes) = self.apply_txn(request);
                (response.map(ClientResponse::Kv), changes)
            }
            Command::Compaction(request) => (self.compact(request), vec![]),
            Command::LeaseGrant(request) => (self.grant(request), vec![]),
            Command::LeaseCheckpoint(request) => {
                self.checkpoint(request);
                (Ok(ClientResponse::Empty), vec![])
            }
            Command::LeaseRevoke(request) => self.revoke(request),
            Command::Alarm(request) => (Ok(ClientResponse::Alarms(self.alarm(request))), vec![]),
            Command::ClusterVersionSet(request) => {
                self.cluster.1 = Some(request.version);
                (Ok(ClientResponse::Empty), vec![])
            }
            Command::ClusterMemberAttrSet(request) => {
                if let Some(attributes) = self.cluster.0.get_mut(&request.member) {
                    *attributes = (request.name.clone(), request.client_urls.clone());
                }
                (Ok(ClientResponse::Empty), vec![])
            }
            Command::DowngradeInfoSet(request) => {
                let target = if request.enabled { request.version.clone() } else { String::new() };
                self.cluster.2 = Downgrade { enabled: request.enabled, target };
                (Ok(ClientResponse::Empty), vec![])
            }
            Command::DowngradeVersionTest(_) => (Ok(ClientResponse::Empty), vec![]),
            Command::Auth(_) => panic!("validation rejects {command:?}"),
        }
    }

    /// Whether a request is fatal to a member, of this version or any other.
    pub(super) fn is_fatal(&self, command: &Command) -> bool {
        match command {
            Command::ClusterMemberAttrSet(request) => ![MEMBER, MemberId(0)].contains(&request.member),
            _ => false,
        }
    }

    /// Evaluates a transaction without changing the state.
    pub(super) fn txn(&self, request: &TxnRequest) -> (Result<Kv, Rejected>, Vec<Change>, State) {
        let leases: BTreeSet<LeaseId> = self.leases.keys().copied().collect();
        run_reference_txn(&self.history, &leases, request)
    }

    fn apply_txn(&mut self, request: &TxnRequest) -> (Result<Kv, Rejected>, Vec<Change>) {
        let (response, changes, state) = self.txn(request);
        if !changes.is_empty() {
            self.history.states.push(state);
        }
        (response, changes)
    }

    /// Applies a single operation as a one-operation transaction.
    fn apply_op(&mut self, op: Op) -> Expected {
        let (response, changes) = self.apply_txn(&TxnRequest { success: vec![op], ..TxnRequest::default() });
        let response = response.map(|response| match response {
            Kv::Txn { mut responses, .. } => ClientResponse::Kv(responses.remove(0)),
            response => panic!("expected a txn response, got {response:?}"),
        });
        (response, changes)
    }

    fn compact(&mut self, request: &CompactionRequest) -> Result<ClientResponse, Rejected> {
        if request.revision <= self.history.compacted {
            return Err(Rejected::Compacted);
        }
        if request.revision > self.history.current() {
            return Err(Rejected::FutureRevision);
        }
        self.history.compacted = request.revision;
        Ok(ClientResponse::Empty)
    }

    fn grant(&mut self, request: &LeaseGrantRequest) -> Result<ClientResponse, Rejected> {
        match request.id {
            LeaseId(0) => return Err(Rejected::LeaseNotFound),
            _ if request.ttl > TTL_SECONDS_MAX => return Err(Rejected::LeaseTtlTooLarge),
            id if self.leases.contains_key(&id) => return Err(Rejected::LeaseExists),
            _ => {}
        }
        let row = LeaseRow { id: request.id, ttl: request.ttl.max(Store::default().lease_ttl_min()), remaining: 0 };
        self.leases.insert(row.id, row);
        Ok(ClientResponse::Granted(LeaseGranted { id: row.id, ttl: row.ttl }))
    }

    fn checkpoint(&mut self, request: &LeaseCheckpointRequest) {
        for checkpoint in &request.checkpoints {
            if let Some(row) = self.leases.get_mut(&checkpoint.id) {
                row.remaining = checkpoint.remaining_ttl;
            }
        }
    }

    fn alarm(&mut self, request: &AlarmRequest) -> Vec<Alarm> {
        let alarm = Alarm { member: request.member, kind: request.alarm };
        let entry = (alarm.kind.number(), alarm.member);
        let is_returned = match request.action {
            AlarmAction::Activate if alarm.kind == AlarmKind::None => false,
            AlarmAction::Activate => {
                self.alarms.insert(entry);
                true
            }
            AlarmAction::Deactivate => self.alarms.remove(&entry),
            AlarmAction::Unknown(_) => false,
            AlarmAction::Get => {
                let is_listed = |active: &Alarm| alarm.kind == AlarmKind::None || alarm.kind == active.kind;
                return self.alarms().into_iter().filter(is_listed).collect();
            }
        };
        if is_returned { vec![alarm] } else { Vec::new() }
    }

    fn revoke(&mut self, request: &LeaseRevokeRequest) -> Expected {
        if self.leases.remove(&request.id).is_none() {
            return (Err(Rejected::LeaseNotFound), vec![]);
        }
        let before = self.state().clone();
        let mut state = before.clone();
        let mut changes = Vec::new();
        for key in self.keys_of(request.id) {
            state.remove(&key);
            changes.push((None, key.clone(), before.get(&key).cloned()));
        }
        if !changes.is_empty() {
            self.history.states.push(state);
        }
        (Ok(ClientResponse::Empty), changes)
    }
}
