//! Encodes polls and reports: an HMAC-SHA256 tag, then a protobuf message.
//!
//! A report's tag also covers the request with its nonce, so a recorded report cannot be replayed.

use std::io;

use bytes::Bytes;
use detcd_core::ids::MemberId;
use detcd_core::membership::auto_cluster::{ClusterView, Report, SlotMember, State};
use prost::Message;
use ring::hmac;

use super::NoReport;
use crate::config::auto_cluster::AutoClusterConfig;

const TAG_BYTES: usize = 32;

#[derive(Message)]
pub(super) struct Query {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) nonce: Vec<u8>,
    #[prost(fixed64, tag = "2")]
    pub(super) id: u64,
    /// The requester's desired size if it is waiting to join, otherwise zero.
    #[prost(uint32, tag = "3")]
    pub(super) join_size: u32,
}

#[derive(Message)]
struct WireReport {
    #[prost(uint32, tag = "1")]
    slot: u32,
    /// The responder's `NAME=URL`.
    #[prost(string, tag = "2")]
    entry: String,
    #[prost(fixed64, tag = "3")]
    id: u64,
    #[prost(uint32, tag = "4")]
    size: u32,
    #[prost(fixed64, repeated, tag = "5")]
    roster: Vec<u64>,
    #[prost(bool, tag = "6")]
    is_retired: bool,
    /// Set by a running member, like the remaining fields.
    #[prost(fixed64, optional, tag = "7")]
    cluster: Option<u64>,
    #[prost(fixed64, optional, tag = "8")]
    leader: Option<u64>,
    #[prost(message, repeated, tag = "9")]
    members: Vec<WireMember>,
    #[prost(bool, tag = "10")]
    is_initial: bool,
    #[prost(bool, tag = "11")]
    has_removed_requester: bool,
}

#[derive(Message)]
struct WireMember {
    #[prost(fixed64, tag = "1")]
    id: u64,
    #[prost(uint32, optional, tag = "2")]
    slot: Option<u32>,
    #[prost(bool, tag = "3")]
    is_learner: bool,
}

pub(super) struct Codec {
    key: hmac::Key,
    /// The `NAME=URL` of each slot.
    entries: Vec<String>,
}

/// The bytes that a tag covers. `request` is empty if `body` is itself a request.
fn signed_bytes(request: &[u8], body: &[u8]) -> Vec<u8> {
    [&(request.len() as u64).to_be_bytes(), request, body].concat()
}

impl Codec {
    pub(super) fn new(config: &AutoClusterConfig, token: &str) -> Self {
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &config.secret.0), token.as_bytes());
        let entries = config.slots.iter().map(ToString::to_string).collect();
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()), entries }
    }

    fn sign(&self, request: &[u8], message: &impl Message) -> Bytes {
        let body = message.encode_to_vec();
        [hmac::sign(&self.key, &signed_bytes(request, &body)).as_ref(), &body].concat().into()
    }

    fn verify<M: Message + Default>(&self, request: &[u8], bytes: &[u8]) -> Option<M> {
        let (tag, body) = bytes.split_at_checked(TAG_BYTES)?;
        hmac::verify(&self.key, &signed_bytes(request, body), tag).ok()?;
        M::decode(body).ok()
    }

    pub(super) fn encode_query(&self, query: &Query) -> Bytes {
        self.sign(&[], query)
    }

    pub(super) fn decode_query(&self, request: &[u8]) -> Option<Query> {
        self.verify(&[], request)
    }

    pub(super) fn encode_report(&self, request: &[u8], report: &Report) -> Bytes {
        let slot = report.slot as u32;
        let size = report.size as u32;
        let entry = self.entries[report.slot].clone();
        let mut wire = WireReport { slot, entry, id: report.id.0, size, ..WireReport::default() };
        match &report.state {
            State::Empty { roster } => wire.roster = roster.iter().map(|id| id.0).collect(),
            State::Retired => wire.is_retired = true,
            State::Running(view) => {
                let member = |&SlotMember { id, slot, is_learner }| WireMember {
                    id: id.0,
                    slot: slot.map(|slot| slot as u32),
                    is_learner,
                };
                wire.members = view.members.iter().map(member).collect();
                (wire.cluster, wire.leader) = (Some(view.cluster), view.leader.map(|id| id.0));
                (wire.is_initial, wire.has_removed_requester) = (view.is_initial, view.has_removed_requester);
            }
        }
        self.sign(request, &wire)
    }

    /// Every slot in the result is in this member's list.
    pub(super) fn decode_report(&self, request: &[u8], response: &[u8]) -> io::Result<Report> {
        let wire: WireReport =
            self.verify(request, response).ok_or_else(|| io::Error::other(NoReport::Unauthenticated))?;
        if self.entries.get(wire.slot as usize) != Some(&wire.entry) || wire.id == 0 || wire.size == 0 {
            return Err(io::Error::other(format!("{} responded, whose --auto-cluster differs", wire.entry)));
        }
        let member = |member: &WireMember| SlotMember {
            id: MemberId(member.id),
            slot: member.slot.map(|slot| slot as usize).filter(|slot| *slot < self.entries.len()),
            is_learner: member.is_learner,
        };
        let state = match wire.cluster {
            Some(cluster) => State::Running(ClusterView {
                cluster,
                leader: wire.leader.map(MemberId),
                members: wire.members.iter().map(member).collect(),
                is_initial: wire.is_initial,
                has_removed_requester: wire.has_removed_requester,
            }),
            None if wire.is_retired => State::Retired,
            None => State::Empty { roster: wire.roster.into_iter().map(MemberId).collect() },
        };
        Ok(Report { slot: wire.slot as usize, id: MemberId(wire.id), size: wire.size as usize, state })
    }
}
