//! The exact thresholds of single rules. The models are too coarse to notice a small change in one.

use super::*;
use crate::overload::burst::Burst;
use crate::overload::probes::Probes;
use crate::overload::shows_overload;
use crate::overload::watch_hold::WatchHold;
use crate::overload::window::Window;

const NANOSECOND: Duration = Duration::from_nanos(1);

#[test]
fn overload_needs_a_wait_above_half_a_second_or_more_than_16_requests() {
    assert!(!shows_overload(ms(500), 16));
    assert!(shows_overload(ms(500) + NANOSECOND, 0) && shows_overload(ms(0), 17));
}

#[test]
fn only_kv_requests_and_some_lease_requests_can_be_shed_unread() {
    let kinds = ["KV/Txn", "Lease/LeaseGrant", "KV/Range", "Lease/LeaseKeepAlive", "KV/Compact", "Maintenance/Status"]
        .map(|method| Method::of(alloc::format!("/etcdserverpb.{method}").as_bytes()));
    assert_eq!(kinds, [Some(Method::Write), Some(Method::Write), Some(Method::Read), None, None, None]);
}

#[test]
fn window_closes_once_a_proposal_has_taken_50_ms() {
    let passed = [ms(50) - NANOSECOND, ms(50)]
        .map(|arrived| blocked_queue().0.admit(Write { arrived, ..large_write(50) }, Memory::Enough).is_some());
    assert_eq!(passed, [true, false]);
}

#[test]
fn large_probes_add_one_megabyte_per_second() {
    let mut probes = Probes::default();
    probes.restart(ms(0), 300_000, ms(100));
    assert!(probes.is_due(ms(100), 100), "a small probe need not wait for that");
    assert_eq!([ms(400) - NANOSECOND, ms(400)].map(|now| probes.is_due(now, 300_000)), [false, true]);
}

#[test]
fn burst_ends_after_a_pause_of_40_ms_and_a_quarter_of_its_duration() {
    let burst = Burst::Arriving { start: Window::default().progress(ms(0)) };
    let ended_at = |last| (last..2_000).find(|now| burst.start_if_ended(ms(*now), ms(last), 100).is_some());
    assert_eq!([20, 800].map(ended_at), [Some(60), Some(1_000)]);
}

#[test]
fn hold_measures_16_384_connections_and_takes_further_ones_for_light() {
    let mut hold = WatchHold::default();
    hold.set_starved(true);
    hold.advance(ms(0));
    for client in 0..16_384 {
        hold.holds(write(client, 0, 5_000), 100_000);
    }
    let held = [0, 20_000, 20_000].map(|client| hold.holds(write(client, 100, 5_000), 100_000));
    assert_eq!(held, [true, false, false]);
}
