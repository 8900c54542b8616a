//! Runs the write queue against models of a disk with group commit and of a slow apply. Times are milliseconds.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::time::Duration;

use super::{LIGHT, id, ms};
use crate::overload::writes::{LogLoad, LogRound, Memory, Slot, Verdict, Write, WriteQueue};

const END: u64 = 30_000;

#[derive(Default)]
struct Model {
    /// They share the disk. Requests are spread evenly.
    members: Vec<WriteQueue<u64>>,
    /// By number, until the caller has a response or leaves.
    open: BTreeMap<u64, Write>,
    next_batch: Vec<(u64, Slot)>,
    commits: u64,
    /// With the end of each.
    served: Vec<(Write, Duration)>,
    failed: Vec<Write>,
}

impl Model {
    /// `arrivals` gets the time and the open requests. `sync` gets the time and the size of a batch, and returns its
    /// duration, or `None` to lose it.
    fn run(
        members: usize,
        timeout: u64,
        arrivals: impl Fn(u64, u64) -> u64,
        sync: impl Fn(u64, u64) -> Option<u64>,
    ) -> Self {
        let (mut model, mut number, mut batch, mut synced_at) = (Self::default(), 0, Vec::<(u64, Slot)>::new(), 0);
        model.members.resize_with(members, WriteQueue::default);
        for now in 0..END {
            let load = LogLoad::of(batch.len() as u64, || 1_000 * batch.len() as u64);
            model
                .members
                .iter_mut()
                .for_each(|queue| queue.observe(ms(now), LogRound { commit: model.commits, load, leaders_found: 0 }));
            let heavy = (0..arrivals(now, model.open.len() as u64)).map(|index| ((now + index) % 6) as u16);
            for client in heavy.chain((now % 50 == 0).then_some(LIGHT)) {
                number += 1;
                let write = Write {
                    id: id(client, number),
                    bytes: 1_000,
                    arrived: ms(now),
                    timeout: ms(timeout),
                    is_lease: false,
                };
                model.open.insert(number, write);
                match model.queue(number).admit(write, Memory::Enough) {
                    Some(verdict) => model.on_verdict(number, verdict),
                    None => model.queue(number).wait(write, number),
                }
            }
            if synced_at <= now {
                model.commits += batch.len() as u64;
                for (number, slot) in core::mem::replace(&mut batch, core::mem::take(&mut model.next_batch)) {
                    let Some(write) = model.open.remove(&number) else { continue };
                    model.served.push((write, ms(now)));
                    model.queue(number).on_applied(ms(now), slot);
                    model.poll(now);
                }
                match sync(now, batch.len() as u64).filter(|_| !batch.is_empty()) {
                    Some(duration) => synced_at = now + duration,
                    None => batch.clear(),
                }
            }
            model.poll(now);
        }
        model
    }

    fn queue(&mut self, number: u64) -> &mut WriteQueue<u64> {
        let position = (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize % self.members.len();
        &mut self.members[position]
    }

    fn poll(&mut self, now: u64) {
        while let Some(write) = self.open.first_entry().filter(|at| at.get().arrived + at.get().timeout <= ms(now)) {
            let write = write.remove();
            self.queue(write.id.number).cancel(write.id);
            self.failed.push(write);
        }
        while let Some((number, verdict)) = self.members.iter_mut().find_map(|queue| queue.poll(ms(now))) {
            self.on_verdict(number, verdict);
        }
    }

    fn on_verdict(&mut self, number: u64, verdict: Verdict) {
        match verdict {
            Verdict::Propose(slot) => self.next_batch.push((number, slot)),
            Verdict::Reject => self.failed.extend(self.open.remove(&number)),
        }
    }

    /// The share of a capacity per second that the last 20 s have used, and the light client's failures among 600.
    fn check_overload(&self, capacity: u64, case: impl core::fmt::Debug) {
        let percent = self.served.iter().filter(|(_, at)| ms(10_000) <= *at).count() as u64 * 5 / capacity;
        let light = self.failed.iter().filter(|write| write.id.connection.port() == LIGHT).count();
        assert!(
            70 <= percent && light <= 6,
            "{case:?} on {}: {percent} % throughput, {light} light failures",
            self.members.len()
        );
    }

    /// The arrival of the last request that failed or took longer.
    fn last_slower_than(&self, millis: u64) -> Option<Duration> {
        let slow = self.served.iter().filter(|(write, at)| write.arrived + ms(millis) < *at).map(|(write, _)| write);
        slow.chain(&self.failed).map(|write| write.arrived).max()
    }
}

fn rate(now: u64, per_second: u64) -> u64 {
    (now + 1) * per_second / 1_000 - now * per_second / 1_000
}

#[test]
fn overloaded_disk_keeps_its_throughput_and_serves_the_light_client() {
    for members in [1, 3] {
        for case @ (capacity, factor, fsync) in
            [(200, 8, 1), (1_000, 2, 1), (1_000, 8, 10), (5_000, 4, 2), (1_000, 4, 50)]
        {
            let arrivals = |now, _| rate(now, if now < 3_000 { capacity / 2 } else { factor * capacity });
            let sync = |_, size| Some(fsync + size * 1_000 / capacity);
            let peak = Model::run(members, 60_000, |_, open| 1_000_u64.saturating_sub(open), sync).served.len() as u64
                * 1_000
                / END;
            Model::run(members, 2_000, arrivals, sync).check_overload(peak, case);
        }
    }
}

#[test]
fn window_follows_a_disk_that_loses_its_bandwidth() {
    for members in [1, 3] {
        let sync = |now, size| Some(1 + if now < 3_000 { size / 20 } else { size });
        Model::run(members, 2_000, |now, _| rate(now, 8_000), sync).check_overload(1_000, ());
    }
}

#[test]
fn saturated_member_resumes_before_the_drain_interval_ends_if_its_syncs_slow_down() {
    let sync = |now, size| Some(size + if now < 10_000 { 1 } else { 400 });
    let model = Model::run(1, 7_000, |now, _| rate(now, 2_000), sync);
    let served = model.served.iter().filter(|(_, at)| (ms(15_000)..ms(16_000)).contains(at)).count();
    assert!(100 < served, "{served} writes, of which the light client has sent 20");
}

#[test]
fn overload_with_a_stall_ends_without_collapse() {
    for members in [1, 3] {
        for (start, stall) in (2_000..4_000).step_by(130).zip([500, 1_500, 3_000].into_iter().cycle()) {
            let sync = |now, size| {
                Some(1 + size + if (start..start + stall).contains(&now) { start + stall - now } else { 0 })
            };
            let mut model = Model::run(members, 2_000, |now, _| rate(now, 4_000), sync);
            model.failed.retain(|write| ms(start + stall + 2_000) < write.arrived);
            model.check_overload(1_000, (start, stall));
        }
    }
}

#[test]
fn slow_fsync_without_a_bandwidth_limit_fails_no_write() {
    for members in [1, 3] {
        for case @ (per_second, fsync, timeout) in
            [(300, 900, 3_600), (3_000, 900, 7_000), (5_000, 200, 2_000), (5_000, 70, 1_000)]
        {
            let model = Model::run(
                members,
                timeout,
                |now, _| rate(now, per_second),
                |now, _| Some(if now < 3_000 { 1 } else { fsync }),
            );
            assert_eq!(model.failed.len(), 0, "{case:?}");
            assert!(model.last_slower_than(2 * fsync + 5) < Some(ms(3_000 + 10 * fsync)), "{case:?}");
        }
    }
}

#[test]
fn burst_that_begins_with_the_first_slow_sync_is_not_held_back() {
    for case @ (members, fsync) in [1, 3].into_iter().flat_map(|members| [80, 300, 3_000].map(|ms| (members, ms))) {
        let arrivals = |now, _| if (3_000..4_000).contains(&now) { 50 } else { 0 };
        let model = Model::run(members, 7_000, arrivals, |now, _| Some(if now < 2_900 { 1 } else { fsync }));
        assert_eq!(model.last_slower_than(2 * fsync + 5), None, "{case:?}");
    }
}

#[test]
fn burst_is_not_held_back_when_the_syncs_slow_down_in_the_middle_of_it() {
    for case @ (members, fsync) in [1, 3].into_iter().flat_map(|members| [173, 400].map(|ms| (members, ms))) {
        let arrivals = |now, _| if (3_000..3_700).contains(&now) { 40 } else { 0 };
        let model = Model::run(members, 7_000, arrivals, |now, _| Some(if now < 3_150 { 1 } else { fsync }));
        assert_eq!(model.last_slower_than(2 * fsync + 5), None, "{case:?}");
    }
}

#[test]
fn fast_burst_is_not_held_back_if_its_first_round_could_explain_a_slow_sync() {
    for case @ (members, fsync) in [1, 3].into_iter().flat_map(|members| [200, 250].map(|ms| (members, ms))) {
        let arrivals = |now, _| match now {
            3_000 => 100,
            3_001..3_900 => 50,
            _ => 0,
        };
        let model = Model::run(members, 7_000, arrivals, |now, _| Some(if now < 3_000 { 1 } else { fsync }));
        assert_eq!(model.last_slower_than(2 * fsync + 5), None, "{case:?}");
    }
}

#[test]
fn writes_that_follow_a_large_first_batch_on_a_slow_disk_are_not_held_back() {
    for case @ (members, fsync) in [1, 3].into_iter().flat_map(|members| [800, 2_000].map(|ms| (members, ms))) {
        let arrivals = |now, _| match now {
            3_000 => 300,
            3_001..6_000 => 1,
            _ => 0,
        };
        let model = Model::run(members, 7_000, arrivals, |now, _| Some(if now < 3_000 { 1 } else { fsync }));
        assert_eq!(model.last_slower_than(2 * fsync + 5), None, "{case:?}");
    }
}

/// The second slowdown of the syncs, and a timeout within which a write can wait for two of them.
const TWO_STEPS: [(u64, u64, u64); 4] = [(50, 350, 1_000), (100, 450, 1_000), (100, 700, 2_000), (300, 900, 2_000)];

/// Runs a steady load from 1 to 9 s, with syncs that take `first` from 0.5 s on, and `second` from `second_at` on.
fn failures_in_two_steps(members: usize, per_second: u64, steps: (u64, u64, u64), second_at: u64) -> u64 {
    let (first, second, timeout) = steps;
    let arrivals = |now, _| if (1_000..9_000).contains(&now) { rate(now, per_second) } else { 0 };
    let sync = |now, _| match now {
        0..500 => Some(1),
        _ if now < second_at => Some(first),
        _ => Some(second),
    };
    Model::run(members, timeout, arrivals, sync).failed.len() as u64
}

#[test]
fn steady_load_is_not_held_back_when_slow_syncs_slow_down_further() {
    for case @ (members, per_second) in [(1, 1_500), (1, 4_000), (3, 1_500), (3, 4_000)] {
        let failures = TWO_STEPS.map(|steps| failures_in_two_steps(members, per_second, steps, 3_030));
        assert_eq!(failures, [0; 4], "{case:?}");
    }
}

/// This looks like the start of a flood, so the writes need a timeout of more than two syncs.
#[test]
fn load_that_has_just_begun_fails_no_write_within_eight_syncs_when_they_slow_down_further() {
    let failures =
        TWO_STEPS.map(|(first, second, _)| failures_in_two_steps(3, 1_500, (first, second, 8 * second), 1_200));
    assert_eq!(failures, [0; 4]);
}

#[test]
fn steady_heavy_load_is_not_held_back_when_the_syncs_slow_down() {
    let model = Model::run(1, 7_000, |_, _| 20, |now, _| Some(if now < 3_000 { 1 } else { 500 }));
    assert_eq!(model.last_slower_than(2 * 500 + 5), None);
}

#[test]
fn load_may_jump_on_a_disk_with_a_slow_fsync() {
    for case @ (members, fsync) in [1, 3].into_iter().flat_map(|members| [20, 45, 70, 140, 400].map(|ms| (members, ms)))
    {
        let model = Model::run(members, 2_000, |now, _| if now < 3_000 { 0 } else { 3 }, |_, _| Some(fsync));
        assert_eq!(model.last_slower_than(4 * fsync), None, "{case:?}");
    }
}

#[test]
fn closed_loop_that_starts_with_a_slowdown_is_served() {
    for case @ (members, start, fsync) in [(1, 0, 100), (3, 0, 100), (3, 5_000, 100), (1, 5_000, 45), (3, 5_000, 250)] {
        let arrivals = |now, open| if now < start { 0 } else { 2_000_u64.saturating_sub(open).min(10) };
        let model = Model::run(members, 4_000, arrivals, |now, _| Some(if now < start { 1 } else { fsync }));
        assert!(model.failed.is_empty() && model.last_slower_than(3 * fsync) < Some(ms(start + 2_000)), "{case:?}");
    }
}

#[test]
fn closed_loop_and_burst_see_no_rejection() {
    for members in [1, 3] {
        let sync = |_, size| Some(2 + size * 2 / 3);
        // A closed loop can gather on one member, which has only its share of the disk.
        let timeout = 2_000 * members as u64;
        assert_eq!(Model::run(members, timeout, |_, open| 1_000_u64.saturating_sub(open), sync).failed.len(), 0);
        assert_eq!(Model::run(members, 7_000, |now, _| if now % 10_000 < 500 { 15 } else { 0 }, sync).failed.len(), 0);
    }
}

/// The highest latency of [`Model::run`] if every write were proposed on arrival, as on etcd.
fn highest_latency_without_a_queue(arrivals: impl Fn(u64, u64) -> u64, sync: impl Fn(u64, u64) -> Option<u64>) -> u64 {
    // Both hold the times of arrival.
    let (mut batch, mut next_batch) = (Vec::new(), Vec::new());
    let (mut synced_at, mut highest) = (0, 0);
    for now in 0..END {
        let count = arrivals(now, (batch.len() + next_batch.len()) as u64);
        next_batch.extend((0..count).map(|_| now));
        if synced_at <= now {
            highest = highest.max(batch.first().map_or(0, |arrived| now - arrived));
            batch = core::mem::take(&mut next_batch);
            if !batch.is_empty() {
                synced_at = now + sync(now, batch.len() as u64).expect("no batch is lost");
            }
        }
    }
    highest
}

#[derive(Clone, Copy, Debug)]
enum Load {
    Workers(u64),
    PerSecond(u64),
}

/// The disk carries 3,000 writes per second, so each load uses all or most of its bandwidth.
#[test]
fn load_that_the_disk_can_carry_fails_no_write_within_three_times_its_latency_without_a_queue() {
    // From each time on, the fixed part of a sync takes this long.
    let slowdowns: [&[(u64, u64)]; 6] = [
        &[],
        &[(2_300, 50)],
        &[(2_782, 700)],
        &[(1_452, 200), (5_253, 10)],
        &[(2_261, 350), (2_319, 50)],
        &[(1_292, 10), (1_981, 100), (5_465, 350)],
    ];
    for members in [1, 3] {
        for load in [Load::Workers(1_000), Load::Workers(2_000), Load::PerSecond(2_500)] {
            for steps in slowdowns {
                let arrivals = |now, open| match load {
                    _ if !(1_000..9_000).contains(&now) => 0,
                    Load::Workers(workers) => workers.saturating_sub(open).min(8),
                    Load::PerSecond(per_second) => rate(now, per_second),
                };
                let fsync = |now| steps.iter().rfind(|(start, _)| *start <= now).map_or(1, |(_, fsync)| *fsync);
                let sync = |now, size| Some(fsync(now) + size / 3);
                let timeout = 3 * highest_latency_without_a_queue(arrivals, sync);
                let failures = Model::run(members, timeout, arrivals, sync).failed.len();
                assert_eq!(failures, 0, "{load:?} on {members} with {steps:?} and a timeout of {timeout} ms");
            }
        }
    }
}

#[test]
fn burst_is_served_for_as_long_as_its_deadline_allows() {
    let arrivals = |now, _| if (3_000..9_000).contains(&now) { 3 } else { 0 };
    let model = Model::run(1, 25_000, arrivals, |_, size| Some(1 + size));
    assert_eq!(model.failed.len(), 0);
}

#[test]
fn burst_that_cannot_complete_in_time_does_not_delay_the_light_client() {
    for members in [1, 3] {
        let arrivals = |now, _| if (3_000..4_500).contains(&now) { 15 } else { 0 };
        let model = Model::run(members, 5_000, arrivals, |_, size| Some(1 + size));
        let light_failures = model.failed.iter().filter(|write| write.id.connection.port() == LIGHT).count();
        assert_eq!(light_failures, 0, "{members} members");
    }
}

#[test]
fn series_of_bursts_beyond_the_capacity_is_limited_like_any_overload() {
    for members in [1, 3] {
        let arrivals = |now, _| if 3_000 <= now && now % 1_000 < 200 { 15 } else { 0 };
        let mut model = Model::run(members, 2_000, arrivals, |_, size| Some(1 + size));
        // The first burst is proposed whole, and delays the light client.
        model.failed.retain(|write| ms(6_000) < write.arrived);
        model.check_overload(1_000, ());
    }
}

#[test]
fn writes_pass_while_a_commit_takes_two_slow_syncs() {
    let model = Model::run(1, 12_000, |now, _| rate(now, 50), |now, _| Some(if now < 3_000 { 1 } else { 5_000 }));
    assert_eq!(model.last_slower_than(2 * 5_000 + 5), None);
}

#[test]
fn short_stall_only_delays_writes() {
    for members in [1, 3] {
        let sync = |now, size| Some(if (3_000..4_500).contains(&now) { 4_500 - now } else { 1 + size / 20 });
        assert_eq!(Model::run(members, 2_000, |now, _| rate(now, 3_000), sync).failed.len(), 0);
    }
}

#[test]
fn latency_is_normal_soon_after_a_long_stall() {
    for members in [1, 3] {
        let sync = |now, size| Some(if (3_000..13_000).contains(&now) { 13_000 - now } else { 1 + size / 5 });
        let last = Model::run(members, 2_000, |now, _| rate(now, 4_000), sync).last_slower_than(100);
        assert!(last < Some(ms(18_000)), "{last:?}");
    }
}

#[test]
fn lost_proposals_do_not_block_the_window() {
    for members in [1, 3] {
        let model = Model::run(
            members,
            7_000,
            |now, _| rate(now, 3_000),
            |now, _| (!(3_000..4_000).contains(&now)).then_some(1),
        );
        assert!(model.last_slower_than(150) < Some(ms(4_000)));
    }
}

/// Floods a member with writes that take `apply` each and time out after 1 s, beside a patient client that waits for
/// each of its writes. Returns the most entries that waited for apply.
fn peak_apply_backlog(apply: u64, arrivals: impl Fn(u64) -> u64) -> usize {
    let (mut queue, mut log, mut open) = (WriteQueue::default(), VecDeque::new(), BTreeMap::new());
    let (mut number, mut idle_at, mut peak, mut light) = (0, 0, 0, 0);
    for now in 0..2 * END {
        let heavy = (0..arrivals(now)).map(|index| (((now + index) % 6) as u16, 1_000));
        let mut verdicts = Vec::new();
        let load = if log.is_empty() { LogLoad::default() } else { LogLoad::HEAVY };
        queue.observe(ms(now), LogRound { commit: number, load, leaders_found: 0 });
        for (client, timeout) in heavy.chain((!open.contains_key(&light)).then_some((LIGHT, 25_000))) {
            number += 1;
            light = if client == LIGHT { number } else { light };
            let write =
                Write { id: id(client, number), bytes: 500, arrived: ms(now), timeout: ms(timeout), is_lease: false };
            open.insert(number, write);
            match queue.admit(write, Memory::Enough) {
                Some(verdict) => verdicts.push((number, verdict)),
                None => queue.wait(write, number),
            }
        }
        // The patient client's write may be older than the one that times out next.
        while let Some(write) = open.values().take(2).find(|write| write.arrived + write.timeout <= ms(now)).copied() {
            open.remove(&write.id.number);
            queue.cancel(write.id);
        }
        match log.front() {
            Some(&(number, slot)) if number == light || idle_at + apply <= now => {
                open.remove(&number).inspect(|_| queue.on_applied(ms(now), slot));
                log.pop_front();
                idle_at = now;
            }
            Some(_) => {}
            None => idle_at = now,
        }
        for (number, verdict) in verdicts.into_iter().chain(core::iter::from_fn(|| queue.poll(ms(now)))) {
            match verdict {
                Verdict::Propose(slot) => log.push_back((number, slot)),
                Verdict::Reject => drop(open.remove(&number)),
            }
        }
        peak = peak.max(log.len());
    }
    peak
}

#[test]
fn flood_of_slow_writes_does_not_bypass_the_window_after_a_pause() {
    for (length, period) in [(100, 1_000), (300, 1_400), (3_000, 4_100)] {
        let peak = peak_apply_backlog(130, |now| u64::from(20 < now && now % period < length));
        assert!(peak < 100, "{length} of every {period} ms: {peak} entries");
    }
}
