//! Tests the lessor's guarantees under stalls, lost responses and leader changes, and compares it with a reference
//! implementation that checks every lease on every tick.

use std::collections::BTreeMap;

use detcd_core::ids::{LeaseId, Term};
use detcd_core::lease::{Failure, LeaseActions, LeaseRow, Lessor, LessorConfig, Renewal};
use proptest::prelude::*;

const TICK: u64 = 100;
const EXTENSION: u64 = 1_000;

const fn config(checkpoint_interval: u64) -> LessorConfig {
    LessorConfig {
        extension: EXTENSION,
        stall_threshold: 2 * TICK,
        grace: TICK,
        hold: 1_000,
        checkpoint_interval,
        retry: 500,
        revokes_max: 3,
        revoked_keys_max: 120,
        checkpoints_max: 2,
    }
}

fn row(id: i64, ttl: i64, remaining: i64) -> LeaseRow {
    LeaseRow { id: LeaseId(id), ttl, remaining }
}

/// A lessor that was promoted in term 1 at `now`.
fn promoted(config: LessorConfig, now: u64, rows: &[LeaseRow]) -> Lessor {
    let mut lessor = Lessor::new(config);
    assert_eq!(
        lessor.tick(now, Some(Term(1))),
        LeaseActions { confirm_leadership: Some(Term(1)), ..LeaseActions::default() }
    );
    assert!(lessor.on_leadership_confirmed(Term(1), now));
    lessor.promote(Term(1), now, now, rows.iter().copied());
    lessor
}

/// A tick whose leadership confirmation succeeds immediately.
fn tick(lessor: &mut Lessor, now: u64) -> LeaseActions {
    let actions = lessor.tick(now, Some(Term(1)));
    if let Some(term) = actions.confirm_leadership {
        assert!(!lessor.on_leadership_confirmed(term, now));
    }
    actions
}

/// The time of the first tick that revokes any lease, and the leases that it revokes.
fn first_revocation(lessor: &mut Lessor, from: u64, upto: u64) -> Option<(u64, Vec<LeaseId>)> {
    (from..=upto).step_by(TICK as usize).find_map(|now| {
        let revoke = tick(lessor, now).revoke;
        (!revoke.is_empty()).then_some((now, revoke))
    })
}

#[test]
fn leases_with_many_keys_expire_one_per_tick_without_delaying_a_small_one() {
    let mut lessor = promoted(config(300_000), 0, &[1, 2, 3, 4].map(|id| row(id, 1, 0)));
    assert_eq!(first_revocation(&mut lessor, 0, 1_900), None);
    let key_count = |id| if id == LeaseId(4) { 1 } else { 1_000 };
    let revoked = [2_000, 2_100, 2_200].map(|now| lessor.tick_paced(now, Some(Term(1)), key_count).revoke);
    assert_eq!(revoked, [vec![LeaseId(1), LeaseId(4)], vec![LeaseId(2)], vec![LeaseId(3)]]);
}

#[test]
fn confirmation_lasts_as_long_as_the_earliest_successor_covers_a_renewal() {
    let rows = [row(1, 5, 0)];
    let (deposed, successor) = (promoted(config(300_000), 700, &rows), promoted(config(300_000), 700, &rows));
    for now in 700..3_000 {
        assert_eq!(deposed.is_confirmed(Term(1), now), Some(5_000) <= successor.remaining(LeaseId(1), now), "{now}");
    }
    assert!(!deposed.is_confirmed(Term(2), 700));
}

#[test]
fn small_leases_are_also_paced_by_their_keys() {
    let rows: Vec<LeaseRow> = (1..=10).map(|id| row(id, 1, 0)).collect();
    let mut lessor = promoted(LessorConfig { revokes_max: 100, ..config(300_000) }, 0, &rows);
    assert_eq!(first_revocation(&mut lessor, 0, 1_900), None);
    assert_eq!([2_000, 2_100, 2_200].map(|now| lessor.tick_paced(now, Some(Term(1)), |_| 30).revoke.len()), [4, 4, 2]);
}

#[test]
fn new_leader_extends_only_leases_without_checkpoint() {
    let mut lessor = promoted(config(300_000), 0, &[row(1, 5, 0), row(2, 50, 3)]);
    assert_eq!(lessor.remaining(LeaseId(1), 0), Some(6_000));
    assert_eq!(first_revocation(&mut lessor, 0, 9_000), Some((3_000, vec![LeaseId(2)])), "the checkpoint applies");
    assert_eq!(first_revocation(&mut lessor, 3_100, 9_000), Some((6_000, vec![LeaseId(1)])));
}

#[test]
fn lease_granted_in_leaders_term_is_not_extended() {
    let remaining_after_grants = |terms: [u64; 2]| {
        let mut lessor = Lessor::new(config(300_000));
        lessor.on_granted(LeaseId(1), Term(terms[0]), 0);
        lessor.on_granted(LeaseId(2), Term(terms[1]), 100);
        lessor.tick(200, Some(Term(2)));
        assert!(lessor.on_leadership_confirmed(Term(2), 200));
        lessor.promote(Term(2), 200, 300, [row(1, 5, 0), row(2, 5, 0)].into_iter());
        [1, 2].map(|id| lessor.remaining(LeaseId(id), 300))
    };
    assert_eq!(remaining_after_grants([1, 2]), [Some(6_000), Some(4_800)]);
    assert_eq!(remaining_after_grants([1, 1]), [Some(6_000); 2], "the old leader may have renewed them");
}

#[test]
fn only_4_096_grants_are_remembered_until_the_promotion() {
    let mut lessor = Lessor::new(config(300_000));
    (1..=4_097).for_each(|id| lessor.on_granted(LeaseId(id), Term(1), 0));
    lessor.tick(0, Some(Term(1)));
    assert!(lessor.on_leadership_confirmed(Term(1), 0));
    lessor.promote(Term(1), 0, 0, [row(4_096, 5, 0), row(4_097, 5, 0)].into_iter());
    assert_eq!([4_096, 4_097].map(|id| lessor.remaining(LeaseId(id), 0)), [Some(5_000), Some(5_000 + EXTENSION)]);
}

#[test]
fn failed_checkpoint_is_retried_unless_it_may_still_commit() {
    let delays = [Failure::Dropped, Failure::Indeterminate].map(|failure| {
        let next_checkpoint = |lessor: &mut Lessor, from| {
            (from..20_000).step_by(TICK as usize).find(|now| !tick(lessor, *now).checkpoint.is_empty())
        };
        let mut lessor = promoted(config(5_000), 0, &[row(1, 60, 0)]);
        let proposed_at = next_checkpoint(&mut lessor, 0).expect("the lease outlives the interval");
        lessor.on_checkpoint_failed(Term(1), LeaseId(1), failure, proposed_at);
        next_checkpoint(&mut lessor, proposed_at + TICK).map(|now| now - proposed_at)
    });
    assert_eq!(delays, [Some(500), None]);
}

/// Checkpoints all leases as a departing leader does, and returns the rows that the next leader sees.
fn checkpoint_for_transfer(lessor: &mut Lessor, now: u64, rows: &[LeaseRow]) -> Vec<LeaseRow> {
    let (mut after, mut rows) = (None, rows.to_vec());
    loop {
        let (checkpoints, next) = lessor.checkpoint_all(after, now);
        assert!(checkpoints.len() <= 2, "at most one batch of checkpoints");
        for checkpoint in checkpoints {
            let row = rows.iter_mut().find(|row| row.id == checkpoint.id).expect("the lease exists");
            row.remaining = checkpoint.remaining_ttl;
            lessor.on_lease(*row, now);
        }
        after = Some(match next {
            Some(next) => next,
            None => return rows,
        });
    }
}

/// Regression test: a member that restarted every 2.5 seconds kept a 5-second lease alive forever.
#[test]
fn lease_expires_despite_repeated_leader_restarts() {
    let mut rows = vec![row(1, 5, 0), row(2, 9, 0), row(3, 600, 0)];
    let mut remaining_ttls = Vec::new();
    for _ in 0..2 {
        let mut lessor = promoted(config(300_000), 0, &rows);
        assert_eq!(first_revocation(&mut lessor, 0, 2_500), None);
        rows = checkpoint_for_transfer(&mut lessor, 2_500, &rows);
        remaining_ttls.push(rows.iter().map(|row| row.remaining).collect::<Vec<_>>());
        assert_eq!(
            lessor.renew(LeaseId(1), 2_510),
            Renewal::ClearCheckpoint(Term(1)),
            "the checkpoint must be cleared first"
        );
    }
    // The first leader adds its extension. Each later one adds less than a second.
    assert_eq!(remaining_ttls, [[4, 8, 599], [2, 6, 597]]);
    let mut lessor = promoted(config(300_000), 0, &rows);
    assert_eq!(first_revocation(&mut lessor, 0, 2_500), Some((2_000, vec![LeaseId(1)])));
    assert_eq!(checkpoint_for_transfer(&mut lessor, 2_100, &rows)[0].remaining, 2, "unchanged while being revoked");
}

#[test]
fn transfer_skips_the_checkpoint_of_a_lease_that_is_being_renewed() {
    let checkpoints_at = |now| {
        let rows = [row(1, 9, 0), row(2, 60, 0), row(3, 60, 30)];
        let mut lessor = promoted(LessorConfig { hold: 3_000, ..config(300_000) }, 0, &rows);
        for row in rows {
            lessor.renew(row.id, 1_000);
        }
        checkpoint_for_transfer(&mut lessor, now, &rows).iter().map(|row| row.remaining).collect::<Vec<_>>()
    };
    assert_eq!([1_500, 3_000, 7_000].map(checkpoints_at), [[0, 0, 30], [0, 58, 30], [3, 54, 23]]);
}

#[test]
fn renewal_queued_during_stall_precedes_revocation() {
    let mut lessor = promoted(config(300_000), 0, &[]);
    lessor.on_lease(row(1, 5, 0), 0);
    assert_eq!(first_revocation(&mut lessor, 0, 4_900), None);
    // After a stall of about half a minute, the first tick finds every lease expired.
    let actions = lessor.tick(30_000, Some(Term(1)));
    assert_eq!(actions, LeaseActions { confirm_leadership: Some(Term(1)), ..LeaseActions::default() });
    assert!(!lessor.on_leadership_confirmed(Term(1), 29_999));
    assert!(lessor.tick(30_100, Some(Term(1))).revoke.is_empty(), "the confirmation predates the end of the stall");
    assert!(!lessor.on_leadership_confirmed(Term(1), 30_100));
    assert_eq!(lessor.renew(LeaseId(1), 30_150), Renewal::Renewed { ttl: 5 });
    assert_eq!(first_revocation(&mut lessor, 30_200, 40_000), Some((35_200, vec![LeaseId(1)])));
}

#[test]
fn renewal_waits_until_checkpoint_is_cleared() {
    let mut lessor = promoted(config(2_000), 0, &[]);
    lessor.on_lease(row(1, 10, 0), 0);
    let mut checkpoints = Vec::new();
    for now in (100..=2_000).step_by(100) {
        checkpoints.extend(tick(&mut lessor, now).checkpoint);
    }
    assert_eq!(checkpoints.iter().map(|checkpoint| checkpoint.remaining_ttl).collect::<Vec<_>>(), [8]);
    assert_eq!(lessor.renew(LeaseId(1), 2_010), Renewal::ClearCheckpoint(Term(1)), "a checkpoint is in flight");
    lessor.on_lease(row(1, 10, 0), 2_020);
    assert_eq!(lessor.renew(LeaseId(1), 2_030), Renewal::ClearCheckpoint(Term(1)), "it is still in flight");
    lessor.on_lease(row(1, 10, 8), 2_040);
    assert_eq!(lessor.renew(LeaseId(1), 2_050), Renewal::ClearCheckpoint(Term(1)));
    lessor.on_lease(row(1, 10, 0), 2_060);
    assert_eq!(lessor.renew(LeaseId(1), 2_070), Renewal::Renewed { ttl: 10 });
}

#[test]
fn lease_does_not_expire_while_renewal_waits_for_log() {
    let mut lessor = promoted(config(300_000), 0, &[row(1, 9, 3)]);
    assert_eq!(first_revocation(&mut lessor, 0, 2_900), None);
    assert_eq!(lessor.renew(LeaseId(1), 2_950), Renewal::ClearCheckpoint(Term(1)));
    assert_eq!(first_revocation(&mut lessor, 3_000, 9_000), Some((4_000, vec![LeaseId(1)])), "it was postponed");
}

#[test]
fn lease_does_not_expire_while_renewal_waits_for_confirmation() {
    let mut lessor = promoted(config(300_000), 0, &[]);
    lessor.on_lease(row(1, 3, 0), 0);
    lessor.on_lease(row(2, 3, 0), 0);
    let tick_unconfirmed = |lessor: &mut Lessor, now| lessor.tick(now, Some(Term(1))).revoke;
    assert!((TICK..=2_900).step_by(TICK as usize).all(|now| tick_unconfirmed(&mut lessor, now).is_empty()));
    assert_eq!(lessor.renew(LeaseId(1), 2_950), Renewal::Renewed { ttl: 3 });
    // The requested confirmation arrives when both leases have reached their deadline.
    assert!(tick_unconfirmed(&mut lessor, 3_000).is_empty() && !lessor.on_leadership_confirmed(Term(1), 3_000));
    assert_eq!(tick_unconfirmed(&mut lessor, 3_100), [LeaseId(2)], "only the unrenewed lease expires");
    assert_eq!(first_revocation(&mut lessor, 3_200, 9_000), Some((6_000, vec![LeaseId(1)])));
}

#[test]
fn lease_being_revoked_is_not_renewed() {
    let mut lessor = promoted(config(300_000), 0, &[row(1, 2, 0)]);
    assert_eq!(first_revocation(&mut lessor, 0, 9_000), Some((3_000, vec![LeaseId(1)])));
    assert_eq!(lessor.renew(LeaseId(1), 3_010), Renewal::Revoking);
    assert_eq!(lessor.remaining(LeaseId(1), 3_010), Some(0));
    lessor.on_revoke_failed(Term(1), LeaseId(1), Failure::Rejected, 3_020);
    assert_eq!(first_revocation(&mut lessor, 3_100, 9_000), Some((3_600, vec![LeaseId(1)])), "it is retried");
    lessor.on_revoke_failed(Term(1), LeaseId(1), Failure::Indeterminate, 3_620);
    assert_eq!(lessor.renew(LeaseId(1), 3_630), Renewal::Revoking, "the revocation may still commit");
    assert_eq!(first_revocation(&mut lessor, 3_700, 9_000), Some((4_200, vec![LeaseId(1)])));
    lessor.on_revoke_failed(Term(1), LeaseId(1), Failure::Dropped, 4_210);
    assert_eq!(lessor.renew(LeaseId(1), 4_220), Renewal::Revoking, "the earlier one may still commit");
    lessor.on_removed(LeaseId(1));
    assert_eq!(lessor.renew(LeaseId(1), 4_230), Renewal::Missing);
    assert_eq!(first_revocation(&mut lessor, 4_300, 9_000), None);
}

/// A leader that is transferring leadership also refuses its own revocations, for up to an election timeout.
#[test]
fn dropped_revocation_is_retried_on_next_tick() {
    let mut lessor = promoted(config(300_000), 0, &[row(1, 2, 0)]);
    assert_eq!(first_revocation(&mut lessor, 0, 2_900), None);
    for now in (3_000..4_000).step_by(100) {
        assert_eq!(first_revocation(&mut lessor, now, now), Some((now, vec![LeaseId(1)])));
        lessor.on_revoke_failed(Term(1), LeaseId(1), Failure::Dropped, now + 1);
        assert_eq!(tick(&mut lessor, now + 1).revoke, [LeaseId(1)]);
        lessor.on_revoke_failed(Term(1), LeaseId(1), Failure::Dropped, now + 1);
    }
    assert_eq!(lessor.renew(LeaseId(1), 4_000), Renewal::Renewed { ttl: 2 }, "no revocation is in the log");
    assert_eq!(first_revocation(&mut lessor, 4_000, 9_000), Some((6_000, vec![LeaseId(1)])));
}

#[test]
fn lessor_is_idle_without_leases() {
    let mut lessor = Lessor::new(config(300_000));
    assert!(lessor.is_idle());
    lessor.tick(0, Some(Term(1)));
    assert!(!lessor.is_idle(), "it awaits confirmation");
    let mut lessor = promoted(config(300_000), 0, &[]);
    assert!(lessor.is_idle());
    lessor.on_lease(row(1, 2, 0), 0);
    assert!(!lessor.is_idle());
    lessor.on_removed(LeaseId(1));
    assert!(lessor.is_idle());
}

#[test]
fn simultaneous_expiries_are_spread_over_ticks() {
    let rows: Vec<LeaseRow> = (1..=8).map(|id| row(id, 2, 0)).collect();
    let mut lessor = promoted(config(300_000), 0, &rows);
    let mut counts = Vec::new();
    for now in (100..=3_500).step_by(100) {
        counts.push(tick(&mut lessor, now).revoke.len());
    }
    assert_eq!(counts[29..], [3, 3, 2, 0, 0, 0]);
}

#[test]
fn non_leader_tracks_no_leases() {
    let mut lessor = promoted(config(300_000), 0, &[row(1, 2, 0)]);
    assert_eq!(lessor.tick(100, None), LeaseActions::default());
    assert!(!lessor.on_leadership_confirmed(Term(1), 105), "a late confirmation changes nothing");
    assert_eq!((lessor.renew(LeaseId(1), 110), lessor.by_deadline()), (Renewal::NotLeading, None));
    assert_eq!(lessor.tick(200, Some(Term(3))).confirm_leadership, Some(Term(3)));
    assert_eq!(lessor.renew(LeaseId(1), 210), Renewal::ConfirmLeadership(Term(3)));
    assert!(!lessor.on_leadership_confirmed(Term(2), 220), "a confirmation for another term is ignored");
    assert!(lessor.on_leadership_confirmed(Term(3), 220));
}

/// One step of a random scenario.
#[derive(Clone, Debug)]
enum Action {
    /// A tick after this many milliseconds, whether leadership is confirmed, and the outcome of the tick's proposals.
    Tick(u64, bool, ProposalOutcome),
    /// A stall of this many milliseconds.
    Pause(u64),
    Grant(i64, i64),
    /// A renewal at the current leader. A deposed one gets no confirmation, so it acknowledges none.
    Renew(i64),
    /// In-flight proposals are applied.
    Settle,
    /// The leader changes.
    ChangeLeader,
    /// The leader changes after checkpointing all leases.
    Transfer,
}

#[derive(Clone, Copy, Debug)]
enum ProposalOutcome {
    Applied,
    Dropped,
    InFlight,
    /// The proposal times out, but is applied later.
    TimedOut,
}

fn any_action() -> impl Strategy<Value = Action> {
    let outcome = || {
        prop::sample::select(vec![
            ProposalOutcome::Applied,
            ProposalOutcome::Applied,
            ProposalOutcome::Dropped,
            ProposalOutcome::InFlight,
            ProposalOutcome::TimedOut,
        ])
    };
    prop_oneof![
        12 => (1..=TICK, prop::bool::weighted(0.9), outcome()).prop_map(|(after, is_confirmed, outcome)| Action::Tick(after, is_confirmed, outcome)),
        2 => (1..9_000u64).prop_map(Action::Pause),
        2 => (1..5i64, 2..9i64).prop_map(|(id, ttl)| Action::Grant(id, ttl)),
        6 => (1..5i64).prop_map(Action::Renew),
        2 => Just(Action::Settle),
        1 => Just(Action::ChangeLeader),
        1 => Just(Action::Transfer),
    ]
}

/// A model cluster: one lease table and the leader's lessor.
struct World {
    now: u64,
    term: Term,
    table: BTreeMap<LeaseId, LeaseRow>,
    /// The time until which each lease was guaranteed to live.
    deadlines: BTreeMap<LeaseId, u64>,
    lessor: Lessor,
    revocations: Vec<LeaseId>,
    checkpoints: Vec<LeaseRow>,
}

impl World {
    fn new() -> Self {
        let (table, deadlines) = (BTreeMap::new(), BTreeMap::new());
        let lessor = promoted(config(2_000), 0, &[]);
        let (revocations, checkpoints) = (Vec::new(), Vec::new());
        Self { now: 0, term: Term(1), table, deadlines, lessor, revocations, checkpoints }
    }

    fn execute(&mut self, action: &Action) {
        match *action {
            Action::Pause(millis) => self.now += millis,
            Action::Tick(after, is_confirmed, outcome) => self.tick(after, is_confirmed, outcome),
            Action::Grant(id, ttl) => self.grant(row(id, ttl, 0)),
            Action::Renew(id) => self.renew(LeaseId(id)),
            Action::Settle => self.settle(true),
            Action::ChangeLeader => self.change_leader(),
            Action::Transfer => self.transfer(),
        }
    }

    fn record_deadline(&mut self, id: LeaseId, ttl: i64) {
        assert!(self.table.contains_key(&id), "renewed {id:?}, which was revoked");
        let until = self.deadlines.entry(id).or_default();
        *until = (*until).max(self.now + 1000 * ttl as u64);
    }

    fn tick(&mut self, after: u64, is_confirmed: bool, outcome: ProposalOutcome) {
        self.now += after;
        let actions = self.lessor.tick(self.now, Some(self.term));
        if is_confirmed && let Some(term) = actions.confirm_leadership {
            assert!(!self.lessor.on_leadership_confirmed(term, self.now));
        }
        assert!(actions.revoke.len() <= 3 && actions.checkpoint.len() <= 2);
        for id in actions.revoke {
            assert!(self.deadlines[&id] <= self.now, "{id:?} is revoked early");
            match outcome {
                ProposalOutcome::Dropped => self.lessor.on_revoke_failed(self.term, id, Failure::Dropped, self.now),
                ProposalOutcome::Applied | ProposalOutcome::InFlight => self.revocations.push(id),
                ProposalOutcome::TimedOut => {
                    self.revocations.push(id);
                    self.lessor.on_revoke_failed(self.term, id, Failure::Indeterminate, self.now);
                }
            }
        }
        for checkpoint in actions.checkpoint {
            match outcome {
                ProposalOutcome::Dropped => {
                    self.lessor.on_checkpoint_failed(self.term, checkpoint.id, Failure::Dropped, self.now)
                }
                ProposalOutcome::Applied | ProposalOutcome::InFlight | ProposalOutcome::TimedOut => {
                    self.checkpoints
                        .push(LeaseRow { remaining: checkpoint.remaining_ttl, ..self.table[&checkpoint.id] });
                    if matches!(outcome, ProposalOutcome::TimedOut) {
                        self.lessor.on_checkpoint_failed(self.term, checkpoint.id, Failure::Indeterminate, self.now);
                    }
                }
            }
        }
        if matches!(outcome, ProposalOutcome::Applied) {
            self.settle(true);
        }
    }

    /// Applies or drops the in-flight proposals.
    fn settle(&mut self, is_committed: bool) {
        for row in std::mem::take(&mut self.checkpoints) {
            if is_committed && self.table.contains_key(&row.id) {
                self.store(row);
            }
        }
        for id in std::mem::take(&mut self.revocations) {
            if is_committed {
                self.table.remove(&id);
                self.deadlines.remove(&id);
                self.lessor.on_removed(id);
            }
        }
    }

    fn store(&mut self, row: LeaseRow) {
        self.table.insert(row.id, row);
        self.lessor.on_lease(row, self.now);
    }

    fn grant(&mut self, row: LeaseRow) {
        if !self.table.contains_key(&row.id) {
            self.store(row);
            self.record_deadline(row.id, row.ttl);
        }
    }

    fn renew(&mut self, id: LeaseId) {
        for _ in 0..3 {
            match self.lessor.renew(id, self.now) {
                Renewal::Renewed { ttl } => return self.record_deadline(id, ttl),
                Renewal::Missing => {
                    return assert!(!self.table.contains_key(&id), "an existing lease was reported missing");
                }
                Renewal::Revoking => return assert!(self.revocations.contains(&id), "no revocation is in flight"),
                Renewal::ConfirmLeadership(term) => assert!(!self.lessor.on_leadership_confirmed(term, self.now)),
                Renewal::ClearCheckpoint(term) => {
                    assert_eq!(term, self.term);
                    // In log order, in-flight checkpoints come first.
                    let revocations = std::mem::take(&mut self.revocations);
                    self.settle(true);
                    self.revocations = revocations;
                    self.store(LeaseRow { remaining: 0, ..self.table[&id] });
                }
                Renewal::NotLeading => panic!("the leader reported NotLeading"),
            }
        }
        panic!("the renewal did not complete");
    }

    fn transfer(&mut self) {
        let (mut after, mut is_more) = (None, true);
        while is_more {
            let (checkpoints, next) = self.lessor.checkpoint_all(after, self.now);
            let rows = checkpoints
                .iter()
                .map(|checkpoint| LeaseRow { remaining: checkpoint.remaining_ttl, ..self.table[&checkpoint.id] });
            self.checkpoints.extend(rows);
            (after, is_more) = (next, next.is_some());
        }
        self.change_leader();
    }

    fn change_leader(&mut self) {
        // The old leader's last entries may or may not have committed.
        let is_committed = self.now.is_multiple_of(2);
        self.settle(is_committed);
        self.term = self.term.next();
        let mut next = Lessor::new(config(2_000));
        next.tick(self.now, Some(self.term));
        assert!(next.on_leadership_confirmed(self.term, self.now));
        next.promote(self.term, self.now, self.now, self.table.values().copied());
        self.lessor = next;
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, ..ProptestConfig::default() })]

    #[test]
    fn no_lease_is_revoked_before_its_deadline(actions in prop::collection::vec(any_action(), 1..120)) {
        let mut world = World::new();
        for action in &actions {
            world.execute(action);
        }
        // Every lease eventually expires, soon after its last deadline plus a leader's extension.
        let last = world.deadlines.values().copied().max().unwrap_or(0).max(world.now + 9_000) + 2 * EXTENSION + 1_000;
        while world.now < last {
            world.tick(TICK, true, ProposalOutcome::Applied);
        }
        prop_assert_eq!(world.table.len(), 0);
    }

    #[test]
    fn expiry_matches_reference_without_faults(
        grants in prop::collection::vec((1..9i64, 2..6i64), 0..9),
        renewals in prop::collection::vec((0..80u64, 1..9i64), 0..30),
    ) {
        let mut lessor = promoted(LessorConfig { revokes_max: 100, ..config(300_000) }, 0, &[]);
        let mut reference: BTreeMap<LeaseId, (i64, u64)> = BTreeMap::new();
        for (id, ttl) in grants {
            reference.entry(LeaseId(id)).or_insert_with(|| {
                lessor.on_lease(row(id, ttl, 0), 0);
                (ttl, 1000 * ttl as u64)
            });
        }
        for at in 0..80 {
            let now = 100 * at;
            let due: Vec<LeaseId> = reference.iter().filter(|(_, (_, end))| *end <= now).map(|(id, _)| *id).collect();
            let mut revoked = tick(&mut lessor, now).revoke;
            revoked.sort_unstable();
            prop_assert_eq!(&revoked, &due);
            for id in due {
                reference.remove(&id);
                lessor.on_removed(id);
            }
            let mut by_deadline: Vec<(u64, LeaseId)> = reference.iter().map(|(id, (_, end))| (*end, *id)).collect();
            by_deadline.sort_unstable();
            prop_assert_eq!(lessor.by_deadline(), Some(by_deadline.into_iter().map(|(_, id)| id).collect()));
            for (_, id) in renewals.iter().filter(|(when, _)| *when == at) {
                let id = LeaseId(*id);
                let expected = reference.get_mut(&id).map_or(Renewal::Missing, |(ttl, end)| {
                    *end = now + 1000 * *ttl as u64;
                    Renewal::Renewed { ttl: *ttl }
                });
                prop_assert_eq!(lessor.renew(id, now), expected);
            }
        }
    }
}
