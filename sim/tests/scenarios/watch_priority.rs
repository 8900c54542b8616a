//! Writers wait for a watcher only if the member is why it falls behind.

use std::time::Duration;

use detcd_core::policy::{Policies, Policy};
use detcd_sim::cluster::watch_priority::{Outcome, Watcher, run_scenario};

const SEEDS: [u64; 2] = [1, 2];
const WATCH_DELAY_MAX: Duration = Duration::from_secs(1);

fn run(seed: u64, watcher: Watcher) -> Outcome {
    run_scenario(seed, watcher, Policies::ALL_ENABLED).unwrap()
}

fn keeps_up(outcome: Outcome) -> bool {
    outcome.watch_delay.is_some_and(|delay| delay < WATCH_DELAY_MAX)
}

#[test]
fn watcher_on_a_busy_member_keeps_up_only_because_writers_wait() {
    for seed in SEEDS {
        let with_policy = run(seed, Watcher::BusyMember);
        assert!(keeps_up(with_policy), "{with_policy:?}");
        let policies = Policies::ALL_ENABLED.without(Policy::WatchPriority);
        let without_policy = run_scenario(seed, Watcher::BusyMember, policies).unwrap();
        assert!(!keeps_up(without_policy) && without_policy.held_writes == 0, "{without_policy:?}");
    }
}

#[test]
fn watcher_that_is_behind_for_its_own_reasons_delays_no_writer() {
    for seed in SEEDS {
        let unlimited = run(seed, Watcher::Unlimited);
        assert!(keeps_up(unlimited) && unlimited.held_writes == 0, "{unlimited:?}");
        for watcher in [Watcher::Stuck, Watcher::SlowLink, Watcher::HistoryOnBusyMember] {
            let outcome = run(seed, watcher);
            assert!(!keeps_up(outcome) && outcome.held_writes == 0, "{watcher:?}: {outcome:?}");
            assert!(unlimited.puts * 95 / 100 <= outcome.puts, "{watcher:?}: {outcome:?}, but {unlimited:?}");
        }
    }
}

#[test]
fn writers_keep_their_floor_beside_a_watcher_that_cannot_keep_up() {
    for seed in SEEDS {
        let (unlimited, outcome) = (run(seed, Watcher::Unlimited), run(seed, Watcher::Insatiable));
        assert!(0 < outcome.held_writes && outcome.slowest_put < Duration::from_millis(500), "{outcome:?}");
        assert!(unlimited.puts * 3 / 10 <= outcome.puts, "{outcome:?}, but {unlimited:?}");
    }
}
