//! Tests of sharing and limits. The simulator checks the watch guarantees.

use bytes::Buf as _;
use detcd_proto::mvccpb::{Event, KeyValue};
use pb::watch_request::RequestUnion;
use prost::Message as _;

use super::*;

fn at(revision: i64) -> pb::ResponseHeader {
    pb::ResponseHeader { revision, ..Default::default() }
}

fn put(mod_revision: i64) -> pb::WatchResponse {
    let kv = KeyValue { mod_revision, value: vec![0; 20_000].into(), ..Default::default() };
    pb::WatchResponse { events: vec![Event { kv: Some(kv), ..Default::default() }], ..empty(at(mod_revision)) }
}

fn requests(hub: &mut Hub, link_id: LinkId) -> Vec<RequestUnion> {
    std::iter::from_fn(|| hub.next_request(link_id)).collect()
}

/// Confirms the feed that the hub has opened, if any, with its ID as the watch ID. Returns it with its start revision.
fn opened(hub: &mut Hub, revision: i64) -> Option<(FeedId, i64)> {
    let (id, link_id) = hub.feeds.last_key_value().map(|(id, feed)| (*id, feed.link_id))?;
    let start = requests(hub, link_id).into_iter().find_map(|request| match request {
        RequestUnion::CreateRequest(request) => Some(request.start_revision),
        _ => None,
    })?;
    hub.on_response(link_id, &pb::WatchResponse { created: true, watch_id: id.0 as i64, ..empty(at(revision)) });
    Some((id, start))
}

fn watch(hub: &mut Hub, stream: StreamId, key: &'static str, revision: i64) -> Option<FeedId> {
    hub.create(stream, &pb::WatchCreateRequest { key: key.into(), ..Default::default() }, at(revision));
    let feed = opened(hub, revision);
    assert!(responses(hub, stream)[0].created);
    feed.map(|(id, _)| id)
}

fn responses(hub: &mut Hub, stream: StreamId) -> Vec<pb::WatchResponse> {
    let mut body: Bytes = std::iter::from_fn(|| hub.read(stream)).flatten().collect();
    let next = || {
        let length = body.try_get_uint(5).ok()?;
        Some(pb::WatchResponse::decode(body.split_to(length as usize)).unwrap())
    };
    std::iter::from_fn(next).collect()
}

/// Two streams on one feed, created at these revisions.
fn pair(limits: Limits, revisions: [i64; 2]) -> (Hub, [StreamId; 2], FeedId) {
    let mut hub = Hub::new(limits);
    let streams = [hub.open(Caller::default()), hub.open(Caller::default())];
    let feed = watch(&mut hub, streams[0], "k", revisions[0]).unwrap();
    assert_eq!(watch(&mut hub, streams[1], "k", revisions[1]), None);
    (hub, streams, feed)
}

#[test]
fn different_tokens_do_not_share_a_feed() {
    let (mut hub, _, feed) = pair(Limits::default(), [1, 1]);
    let other = hub.open(Caller { token: Some("other".into()), requires_leader: false });
    assert!(watch(&mut hub, other, "k", 1).is_some());
    hub.receive(feed, &put(2));
    assert!(responses(&mut hub, other).is_empty());
}

#[test]
fn slow_stream_detaches_catches_up_and_merges() {
    let (mut hub, [fast, slow], feed) = pair(Limits { stream_bytes: 1_000, ..Limits::default() }, [1, 1]);
    for revision in 2..=3 {
        hub.receive(feed, &put(revision));
        assert!(responses(&mut hub, fast) == [put(revision)]);
    }
    assert!(responses(&mut hub, slow) == [put(2)]);
    let (catch_up, start) = opened(&mut hub, 3).unwrap();
    hub.receive(catch_up, &put(start));
    assert!(responses(&mut hub, slow) == [put(3)]);
    assert_eq!((hub.feeds.len(), hub.coalesced_watchers(), hub.queued_bytes), (1, 1, 0));
}

#[test]
fn stalled_stream_ends_at_the_total_limit() {
    let (mut hub, [fast, stalled], feed) = pair(Limits { queued_bytes: 50_000, ..Limits::default() }, [1, 1]);
    for revision in 2..10 {
        hub.receive(feed, &put(revision));
        assert!(responses(&mut hub, fast) == [put(revision)]);
    }
    assert!(hub.effects.iter().any(|effect| matches!(effect, Effect::End(id, ..) if *id == stalled)));
    hub.end(fast, Status::cancelled(""));
    assert_eq!([hub.queued_bytes, hub.watcher_bytes, hub.feeds.len(), hub.topics.len()], [0; 4]);
    assert!(hub.links.open.is_empty() && hub.links.vacancies.is_empty());
}

#[test]
fn watchers_beyond_the_limit_are_rejected() {
    let (mut hub, [stream, _], _) = pair(Limits { watcher_bytes: 3_000, ..Limits::default() }, [1, 1]);
    hub.create(stream, &pb::WatchCreateRequest { key: "k".into(), ..Default::default() }, at(1));
    assert!(responses(&mut hub, stream)[0].cancel_reason.contains("too many watchers"));
}

#[test]
fn compaction_cancels_only_the_watchers_below_it() {
    let (mut hub, [old, new], feed) = pair(Limits::default(), [1, 7]);
    hub.receive(feed, &pb::WatchResponse { canceled: true, compact_revision: 8, ..empty(at(0)) });
    assert_eq!(responses(&mut hub, old)[0].compact_revision, 8);
    assert_eq!(responses(&mut hub, new), []);
    // The first attempt finds the member ahead of the cursor.
    assert_eq!([(); 2].map(|()| opened(&mut hub, 9).unwrap().1), [0, 8]);
}

#[test]
fn progress_waits_for_every_feed_and_never_precedes_a_sent_event() {
    let (mut hub, [stream, _], busy) = pair(Limits::default(), [1, 1]);
    let quiet = watch(&mut hub, stream, "quiet", 1).unwrap();
    let progress = |watch_id, revision| pb::WatchResponse { watch_id, ..empty(at(revision)) };
    hub.request_progress(stream, at(2));
    hub.receive(busy, &put(3));
    assert_eq!(responses(&mut hub, stream).len(), 1);
    hub.receive(quiet, &progress(NO_ID, 2));
    assert_eq!(responses(&mut hub, stream), [progress(1, 2), progress(0, 3)]);
    hub.request_progress(stream, at(3));
    hub.receive(quiet, &progress(NO_ID, 3));
    assert_eq!(responses(&mut hub, stream), [progress(NO_ID, 3)]);
}

fn create_from(hub: &mut Hub, stream: StreamId, start_revision: i64, revision: i64) {
    hub.create(stream, &pb::WatchCreateRequest { key: "h".into(), start_revision, ..Default::default() }, at(revision));
}

#[test]
fn progress_that_a_create_response_overtook_does_not_skip_history() {
    let (mut hub, [stream, _], feed) = pair(Limits::default(), [9, 9]);
    let (link_id, progress) = (hub.feeds[&feed].link_id, pb::WatchResponse { watch_id: NO_ID, ..empty(at(9)) });
    hub.refresh_cursors(link_id);
    assert_eq!(requests(&mut hub, link_id).len(), 1);
    create_from(&mut hub, stream, 2, 9);
    let (historical, _) = opened(&mut hub, 9).unwrap();
    hub.on_response(link_id, &progress);
    hub.on_response(link_id, &pb::WatchResponse { watch_id: historical.0 as i64, header: Some(at(9)), ..put(2) });
    assert!(responses(&mut hub, stream).last().unwrap().events == put(2).events);
    assert!(matches!(requests(&mut hub, link_id)[..], [RequestUnion::ProgressRequest(_)]));
    hub.on_response(link_id, &progress);
    assert!(!hub.feeds[&historical].needs_progress());
}

#[test]
fn feed_that_closes_before_its_create_response_is_canceled() {
    let (mut hub, [stream, _], feed) = pair(Limits::default(), [1, 1]);
    let link_id = hub.feeds[&feed].link_id;
    create_from(&mut hub, stream, 0, 1);
    assert_eq!(requests(&mut hub, link_id).len(), 1);
    hub.end(stream, Status::cancelled(""));
    hub.on_response(link_id, &pb::WatchResponse { created: true, watch_id: 77, ..empty(at(1)) });
    assert_eq!(requests(&mut hub, link_id), [RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 77 })]);
}

#[test]
fn feed_does_not_start_in_the_future_of_a_lagging_member() {
    let (mut hub, [stream, _], _) = pair(Limits::default(), [1, 1]);
    create_from(&mut hub, stream, 5, 9);
    assert_eq!([(); 2].map(|()| opened(&mut hub, 3).unwrap().1), [5, 0]);
}

#[test]
fn long_histories_and_unsynced_links_are_kept_from_other_feeds() {
    let (mut hub, [first, second], feed) = pair(Limits::default(), [5_000, 5_000]);
    let link_id = hub.feeds[&feed].link_id;
    create_from(&mut hub, first, 2, 5_000);
    assert_eq!(hub.links.open.len(), 2);
    hub.refresh_cursors(link_id);
    for _ in 0..8 {
        assert_eq!(requests(&mut hub, link_id).len(), 1);
        hub.retry_progress(link_id);
    }
    watch(&mut hub, second, "new", 5_000);
    assert_eq!(hub.links.open.len(), 3);
}

#[test]
fn progress_of_a_lagging_feed_does_not_move_another_watcher_before_its_start() {
    for start_revision in [0, 20] {
        let (mut hub, [stream, _], _) = pair(Limits::default(), [18, 18]);
        hub.create(
            stream,
            &pb::WatchCreateRequest { key: "other".into(), start_revision, ..Default::default() },
            at(19),
        );
        let (feed, _) = opened(&mut hub, 19).unwrap();
        hub.receive(feed, &empty(at(20)));
        responses(&mut hub, stream);
        hub.request_progress(stream, at(18));
        let notified = responses(&mut hub, stream).into_iter().map(|it| (it.watch_id, it.header.unwrap().revision));
        assert_eq!(notified.collect::<Vec<_>>(), [(0, 18), (1, 20)], "start {start_revision}");
    }
}

#[test]
fn response_above_the_total_limit_survives_later_input() {
    let (mut hub, streams, feed) = pair(Limits { queued_bytes: 10_000, ..Limits::default() }, [1, 1]);
    hub.receive(feed, &put(2));
    hub.shed();
    assert!(streams.iter().all(|stream| responses(&mut hub, *stream) == [put(2)]));
    hub.shed();
    assert_eq!(hub.overdraft_bytes, 0);
}
