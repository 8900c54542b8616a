//! Holds of the write queue for starved watchers.

use super::*;

const HEAVY: u16 = 0;

/// A queue that has begun a hold at time zero, in which the heavy client has used up its allowance.
fn holding_queue() -> WriteQueue<u64> {
    let mut queue = WriteQueue::default();
    queue.on_watches(ms(0), true);
    let verdict = queue.admit(Write { bytes: 100_000, ..write(HEAVY, 0, 5_000) }, Memory::Enough);
    let Some(Verdict::Propose(slot)) = verdict else { panic!("a single large write counts as light") };
    queue.on_applied(ms(1), slot);
    queue
}

/// Returns whether the write has to wait.
fn is_held(queue: &mut WriteQueue<u64>, write: Write) -> bool {
    queue.observe(write.arrived, LogRound::default());
    let must_wait = queue.admit(write, Memory::Enough).is_none();
    if must_wait {
        queue.wait(write, write.id.number);
    }
    must_wait
}

fn released(queue: &mut WriteQueue<u64>, now: u64) -> usize {
    queue.on_tick(ms(now), LogRound::default());
    core::iter::from_fn(|| queue.poll(ms(now))).inspect(|(_, it)| assert!(matches!(it, Verdict::Propose(_)))).count()
}

#[test]
fn hold_spares_light_clients_leases_and_short_deadlines() {
    let mut queue = holding_queue();
    assert!(is_held(&mut queue, write(HEAVY, 2, 5_000)));
    assert!(!is_held(&mut queue, write(LIGHT, 3, 5_000)));
    assert!(!is_held(&mut queue, Write { is_lease: true, ..write(HEAVY, 4, 5_000) }));
    assert!(!is_held(&mut queue, write(HEAVY, 5, 1_000)));
    assert_eq!(queue.held_writes(), 1);
}

/// Fills the window with one write that is late, and returns its slot.
fn fill_window(queue: &mut WriteQueue<u64>, arrived: u64) -> Slot {
    let verdict = queue.admit(Write { bytes: 1_000_000, ..write(HEAVY + 1, arrived, 1_000) }, Memory::Enough);
    let Some(Verdict::Propose(slot)) = verdict else { panic!("the window is empty") };
    slot
}

/// Queues 20 writes of the heavy client, and one each that no hold may delay. They are too large to bypass the queue.
/// Returns the numbers of the last three.
fn queue_behind_full_window(queue: &mut WriteQueue<u64>, from: u64) -> [u64; 3] {
    assert!((from..from + 20).all(|now| is_held(queue, Write { bytes: 200_000, ..write(HEAVY, now, 5_000) })));
    let light = write(LIGHT, from + 20, 5_000);
    let lease = Write { is_lease: true, ..write(HEAVY, from + 21, 5_000) };
    let urgent = write(HEAVY, from + 22, 1_000);
    [light, lease, urgent].map(|write| {
        assert!(is_held(queue, Write { bytes: 200_000, ..write }));
        write.id.number
    })
}

/// Completes each proposal at once, and returns the numbers of the writes that left the queue.
fn drain(queue: &mut WriteQueue<u64>, now: u64, in_flight: Slot) -> Vec<u64> {
    queue.on_applied(ms(now), in_flight);
    let mut numbers = Vec::new();
    while let Some((number, Verdict::Propose(slot))) = queue.poll(ms(now)) {
        queue.on_applied(ms(now), slot);
        numbers.push(number);
    }
    numbers.sort_unstable();
    numbers
}

#[test]
fn spared_writes_that_find_the_window_full_do_not_wait_for_the_end_of_the_hold() {
    let mut queue = holding_queue();
    let in_flight = fill_window(&mut queue, 2);
    let spared = queue_behind_full_window(&mut queue, 250);
    assert_eq!(drain(&mut queue, 280, in_flight), spared);
    assert_eq!(queue.waiting(), 20);
}

#[test]
fn spared_writes_that_were_queued_before_a_hold_do_not_wait_for_its_end() {
    let mut queue = WriteQueue::default();
    let in_flight = fill_window(&mut queue, 2);
    let spared = queue_behind_full_window(&mut queue, 250);
    queue.on_watches(ms(275), true);
    assert!(drain(&mut queue, 280, in_flight).ends_with(&spared));
    assert_eq!(queue.waiting(), 4, "the heavy client counted as light for its first 16 writes");
}

#[test]
fn light_connections_are_held_only_while_they_are_the_load() {
    let mut queue = holding_queue();
    let passed = (100..600).filter(|client| queue.admit(write(*client, 2, 5_000), Memory::Enough).is_some());
    assert!((20..50).contains(&passed.count()), "about 50 kB pass at once");
    assert!(!is_held(&mut queue, write(LIGHT, 20, 5_000)));
}

#[test]
fn held_writes_pass_together_once_the_watchers_have_caught_up() {
    let mut queue = holding_queue();
    assert!((2..100).all(|now| is_held(&mut queue, write(HEAVY, now, 5_000))));
    assert_eq!(released(&mut queue, 200), 0);
    queue.on_watches(ms(210), false);
    assert_eq!(released(&mut queue, 210), 98);
}

#[test]
fn writers_keep_a_third_of_the_time_if_the_watchers_never_catch_up() {
    let mut queue = holding_queue();
    let mut passed = 0;
    for now in (10..=6_000).step_by(10) {
        let write = Write { bytes: 2_000, ..write(HEAVY, now, 5_000) };
        queue.observe(write.arrived, LogRound::default());
        if let Some(Verdict::Propose(slot)) = queue.admit(write, Memory::Enough) {
            queue.on_applied(write.arrived, slot);
            passed += 1;
        }
    }
    assert_eq!(passed, 600 / 3);
}
