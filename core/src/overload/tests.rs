//! Tests single decisions of the queues. Times are milliseconds.

mod holds;
mod models;
mod thresholds;

use alloc::vec::Vec;
use core::net::SocketAddr;
use core::time::Duration;

use super::RequestId;
use super::backlog::Backlog;
use super::lists::{ListTurns, TURNS};
use super::writes::{LogLoad, LogRound, Memory, Method, Slot, Verdict, Write, WriteQueue};

const LIGHT: u16 = 9;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn id(client: u16, number: u64) -> RequestId {
    RequestId { connection: SocketAddr::from(([10, 0, 0, 1], client)), number }
}

#[test]
fn delay_of_a_member_that_gets_no_cpu_is_no_stall() {
    let passed = [true, false].map(|runs| {
        let mut queue = WriteQueue::<()>::default();
        assert!((0..30).all(|_| queue.admit(write(0, 0, 2_000), Memory::Enough).is_some()));
        assert!(queue.start_ticks(ms(0)));
        for now in (20..300).step_by(20).filter(|_| runs) {
            queue.on_tick(ms(now), LogRound::default());
        }
        queue.observe(ms(300), LogRound::default());
        queue.admit(large_write(301), Memory::Enough).is_some()
    });
    assert_eq!(passed, [true, false]);
}

/// After a proposal that took 400 ms, the next one is on time for three times as long, unless the CPU is starved.
#[test]
fn member_that_keeps_losing_its_cpu_holds_writes_back_sooner() {
    let passed = [0, 1, 6].map(|pauses| {
        let (mut queue, slot) = blocked_queue();
        queue.on_applied(ms(400), slot);
        assert!(queue.admit(large_write(1_000), Memory::Enough).is_some());
        assert!(queue.start_ticks(ms(1_000)));
        let runs = |now: &u64| 1_000 + pauses * 100 <= *now || now.is_multiple_of(100);
        for now in (1_020..=1_600).step_by(20).filter(runs) {
            queue.on_tick(ms(now), LogRound::default());
        }
        queue.admit(large_write(1_600), Memory::Enough).is_some()
    });
    assert_eq!(passed, [true, true, false]);
}

/// A leader has appended a burst while it was cut off. Those proposals are lost, so they will never complete.
#[test]
fn proposals_to_a_former_leader_hold_no_write_back() {
    let passed = [0, 1].map(|leaders_found| {
        let mut queue = WriteQueue::<()>::default();
        assert!((0..2_000).all(|_| queue.admit(write(0, 0, 2_000), Memory::Enough).is_some()));
        queue.observe(ms(8_000), LogRound { leaders_found, ..LogRound::default() });
        queue.admit(large_write(8_000), Memory::Enough).is_some()
    });
    assert_eq!(passed, [false, true]);
}

#[test]
fn writes_pass_during_a_late_round_that_is_too_light_to_last_long() {
    let passed = [90_000, 200_000].map(|bytes| {
        let mut queue = WriteQueue::<()>::default();
        queue.observe(ms(0), LogRound::default());
        assert!(queue.admit(Write { bytes, ..write(0, 0, 2_000) }, Memory::Enough).is_some());
        queue.admit(large_write(100), Memory::Enough).is_some()
    });
    assert_eq!(passed, [true, false]);
}

#[test]
fn low_memory_rejects_only_the_heavy_client() {
    let mut queue = WriteQueue::default();
    let write = |client, number| Write {
        id: id(client, number),
        bytes: 100,
        arrived: ms(0),
        timeout: ms(2_000),
        is_lease: false,
    };
    (0..200).for_each(|number| queue.wait(write(u16::from(number < 20), number), ()));
    let cases = [(0, Memory::Enough), (0, Memory::Low), (1, Memory::Low)];
    let verdicts = cases.map(|(client, memory)| queue.admit(write(client, 200), memory));
    assert!(matches!(verdicts, [None, Some(Verdict::Reject), None]));
}

#[test]
fn light_clients_pass_a_long_queue_at_a_limited_rate() {
    let mut queue = WriteQueue::default();
    let write =
        |client, now| Write { id: id(client, now), bytes: 976, arrived: ms(now), timeout: ms(2_000), is_lease: false };
    (0..20).for_each(|now| queue.wait(write(0, now), ()));
    let passed = |client| (20..1_020).filter(|now| queue.admit(write(client, *now), Memory::Enough).is_some()).count();
    assert_eq!([0, LIGHT].map(passed), [0, 74]);
}

#[test]
fn oldest_write_gets_every_second_turn_once_it_has_waited_long() {
    let turns_of_the_single_connection = [400, 600].map(|now| {
        let mut queue = WriteQueue::default();
        (0..50).for_each(|arrived| queue.wait(write(0, arrived, 10_000), 0));
        (1..=100).for_each(|client| queue.wait(write(client, now - 1, 10_000), client));
        (0..20).filter(|_| queue.poll(ms(now)).unwrap().0 == 0).count()
    });
    assert_eq!(turns_of_the_single_connection, [1, 1 + 10]);
}

fn write(client: u16, now: u64, timeout: u64) -> Write {
    Write { id: id(client, now), bytes: 100, arrived: ms(now), timeout: ms(timeout), is_lease: false }
}

/// Its window is full of one proposal, which is large enough to explain a delay.
fn blocked_queue() -> (WriteQueue<()>, Slot) {
    let mut queue = WriteQueue::default();
    let verdict = queue.admit(Write { bytes: 200_000, ..write(0, 0, 2_000) }, Memory::Enough);
    let Some(Verdict::Propose(slot)) = verdict else { panic!("{verdict:?}") };
    (queue, slot)
}

fn large_write(now: u64) -> Write {
    Write { bytes: 1_500_000, ..write(0, now, 7_000) }
}

#[test]
fn small_write_does_not_wait_for_a_single_burst_to_drain() {
    let (mut queue, _) = blocked_queue();
    assert!(queue.admit(large_write(60), Memory::Enough).is_none());
    assert!(queue.admit(write(LIGHT, 61, 1_000), Memory::Enough).is_some());
}

#[test]
fn more_small_writes_pass_at_once_while_the_log_is_idle() {
    let passed = [LogLoad(0), LogLoad(201_000)].map(|load| {
        let (mut queue, _) = blocked_queue();
        queue.observe(ms(60), LogRound { load, ..LogRound::default() });
        let retry = Write { bytes: 3_000, ..write(LIGHT, 60, 1_000) };
        (0..100).filter(|_| queue.admit(retry, Memory::Enough).is_some()).count()
    });
    assert_eq!(passed, [31, 6]);
}

#[test]
fn abandoned_proposal_does_not_delay_the_next_write() {
    let mut queue = WriteQueue::default();
    for now in (0..5_000).step_by(500) {
        assert!(queue.admit(large_write(now), Memory::Enough).is_some());
        queue.cancel(id(0, now));
        assert!(queue.admit(large_write(now + 100), Memory::Enough).is_some());
        assert!(queue.admit(large_write(now + 101), Memory::Enough).is_none());
        queue.wait(large_write(now + 101), ());
        queue.cancel(id(0, now + 100));
        let Some(((), Verdict::Propose(slot))) = queue.poll(ms(now + 102)) else { panic!("it waits at {now}") };
        queue.on_failed(ms(now + 103), slot);
    }
}

#[test]
fn lost_burst_does_not_hold_back_the_next_one() {
    let (mut queue, _) = blocked_queue();
    queue.cancel(id(0, 0));
    queue.observe(ms(12_000), LogRound::default());
    assert!((12_000..12_040).all(|now| queue.admit(large_write(now), Memory::Enough).is_some()));
}

#[test]
fn cancelling_every_write_does_not_bypass_the_window() {
    let (mut queue, _) = blocked_queue();
    queue.cancel(id(0, 0));
    let passed = (50..95).filter(|now| {
        let verdict = queue.admit(Write { bytes: 130_000, ..large_write(*now) }, Memory::Enough);
        queue.cancel(id(0, *now));
        verdict.is_some()
    });
    assert_eq!(passed.count(), 4);
}

#[test]
fn lost_large_proposal_delays_only_large_probes() {
    let probe_millis = |next: Write| {
        let mut queue = WriteQueue::default();
        assert!(queue.admit(large_write(0), Memory::Enough).is_some());
        queue.wait(next, ());
        (100..7_000).find(|now| queue.poll(ms(*now)).is_some())
    };
    assert_eq!([write(0, 100, 7_000), large_write(100)].map(probe_millis), [Some(150), Some(1_652)]);
}

#[test]
fn noop_probes_release_a_large_write_but_acknowledge_no_later_one() {
    let mut queue = WriteQueue::default();
    assert!(queue.admit(large_write(0), Memory::Enough).is_some());
    assert!(queue.poll_noop_probe(ms(150)).is_none(), "no write waits");
    (200..202).for_each(|now| queue.wait(large_write(now), ()));
    let probes: Vec<_> = (210..600).filter_map(|now| queue.poll_noop_probe(ms(now))).collect();
    let releases = |slot| {
        queue.on_failed(ms(600), slot);
        queue.poll(ms(600)).is_some()
    };
    assert_eq!(probes.into_iter().map(releases).collect::<Vec<_>>(), [true, false, false]);
}

fn backlog_with_unread_input() -> Backlog {
    let mut backlog = Backlog::default();
    backlog.on_turn_ended(true, || ms(0));
    backlog
}

/// Offers a write that has been unread since 50 ms.
fn sheds_unread(queue: &mut WriteQueue<()>, write: Write) -> bool {
    let mut backlog = backlog_with_unread_input();
    assert!(!backlog.on_busy(ms(0)) && backlog.on_busy(ms(50)));
    (0..100).for_each(|_| backlog.on_request());
    let unread = backlog.unread(|| write.arrived).unwrap();
    queue.sheds_unread(write.arrived, write.id.connection, unread, write.timeout, Method::Write)
}

#[test]
fn only_light_clients_pass_the_window_while_the_heavy_ones_are_shed_unread() {
    let (mut queue, _) = blocked_queue();
    assert!(sheds_unread(&mut queue, write(0, 1_900, 2_000)));
    assert_eq!(
        [0, LIGHT].map(|client| queue.admit(write(client, 1_900, 2_000), Memory::Enough).is_some()),
        [false, true]
    );
    queue.wait(write(0, 1_900, 2_000), ());
    assert!(queue.poll(ms(1_901)).is_some(), "the probe is still due");
}

#[test]
fn short_deadlines_of_one_client_shed_no_other() {
    let (mut queue, slot) = blocked_queue();
    assert_eq!(
        [(0, 10), (1, 2_000), (0, 2_000)]
            .map(|(client, timeout)| sheds_unread(&mut queue, write(client, 700, timeout))),
        [true, false, true]
    );
    queue.wait(write(2, 700, 10), ());
    (100..120).chain([709]).for_each(|now| queue.wait(write(3, now, 1_000), ()));
    queue.on_applied(ms(710), slot);
    assert!(matches!([(); 2].map(|()| queue.poll(ms(710)).unwrap().1), [Verdict::Reject, Verdict::Propose(_)]));
}

#[test]
fn burst_passes_while_a_proposal_waits_for_three_slow_syncs() {
    let (mut queue, slot) = blocked_queue();
    queue.on_applied(ms(200), slot);
    let passed = [1_000, 1_600, 1_700].map(|now| queue.admit(large_write(now), Memory::Enough).is_some());
    assert_eq!(passed, [true, true, false]);
}

#[test]
fn rejection_ends_the_bursts_of_a_heavy_connection_for_a_while() {
    let passed = [(0, 2_000), (1, 2_000), (0, 60_000)].map(|(rejected, now)| {
        let (mut queue, slot) = blocked_queue();
        queue.on_applied(ms(200), slot);
        assert!(sheds_unread(&mut queue, write(rejected, 1_900, 2_000)));
        (now..now + 10).filter(|now| queue.admit(large_write(*now), Memory::Enough).is_some()).count()
    });
    assert_eq!(passed, [1, 10, 10]);
}

#[test]
fn connections_that_fill_the_queue_do_not_pass_it_before_they_are_heavy() {
    let mut queue = WriteQueue::default();
    (0..20).for_each(|now| queue.wait(write(now as u16 % 4, now, 2_000), ()));
    queue.wait(write(LIGHT, 20, 2_000), ());
    assert_eq!([0, LIGHT].map(|client| queue.admit(write(client, 21, 2_000), Memory::Enough).is_some()), [false, true]);
}

#[test]
fn write_near_its_deadline_is_rejected_only_after_a_long_wait() {
    let verdicts = [10, 600].map(|timeout| {
        let (mut queue, slot) = blocked_queue();
        queue.wait(write(1, 100, timeout), ());
        queue.wait(write(1, 98 + timeout, timeout), ());
        queue.on_applied(ms(99 + timeout), slot);
        queue.poll(ms(99 + timeout)).unwrap().1
    });
    assert!(matches!(verdicts, [Verdict::Propose(_), Verdict::Reject]));
}

#[test]
fn write_near_its_deadline_is_proposed_if_no_more_writes_arrive() {
    let (mut queue, slot) = blocked_queue();
    queue.wait(write(1, 100, 600), ());
    queue.on_applied(ms(699), slot);
    assert!(matches!(queue.poll(ms(699)), Some(((), Verdict::Propose(_)))));
}

#[test]
fn list_near_its_deadline_is_rejected_only_after_a_long_wait_or_in_a_long_queue() {
    let are_late = [(10, 9, 10), (100, 9, 10), (10, 600, 1_000), (100, 600, 2_000)].map(|(lists, waited, timeout)| {
        let mut turns = ListTurns::default();
        (0..lists).for_each(|number| _ = turns.enter(id(0, number), ()));
        turns.is_too_late(ms(waited), ms(timeout))
    });
    assert_eq!(are_late, [false, true, true, false]);
}

#[test]
fn refusal_keeps_the_base_latency() {
    let (mut queue, slot) = blocked_queue();
    queue.on_applied(ms(900), slot);
    let large = |now| Write { bytes: 1 << 20, ..write(0, now, 7_000) };
    let Some(Verdict::Propose(slot)) = queue.admit(large(900), Memory::Enough) else { panic!("the window is empty") };
    queue.on_failed(ms(900), slot);
    assert!([5_000, 5_500].into_iter().all(|now| queue.admit(large(now), Memory::Enough).is_some()));
}

#[test]
fn uploads_after_an_idle_period_are_not_late() {
    let mut backlog = Backlog::default();
    backlog.on_busy(ms(0));
    (1..100).for_each(|stream| backlog.on_partial_upload(stream, || ms(60_000)));
    assert!(!backlog.unread(|| ms(60_010)).unwrap().has_late_uploads(ms(2_000), false));
}

#[test]
fn turns_alternate_between_connections_and_prefer_older_reads() {
    let mut turns = ListTurns::default();
    let mut enter = |client, number| turns.enter(id(client, number), number).is_some();
    assert!((0..TURNS as u64).all(|number| enter(0, number)));
    assert!(![(0, 12), (0, 11), (0, 10), (1, 13)].into_iter().any(|(client, number)| enter(client, number)));
    assert_eq!(turns.leave(id(0, 11)), None, "a cancelled wait frees no turn");
    assert_eq!([0, 1, 2, 3].map(|number| turns.leave(id(0, number))), [Some(10), Some(13), Some(12), None]);
    assert_eq!([20, 21].map(|number| turns.enter(id(0, number), number)), [Some(20), None]);
}

#[test]
fn wait_is_the_age_of_the_oldest_ping_since_the_connection_was_drained() {
    let mut backlog = backlog_with_unread_input();
    let waited = |backlog: &Backlog| backlog.unread(|| ms(1_000)).map(|unread| unread.waited);
    assert_eq!([0, 49, 50, 60, 300].map(|now| backlog.on_busy(ms(now))), [false, false, true, false, true]);
    assert_eq!(waited(&backlog), Some(ms(950)));
    backlog.on_ping_acknowledged();
    assert_eq!(waited(&backlog), Some(ms(700)));
    (0..3).for_each(|_| backlog.on_drained());
    assert_eq!(waited(&backlog), Some(ms(700)));
    backlog.on_drained();
    assert_eq!(waited(&backlog), None);
    assert_eq!((1..1_000).filter(|step| backlog.on_busy(ms(400 * step))).count(), 127);
    backlog.on_ping_acknowledged();
    assert_eq!(waited(&backlog), Some(ms(200)));
}

#[test]
fn many_slow_uploads_shed_writes_but_no_reads() {
    let (mut backlog, mut queue) = (Backlog::default(), WriteQueue::<()>::default());
    backlog.on_busy(ms(0));
    (0..100_000).for_each(|stream| backlog.on_partial_upload(stream, || ms(0)));
    let mut sheds = |now, method| {
        queue.sheds_unread(ms(now), id(0, 0).connection, backlog.unread(|| ms(now)).unwrap(), ms(2_000), method)
    };
    let results = [sheds(1_400, Method::Write), sheds(1_600, Method::Read), sheds(1_600, Method::Write)];
    assert_eq!(results, [false, false, true]);
    (17..=4_096).for_each(|stream| backlog.on_upload_ended(stream));
    assert_eq!(backlog.unread(|| ms(9_000)), None);
}

#[test]
fn late_acknowledgement_of_a_paused_client_sheds_nothing() {
    let mut backlog = backlog_with_unread_input();
    assert!(!backlog.on_busy(ms(0)) && backlog.on_busy(ms(50)));
    for expected in [false, true] {
        (0..16).for_each(|_| backlog.on_request());
        assert_eq!(backlog.unread(|| ms(9_000)).unwrap().is_too_late(ms(2_000), false), expected);
    }
}

#[test]
fn ping_that_waits_inside_a_slow_client_shows_no_overload() {
    let mut backlog = Backlog::default();
    for burst in (0..5_000).step_by(100) {
        backlog.on_busy(ms(burst));
        (0..100).for_each(|_| backlog.on_request());
        backlog.on_turn_ended(true, || ms(burst));
        backlog.on_turn_ended(false, || ms(burst + 2));
    }
    assert_eq!(backlog.unread(|| ms(5_000)).unwrap().waited, ms(392));
}

#[test]
fn turns_are_short_for_a_second_after_a_late_one() {
    let mut backlog = Backlog::default();
    let turns =
        [(0, true), (5, false), (500, true), (600, true), (601, false), (1_500, true), (1_501, false), (1_700, true)];
    let are_short = turns.map(|(now, has_input)| backlog.on_turn_ended(has_input, || ms(now)));
    assert_eq!(are_short, [false, false, false, true, true, true, true, false]);
}
