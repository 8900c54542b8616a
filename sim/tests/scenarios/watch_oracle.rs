//! Checks that the watch oracle accepts a valid sequence of responses and rejects one with a single defect.

use std::collections::BTreeMap;

use bytes::Bytes;
use detcd_core::ids::{LeaseId, Revision};
use detcd_core::mvcc::KeyValue;
use detcd_io::store::buckets::{RevisionKey, encode_key_value, encode_tombstone};
use detcd_proto::{etcdserverpb as pb, mvccpb};
use detcd_sim::check::rows::Rows;
use detcd_sim::check::{Invariant, watch};
use detcd_sim::record::{WatchRecorder, WatcherHistory};

/// A store in which `a` is written at 2, `a` and `b` are written at 3, and `a` is deleted at 4.
fn rows() -> Rows {
    Rows::read(&table()).expect("the table is valid")
}

fn table() -> BTreeMap<Bytes, Bytes> {
    let mut table: BTreeMap<Bytes, Bytes> = BTreeMap::new();
    for (main, sub, key, created) in [(2, 0, "a", 2), (3, 0, "a", 2), (3, 1, "b", 3)] {
        let kv = KeyValue {
            key: key.into(),
            created,
            modified: main,
            version: main - created + 1,
            value: "v".into(),
            lease: LeaseId(0),
        };
        let mut bytes = Vec::new();
        encode_key_value(&kv, &mut bytes);
        table.insert(Bytes::copy_from_slice(RevisionKey::put(Revision::new(main, sub)).as_slice()), bytes.into());
    }
    let mut bytes = Vec::new();
    encode_tombstone(b"a", &mut bytes);
    table.insert(Bytes::copy_from_slice(RevisionKey::tombstone(Revision::new(4, 0)).as_slice()), bytes.into());
    table
}

fn put(key: &'static str, created: i64, modified: i64) -> mvccpb::KeyValue {
    let version = modified - created + 1;
    let (key, value) = (key.into(), "v".into());
    mvccpb::KeyValue { key, create_revision: created, mod_revision: modified, version, value, lease: 0 }
}

fn event(kv: mvccpb::KeyValue, prev_kv: Option<mvccpb::KeyValue>) -> mvccpb::Event {
    mvccpb::Event { r#type: i32::from(kv.version == 0), kv: Some(kv), prev_kv }
}

fn watch_response(revision: i64, events: Vec<mvccpb::Event>) -> pb::WatchResponse {
    let header = Some(pb::ResponseHeader { revision, ..pb::ResponseHeader::default() });
    pb::WatchResponse { header, events, ..pb::WatchResponse::default() }
}

fn valid_responses() -> Vec<pb::WatchResponse> {
    let deleted = mvccpb::KeyValue { key: "a".into(), mod_revision: 4, ..mvccpb::KeyValue::default() };
    vec![
        watch_response(2, vec![event(put("a", 2, 2), None)]),
        watch_response(3, vec![event(put("a", 2, 3), Some(put("a", 2, 2))), event(put("b", 3, 3), None)]),
        watch_response(3, Vec::new()),
        watch_response(4, vec![event(deleted, Some(put("a", 2, 3)))]),
    ]
}

fn all_keys(start: i64) -> pb::WatchCreateRequest {
    let (key, range_end) = ("a".into(), Bytes::from_static(b"\0"));
    pb::WatchCreateRequest { key, range_end, start_revision: start, prev_kv: true, ..Default::default() }
}

/// Runs the oracle on one watcher's responses and returns the violated invariant, if any.
fn violated_invariant(request: pb::WatchCreateRequest, responses: Vec<pb::WatchResponse>) -> Option<Invariant> {
    let watches = WatchRecorder::default();
    let mut watched = WatcherHistory::new(0, request, &watch_response(1, Vec::new()));
    watched.responses = responses;
    let _ = watches.begin(watched);
    watch::check(&watches, &rows(), &[], None).err().map(|violation| violation.invariant)
}

/// Runs the oracle on a watcher that sees only the deletion of `b` at revision 4, although the table also has puts of
/// `b` in that revision. `put_subs` and `delete_sub` are sub-revisions.
fn violated_with_overwrite(put_subs: &[i64], delete_sub: i64, compactions: &[i64]) -> Option<Invariant> {
    let mut table = table();
    for sub in put_subs {
        let value = table[RevisionKey::put(Revision::new(3, 1)).as_slice()].clone();
        table.insert(Bytes::copy_from_slice(RevisionKey::put(Revision::new(4, *sub)).as_slice()), value);
    }
    let mut bytes = Vec::new();
    encode_tombstone(b"b", &mut bytes);
    let tombstone = RevisionKey::tombstone(Revision::new(4, delete_sub));
    table.insert(Bytes::copy_from_slice(tombstone.as_slice()), bytes.into());
    let kv = mvccpb::KeyValue { key: "b".into(), mod_revision: 4, ..mvccpb::KeyValue::default() };
    let request = pb::WatchCreateRequest { key: "b".into(), start_revision: 4, ..Default::default() };
    let watches = WatchRecorder::default();
    let mut watched = WatcherHistory::new(0, request, &watch_response(4, Vec::new()));
    watched.responses = vec![watch_response(4, vec![event(kv, None)]), watch_response(4, Vec::new())];
    let _ = watches.begin(watched);
    let rows = Rows::read(&table).expect("the table is valid");
    watch::check(&watches, &rows, compactions, None).err().map(|violation| violation.invariant)
}

#[test]
fn overwritten_put_may_be_missing_only_after_compaction_at_its_revision() {
    assert_eq!(violated_with_overwrite(&[1], 2, &[3, 4]), None);
    assert_eq!(violated_with_overwrite(&[1], 2, &[3]), Some(Invariant::Watch));
    assert_eq!(violated_with_overwrite(&[2], 1, &[3, 4]), Some(Invariant::Watch), "a put after the delete is kept");
}

#[test]
fn valid_watch_responses_pass() {
    assert_eq!(violated_invariant(all_keys(0), valid_responses()), None);
    assert_eq!(violated_invariant(all_keys(3), valid_responses().split_off(1)), None);
    let no_puts = pb::WatchCreateRequest { filters: vec![0], ..all_keys(0) };
    assert_eq!(violated_invariant(no_puts, valid_responses().split_off(2)), None);
    assert_eq!(violated_invariant(all_keys(0), Vec::new()), None, "a stream may end before its first event");
}

#[test]
fn watch_oracle_detects_each_defect() {
    type Defect = fn(&mut Vec<pb::WatchResponse>);
    let defects: [(&str, Defect); 9] = [
        ("a gap", |responses| drop(responses.remove(0))),
        ("a duplicate", |responses| responses.insert(1, responses[0].clone())),
        ("reordered events", |responses| responses[1].events.swap(0, 1)),
        ("half a revision", |responses| drop(responses[1].events.pop())),
        ("a revision in two parts", |responses| {
            let rest = responses[1].events.pop().into_iter().collect();
            responses.insert(2, watch_response(3, rest));
        }),
        ("early progress notification", |responses| responses.insert(1, watch_response(3, Vec::new()))),
        ("no previous value", |responses| responses[1].events[0].prev_kv = None),
        ("a wrong previous value", |responses| responses[3].events[0].prev_kv = Some(put("a", 2, 2))),
        ("a header behind its events", |responses| responses[3] = watch_response(3, responses[3].events.clone())),
    ];
    for (name, inject) in defects {
        let mut responses = valid_responses();
        inject(&mut responses);
        assert_eq!(violated_invariant(all_keys(0), responses), Some(Invariant::Watch), "{name}");
    }
}

#[test]
fn watcher_is_canceled_only_by_a_real_compaction_of_unsent_events() {
    let canceled_at = |compact_revision, delivered: usize| {
        let cancel = pb::WatchResponse { canceled: true, compact_revision, ..watch_response(4, Vec::new()) };
        let watches = WatchRecorder::default();
        let mut watched = WatcherHistory::new(0, all_keys(0), &watch_response(1, Vec::new()));
        watched.responses = [&valid_responses()[..delivered], &[cancel]].concat();
        let _ = watches.begin(watched);
        watch::check(&watches, &rows(), &[2, 4], None).err().map(|violation| violation.invariant)
    };
    assert_eq!(canceled_at(4, 1), None);
    assert_eq!(canceled_at(3, 1), Some(Invariant::Watch), "no compaction at 3");
    assert_eq!(canceled_at(5, 1), Some(Invariant::Watch), "no compaction at 5");
    assert_eq!(canceled_at(4, 4), Some(Invariant::Watch), "the watcher already had every event");
}

#[test]
fn no_response_may_follow_watch_cancellation() {
    let compacted =
        |compact_revision| pb::WatchResponse { canceled: true, compact_revision, ..watch_response(4, Vec::new()) };
    let client_canceled = || compacted(0);
    let violated = |tail: &[pb::WatchResponse]| {
        let mut watched = WatcherHistory::new(0, all_keys(0), &watch_response(1, Vec::new()));
        for response in [&valid_responses()[..1], tail].concat() {
            watched.add(&response);
        }
        let watches = WatchRecorder::default();
        let _ = watches.begin(watched);
        watch::check(&watches, &rows(), &[4], None).err().map(|violation| violation.invariant)
    };
    assert_eq!(violated(&[compacted(4), client_canceled()]), None);
    assert_eq!(violated(&[valid_responses()[1].clone(), client_canceled()]), None);
    let invalid_tails = [
        [compacted(4), compacted(4)].to_vec(),
        [compacted(4), watch_response(4, Vec::new())].to_vec(),
        [compacted(4), client_canceled(), client_canceled()].to_vec(),
        [client_canceled(), client_canceled()].to_vec(),
        [client_canceled(), valid_responses()[1].clone()].to_vec(),
        [client_canceled(), compacted(4)].to_vec(),
    ];
    for invalid_tail in invalid_tails {
        assert_eq!(violated(&invalid_tail), Some(Invariant::Watch), "{invalid_tail:?}");
    }
}

#[test]
fn no_response_may_precede_the_start_revision() {
    assert_eq!(violated_invariant(all_keys(3), valid_responses()), Some(Invariant::Watch));
    assert_eq!(violated_invariant(all_keys(9), vec![watch_response(4, Vec::new())]), Some(Invariant::Watch));
}

#[test]
fn watch_client_that_never_catches_up_is_detected() {
    let watches = WatchRecorder::default();
    watches.end(0, true);
    assert_eq!(watch::check(&watches, &rows(), &[], None), Ok(()));
    watches.end(1, false);
    assert!(watch::check(&watches, &rows(), &[], None).is_err());
}
