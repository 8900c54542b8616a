//! WAL replay, batched proposals and serialization.

use detcd_core::ids::{Index, MemberId, Term, Ticket};
use detcd_core::raft::*;

const IDS: [MemberId; 2] = [MemberId(1), MemberId(2)];

fn entry(index: u64, term: u64) -> Entry {
    Entry { term: Term(term), index: Index(index), kind: EntryKind::Normal, payload: Bytes::from_static(b"\xff") }
}

fn write(entries: &[Entry]) -> Write {
    Write { snapshot: None, entries: entries.to_vec(), hard_state: None, sync: Sync::Required }
}

fn snapshot(index: u64, term: u64) -> Snapshot {
    Snapshot { mark: entry(index, term).mark(), configuration: Configuration::of_voters([IDS[0]]) }
}

fn log_up_to_4() -> Restored {
    let mut restored = Restored::bootstrap(IDS);
    restored.replay(write(&[entry(2, 1), entry(3, 1), entry(4, 1)])).unwrap();
    restored
}

#[test]
fn replay_overwrites_the_tail_and_rejects_gaps() {
    let mut restored = log_up_to_4();
    restored.replay(write(&[entry(3, 2)])).unwrap();
    for index in [0, 1, 5, u64::MAX] {
        assert!(restored.replay(write(&[entry(index, 2)])).is_err(), "{index}");
    }
    assert_eq!(restored.entries, [entry(2, 1), entry(3, 2)]);
}

#[test]
fn replayed_snapshot_discards_later_entries() {
    let mut restored = log_up_to_4();
    restored.replay(Write { snapshot: Some(snapshot(3, 2)), ..write(&[]) }).unwrap();
    assert_eq!(restored.entries, []);
    assert_eq!(Raft::restore(Config::new(IDS[0]), restored).unwrap().applied_snapshot(), Some(snapshot(3, 2)));
}

#[test]
fn compaction_survives_an_older_snapshot_and_hard_state() {
    let mut restored = log_up_to_4();
    let in_flight = Write { hard_state: Some(restored.hard_state), ..write(&[]) };
    restored.compact(snapshot(3, 1));
    restored.compact(snapshot(2, 1));
    restored.replay(in_flight).unwrap();
    assert_eq!(restored.entries, [entry(4, 1)]);
    assert_eq!(Raft::restore(Config::new(IDS[0]), restored).unwrap().commit(), Index(3));
}

#[test]
fn proposed_batch_is_one_write_within_the_limits() {
    let size = entry(0, 0).size();
    let limits = Limits {
        append_bytes_max: 2 * size,
        in_flight_messages_max: 2,
        uncommitted_bytes_max: 5 * size,
        ..Limits::DEFAULT
    };
    let config = Config { pre_vote: false, limits, ..Config::new(IDS[0]) };
    let mut raft = Raft::restore(config, Restored::bootstrap(IDS)).unwrap();
    let mut effects = Effects::new();
    raft.step(Input::Expired(Timer::Election), &mut effects);
    for message in [Message::VoteGranted { term: Term(2) }, Message::AppendAccepted { term: Term(2), index: Index(2) }]
    {
        raft.step(Input::Persisted { writes: 1 }, &mut effects);
        raft.receive(IDS[1], message, &mut effects).unwrap();
    }
    effects.clear();

    raft.propose((0..).map(Ticket).zip(["a", "", "b", "c", "d", "e", "f"].map(Bytes::from)), &mut effects);
    let summary = effects.iter().map(|effect| match effect {
        Effect::Refused { ticket, why } => format!("{} {why:?}", ticket.0),
        Effect::Send { message: Message::Append { entries, .. }, .. } => format!("send {}", entries.len()),
        Effect::Append(write) => format!("write {}", write.entries.len()),
        other => panic!("{other:?}"),
    });
    assert_eq!(Vec::from_iter(summary), ["1 Empty", "6 TooMany", "send 2", "send 2", "write 5"]);
}

#[test]
fn serialized_message_is_stable_in_binary_and_text_formats() {
    let message =
        Message::Append { term: Term(2), previous: entry(4, 1).mark(), entries: vec![entry(5, 2)], commit: Index(3) };
    let binary = [1, 2, 1, 4, 1, 2, 5, 0, 1, 255, 3];
    assert_eq!(postcard::to_vec(&message).unwrap(), binary);
    assert_eq!(postcard::from_bytes::<Message>(&binary).unwrap(), message);
    let text = concat!(
        r#"{"Append":{"term":2,"previous":{"term":1,"index":4},"#,
        r#""entries":[{"term":2,"index":5,"kind":"Normal","payload":[255]}],"commit":3}}"#
    );
    assert_eq!(serde_json::to_string(&message).unwrap(), text);
    assert_eq!(serde_json::from_str::<Message>(text).unwrap(), message);
}
