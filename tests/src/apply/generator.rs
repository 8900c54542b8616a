//! Generates requests from raw bytes. Each byte is one choice, so every fuzzer mutation still yields a request.
//!
//! Keys come from a few small families, so that requests collide: single letters, pairs of letters, hundreds of
//! numbered keys (which fill index leaves by count), and long keys with a common prefix (which fill leaves by size).

use bytes::Bytes;
use detcd_core::command::{
    AlarmAction, AlarmKind, AlarmRequest, ClusterMemberAttrSetRequest, ClusterVersionSetRequest, Command,
    CompactionRequest, Compare, CompareOperand, CompareResult, CompareTarget, DeleteRangeRequest,
    DowngradeInfoSetRequest, LeaseCheckpoint, LeaseCheckpointRequest, LeaseGrantRequest, LeaseRevokeRequest, Op,
    PutRequest, RangeRequest, SortOrder, SortTarget, TxnRequest,
};
use detcd_core::ids::{LeaseId, MemberId};
use detcd_core::membership::Version;

/// Maximum number of puts in a bulk transaction: etcd's default `--max-txn-ops`.
const BULK_PUTS_MAX: u8 = 128;
/// Maximum nesting depth of transactions.
const DEPTH_MAX: u8 = 2;
/// Common prefix of the long keys. Fifty of them overflow an index leaf.
const LONG_KEY_PREFIX: [u8; 400] = [b'p'; 400];

/// Generates commands from input bytes. Once they are exhausted, every choice is zero.
pub struct CommandGenerator<'a> {
    rest: &'a [u8],
    /// The store's revision before the next request.
    current: i64,
}

impl<'a> CommandGenerator<'a> {
    #[must_use]
    pub const fn new(rest: &'a [u8]) -> Self {
        Self { rest, current: 1 }
    }

    /// The next request for a store at revision `current`, or `None` if the input is exhausted.
    pub fn command(&mut self, current: i64) -> Option<Command> {
        self.current = current;
        (!self.rest.is_empty()).then(|| self.any_command())
    }

    fn byte(&mut self) -> u8 {
        let (first, rest) = self.rest.split_first().map_or((0, self.rest), |(first, rest)| (*first, rest));
        self.rest = rest;
        first
    }

    /// A value in `0..choices`.
    fn choose(&mut self, choices: u8) -> u8 {
        self.byte() % choices
    }

    fn one_in(&mut self, n: u8) -> bool {
        self.choose(n) == 1
    }

    fn any_command(&mut self) -> Command {
        match self.choose(20) {
            0..=2 => Command::Put(self.put()),
            3 => Command::DeleteRange(self.delete()),
            4 | 5 => Command::Range(self.range()),
            6..=9 => Command::Txn(self.txn(DEPTH_MAX)),
            10 => Command::Compaction(CompactionRequest { revision: self.number(), physical: self.one_in(2) }),
            11 => Command::LeaseGrant(LeaseGrantRequest { ttl: self.number(), id: self.lease() }),
            12 => Command::LeaseRevoke(LeaseRevokeRequest { id: self.lease() }),
            13 => self.checkpoint(),
            14 | 15 => self.alarm(),
            16 | 17 => self.bulk_put(),
            18 => self.bulk_delete(),
            _ => self.cluster_command(),
        }
    }

    /// A revision, version or TTL: a small number, a boundary value, or a number near the current revision.
    fn number(&mut self) -> i64 {
        match self.byte() {
            255 => i64::MAX,
            254 => i64::MIN,
            253 => -1,
            near @ 128.. => self.current + 1 - i64::from(near % 16),
            small => i64::from(small),
        }
    }

    fn key(&mut self) -> Bytes {
        match self.choose(8) {
            0..=3 => vec![b'a' + self.choose(8)].into(),
            4 => vec![b'a' + self.choose(8), b'a' + self.choose(8)].into(),
            5 | 6 => numbered_key(self.byte()),
            _ => long_key(self.choose(64)),
        }
    }

    fn range_end(&mut self, key: &Bytes) -> Bytes {
        match self.choose(4) {
            0 => Bytes::new(),
            1 => Bytes::from_static(b"\0"),
            2 => self.key(),
            _ => prefix_end(key),
        }
    }

    fn lease(&mut self) -> LeaseId {
        // Leases 1 and -2 exist from the start.
        LeaseId([0, 1, -2, 3, 4, i64::MAX][usize::from(self.choose(6))])
    }

    fn put(&mut self) -> PutRequest {
        let key = self.key();
        let value = vec![b'v'; usize::from(self.choose(4))].into();
        let put = PutRequest { key, value, prev_kv: self.one_in(2), ..PutRequest::default() };
        match self.choose(6) {
            0 => PutRequest { lease: self.lease(), ..put },
            1 => PutRequest { ignore_value: true, value: Bytes::new(), ..put },
            2 => PutRequest { ignore_lease: true, ..put },
            _ => put,
        }
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        let key = self.key();
        DeleteRangeRequest { range_end: self.range_end(&key), key, prev_kv: self.one_in(2) }
    }

    fn range(&mut self) -> RangeRequest {
        let key = self.key();
        let request = RangeRequest { range_end: self.range_end(&key), key, ..RangeRequest::default() };
        let plain = RangeRequest {
            limit: i64::from(self.choose(6)),
            revision: if self.one_in(3) { self.number() } else { 0 },
            keys_only: self.one_in(4),
            count_only: self.one_in(6),
            ..request
        };
        if !self.one_in(2) {
            return plain;
        }
        let sorted = RangeRequest {
            sort_order: SortOrder::from_number(self.choose(3).into()),
            sort_target: SortTarget::from_number(self.choose(5).into()),
            ..plain
        };
        match self.choose(8) {
            0 => RangeRequest { min_mod_revision: self.number(), ..sorted },
            1 => RangeRequest { max_mod_revision: self.number(), ..sorted },
            2 => RangeRequest { min_create_revision: self.number(), ..sorted },
            3 => RangeRequest { max_create_revision: self.number(), ..sorted },
            _ => sorted,
        }
    }

    fn compare(&mut self) -> Compare {
        let key = self.key();
        let target = CompareTarget::from_number(self.choose(5).into());
        let matching = match target {
            CompareTarget::Version => CompareOperand::Version(self.number()),
            CompareTarget::Create => CompareOperand::Create(self.number()),
            CompareTarget::Mod => CompareOperand::Mod(self.number()),
            CompareTarget::Lease => CompareOperand::Lease(self.lease().0),
            _ => CompareOperand::Value(vec![b'v'; usize::from(self.choose(4))].into()),
        };
        Compare {
            result: CompareResult::from_number(self.choose(4).into()),
            target,
            range_end: if self.one_in(4) { self.range_end(&key) } else { Bytes::new() },
            key,
            operand: if self.one_in(8) { CompareOperand::Unset } else { matching },
        }
    }

    fn txn(&mut self, depth: u8) -> TxnRequest {
        let compare = (0..self.choose(3)).map(|_| self.compare()).collect();
        TxnRequest { compare, success: self.ops(depth), failure: self.ops(depth) }
    }

    fn ops(&mut self, depth: u8) -> Vec<Op> {
        (0..self.choose(4)).map(|_| self.op(depth)).collect()
    }

    fn op(&mut self, depth: u8) -> Op {
        match self.choose(8) {
            0..=2 => Op::Put(self.put()),
            3 | 4 => Op::Range(self.range()),
            5 => Op::DeleteRange(self.delete()),
            _ if depth == 0 => Op::Range(self.range()),
            _ => Op::Txn(self.txn(depth - 1)),
        }
    }

    fn checkpoint(&mut self) -> Command {
        let checkpoint =
            |generator: &mut Self| LeaseCheckpoint { id: generator.lease(), remaining_ttl: generator.number() };
        let checkpoints = (0..self.choose(4)).map(|_| checkpoint(self)).collect();
        Command::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints })
    }

    /// Deactivates more often than it activates, because an active alarm rejects most other requests.
    fn alarm(&mut self) -> Command {
        let action = match self.choose(8) {
            0..=3 => AlarmAction::Deactivate,
            4 | 5 => AlarmAction::Get,
            6 => AlarmAction::Activate,
            _ => AlarmAction::from_number(self.choose(4).into()),
        };
        let alarm = AlarmKind::from_number(self.choose(4).into());
        Command::Alarm(AlarmRequest { action, member: MemberId(self.choose(2).into()), alarm })
    }

    /// A transaction that puts many adjacent keys.
    fn bulk_put(&mut self) -> Command {
        let first = self.byte();
        let count = self.choose(BULK_PUTS_MAX) + 1;
        let lease = self.lease();
        let are_long = self.one_in(4);
        let key = |index: u8| if are_long { long_key(index) } else { numbered_key(index) };
        let put = |index: u8| PutRequest { key: key(first.wrapping_add(index)), lease, ..PutRequest::default() };
        Command::Txn(TxnRequest {
            success: (0..count).map(|index| Op::Put(put(index))).collect(),
            ..TxnRequest::default()
        })
    }

    /// Deletes a run of numbered keys that spans one or more index leaves.
    fn bulk_delete(&mut self) -> Command {
        let (first, count) = (self.byte(), self.byte());
        let key = numbered_key(first);
        let range_end = numbered_key(first.saturating_add(count));
        Command::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: self.one_in(2) })
    }

    /// A cluster metadata command, which touches no key.
    fn cluster_command(&mut self) -> Command {
        match self.choose(3) {
            0 => Command::ClusterVersionSet(ClusterVersionSetRequest {
                version: Version { major: 3, minor: self.choose(8).into(), patch: 0 },
            }),
            1 => {
                Command::DowngradeInfoSet(DowngradeInfoSetRequest { enabled: self.one_in(2), version: "3.6.0".into() })
            }
            _ => Command::ClusterMemberAttrSet(ClusterMemberAttrSetRequest {
                member: MemberId(self.choose(2).into()),
                name: "a".into(),
                client_urls: Vec::new(),
            }),
        }
    }
}

fn numbered_key(index: u8) -> Bytes {
    format!("n{index:03}").into()
}

fn long_key(index: u8) -> Bytes {
    [&LONG_KEY_PREFIX[..], &[index]].concat().into()
}

/// The `range_end` that covers all keys with this prefix.
fn prefix_end(key: &[u8]) -> Bytes {
    let mut end = key.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end.into();
        }
    }
    Bytes::from_static(b"\0")
}
