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
