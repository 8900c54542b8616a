//! The leader's default comparison of the members, for divergence that checksums cannot show, such as a bug in apply.
//!
//! Every minute it compares a digest of the newest revisions, so each row is read once. It compares the whole KV hash
//! after a mismatch, once per scrub interval, and hourly if a member does not serve digests.
//!
//! Invariant: it names no member as corrupt and repairs nothing. If all checksums match, the majority may be wrong.

use std::time::Duration;

use detcd_core::apply::EventKind;
use detcd_core::ids::Revision;
use detcd_core::watch::Change;
use detcd_io::clock::Instant;
use detcd_io::coop;
use detcd_io::store::backend::Backend;
use detcd_io::store::buckets::Bucket;
use detcd_io::store::checked::row::checksum;

use super::periodic::{Checker, Comparison, Reaction};
use crate::context::ServerContext;
use crate::peers::forward::PeerDigest;

pub(super) const DIGEST_INTERVAL_MAX: Duration = Duration::from_secs(60);
const FIRST_HASH_DELAY_MAX: Duration = Duration::from_secs(5 * 60);
/// How often the KV hash is compared with members that do not serve digests.
const FALLBACK_INTERVAL: Duration = Duration::from_secs(3600);

/// Runs until the member stops. `hash_interval` is the time between two comparisons of the whole KV hash.
pub async fn run<B: Backend>(member: ServerContext<B>, hash_interval: Duration) {
    let mut checker = Checker::new(member.clone(), Comparison::Data);
    let mut hashed_at = Instant::now();
    let mut hash_delay = hash_interval.min(FIRST_HASH_DELAY_MAX);
    // The range ends one interval ago, so that the followers have applied it.
    let mut range = (member.store().current(), member.store().current());
    while checker.sleep_unless_stopped(hash_interval.min(DIGEST_INTERVAL_MAX)).await {
        let (after, last) = range;
        range = (last, member.store().current());
        let is_comparing = member.driver().state().is_leader() && 1 < member.store().membership().iter().len();
        let result = if is_comparing { compare_digests(&member, after, last).await } else { Digests::default() };
        if result.is_unsupported {
            hash_delay = hash_delay.min(FALLBACK_INTERVAL);
        }
        if result.has_mismatch || hash_delay <= hashed_at.elapsed() {
            (hashed_at, hash_delay) = (Instant::now(), hash_interval);
            // etcd's releases differ in what they hash, and etcd does not stop writes unless it is told to.
            let reaction = if result.is_unsupported { Reaction::Log } else { Reaction::Alarm };
            if is_comparing {
                checker.check_and_report(reaction).await;
            }
        }
    }
}

/// The result of comparing digests with all peers that responded.
#[derive(Default)]
struct Digests {
    has_mismatch: bool,
    /// A peer is etcd, or an earlier detcd.
    is_unsupported: bool,
}

async fn compare_digests<B: Backend>(member: &ServerContext<B>, after: i64, last: i64) -> Digests {
    let after = after.max(member.store().compacted()).min(last);
    let mut result = Digests::default();
    let local = history_digest(member, after, last).await;
    let cluster = member.identity().cluster;
    for response in member.query_peers(|client, urls| client.history_digest(urls, cluster, after, last)).await {
        match response {
            Ok(PeerDigest::Digest(digest)) => result.has_mismatch |= local.is_some_and(|local| local != digest),
            Ok(PeerDigest::Unsupported) => result.is_unsupported = true,
            Err(_) => {}
        }
    }
    result
}

/// A digest of the revisions after `after`, up to `last`. `None` if some of them are compacted or not yet applied.
pub async fn history_digest<B: Backend>(member: &ServerContext<B>, after: i64, last: i64) -> Option<u64> {
    let store = member.store();
    if after < 0 || store.current() < last {
        return None;
    }
    let mut next = (after < last).then(|| Revision::new(after + 1, 0));
    let mut digest = 0_u64;
    while let Some(first) = next {
        let chunk = store.changes(first, Revision::end_of(last), member.fanout().limits().stream_step());
        let chunk = chunk.map_err(|fault| member.fail(fault)).ok()?;
        digest = chunk.rows.iter().fold(digest, |digest, (revision, change)| add_row(digest, *revision, change));
        next = chunk.next;
        coop::yield_now().await;
    }
    (store.compacted() <= after).then_some(digest)
}

fn add_row(digest: u64, revision: Revision, Change { kind, kv, .. }: &Change) -> u64 {
    let is_put = i64::from(*kind == EventKind::Put);
    let fields = [digest.cast_signed(), revision.main, revision.sub, is_put, kv.created, kv.version, kv.lease.0];
    let contents = checksum(Bucket::Key, &kv.key, &kv.value).to_be_bytes();
    checksum(Bucket::Key, &contents, fields.map(i64::to_be_bytes).as_flattened())
}
