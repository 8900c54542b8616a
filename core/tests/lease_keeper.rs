//! Tests the lessor's guarantees under stalls, lost responses and leader changes, and compares it with a reference
//! implementation that checks every lease on every tick.

use std::collections::BTreeMap;

use detcd_core::ids::{LeaseId, Term};
use detcd_core::lease::{Failure, LeaseActions, LeaseRow, Lessor, LessorConfig, Renewal};
use proptest::prelude::*;

const TICK: u64 = 100;
const EXTENSION: u64 = 1_000;

const fn pace(checkpoint_interval: u64) -> LessorConfig {
    LessorConfig {
        extension: EXTENSION,
        gap: 2 * TICK,
        grace: TICK,
        hold: 1_000,
        checkpoint_interval,
        retry: 500,
        revokes_max: 3,
        checkpoints_max: 2,
    }
}

fn row(id: i64, ttl: i64, remaining: i64) -> LeaseRow {
    LeaseRow { id: LeaseId(id), ttl, remaining }
}

/// A lessor that was promoted in term 1 at `now`.
fn leading(pace: LessorConfig, now: u64, rows: &[LeaseRow]) -> Lessor {
    let mut lessor = Lessor::new(pace);
    assert_eq!(lessor.tick(now, Some(Term(1))), LeaseActions { prove: Some(Term(1)), ..LeaseActions::default() });
    assert!(lessor.on_proof(Term(1), now));
    lessor.promote(Term(1), now, now, rows.iter().copied());
    lessor
}

/// A tick whose leadership confirmation succeeds immediately.
fn tick(lessor: &mut Lessor, now: u64) -> LeaseActions {
    let duties = lessor.tick(now, Some(Term(1)));
    if let Some(term) = duties.prove {
        assert!(!lessor.on_proof(term, now));
    }
    duties
}

/// The time of the first tick that revokes any lease, and the leases that it revokes.
fn first_revocation(lessor: &mut Lessor, from: u64, upto: u64) -> Option<(u64, Vec<LeaseId>)> {
    (from..=upto).step_by(TICK as usize).find_map(|now| {
        let revoke = tick(lessor, now).revoke;
        (!revoke.is_empty()).then_some((now, revoke))
    })
}

#[test]
fn a_new_leader_gives_an_extension_where_nothing_is_stored() {
    let mut lessor = leading(pace(300_000), 0, &[row(1, 5, 0), row(2, 50, 3)]);
    assert_eq!(lessor.remaining(LeaseId(1), 0), Some(6_000));
    assert_eq!(first_revocation(&mut lessor, 0, 9_000), Some((3_000, vec![LeaseId(2)])), "the stored remainder counts");
    assert_eq!(first_revocation(&mut lessor, 3_100, 9_000), Some((6_000, vec![LeaseId(1)])));
}

#[test]
fn a_lease_of_the_leaders_own_term_counts_from_its_grant() {
    let left_after_grants = |terms: [u64; 2]| {
        let mut lessor = Lessor::new(pace(300_000));
        lessor.on_granted(LeaseId(1), Term(terms[0]), 0);
        lessor.on_granted(LeaseId(2), Term(terms[1]), 100);
        lessor.tick(200, Some(Term(2)));
        assert!(lessor.on_proof(Term(2), 200));
        lessor.promote(Term(2), 200, 300, [row(1, 5, 0), row(2, 5, 0)].into_iter());
        [1, 2].map(|id| lessor.remaining(LeaseId(id), 300))
    };
    assert_eq!(left_after_grants([1, 2]), [Some(6_000), Some(4_800)]);
    assert_eq!(left_after_grants([1, 1]), [Some(6_000); 2], "the last leader may have renewed them");
}

/// Checkpoints all leases as a departing leader does, and returns the rows that the next leader sees.
fn handed_over(lessor: &mut Lessor, now: u64, rows: &[LeaseRow]) -> Vec<LeaseRow> {
    let (mut after, mut rows) = (None, rows.to_vec());
    loop {
        let (checkpoints, next) = lessor.remember(after, now);
        assert!(checkpoints.len() <= 2, "no more than fit into one checkpoint");
        for each in checkpoints {
            let row = rows.iter_mut().find(|row| row.id == each.id).expect("it is one of them");
            row.remaining = each.remaining_ttl;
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
fn a_lease_ends_however_often_its_leader_does() {
    let mut rows = vec![row(1, 5, 0), row(2, 9, 0), row(3, 600, 0)];
    let mut left = Vec::new();
    for _ in 0..2 {
        let mut lessor = leading(pace(300_000), 0, &rows);
        assert_eq!(first_revocation(&mut lessor, 0, 2_500), None);
        rows = handed_over(&mut lessor, 2_500, &rows);
        left.push(rows.iter().map(|row| row.remaining).collect::<Vec<_>>());
        assert_eq!(lessor.renew(LeaseId(1), 2_510), Renewal::Clear(Term(1)), "what is stored would outlive the answer");
    }
    // The first leader adds its extension. Each later one adds less than a second.
    assert_eq!(left, [[4, 8, 599], [2, 6, 597]]);
    let mut lessor = leading(pace(300_000), 0, &rows);
    assert_eq!(first_revocation(&mut lessor, 0, 2_500), Some((2_000, vec![LeaseId(1)])));
    assert_eq!(handed_over(&mut lessor, 2_100, &rows)[0].remaining, 2, "it is being revoked, and is left as it was");
}

#[test]
fn a_renewal_that_waits_through_a_pause_goes_first() {
    let mut lessor = leading(pace(300_000), 0, &[]);
    lessor.on_lease(row(1, 5, 0), 0);
    assert_eq!(first_revocation(&mut lessor, 0, 4_900), None);
    // After a stall of about half a minute, the first tick finds every lease expired.
    let duties = lessor.tick(30_000, Some(Term(1)));
    assert_eq!(duties, LeaseActions { prove: Some(Term(1)), ..LeaseActions::default() });
    assert_eq!(lessor.renew(LeaseId(1), 30_001), Renewal::Prove(Term(1)), "who knows who leads now?");
    assert!(!lessor.on_proof(Term(1), 29_999));
    assert!(lessor.tick(30_100, Some(Term(1))).revoke.is_empty(), "a proof from before the end of the pause is none");
    assert!(!lessor.on_proof(Term(1), 30_100));
    assert_eq!(lessor.renew(LeaseId(1), 30_150), Renewal::Renewed { ttl: 5 });
    assert_eq!(first_revocation(&mut lessor, 30_200, 40_000), Some((35_200, vec![LeaseId(1)])));
}

#[test]
fn a_renewal_waits_until_what_is_stored_is_cleared() {
    let mut lessor = leading(pace(2_000), 0, &[]);
    lessor.on_lease(row(1, 10, 0), 0);
    let mut checkpoints = Vec::new();
    for now in (100..=2_000).step_by(100) {
        checkpoints.extend(tick(&mut lessor, now).checkpoint);
    }
    assert_eq!(checkpoints.iter().map(|each| each.remaining_ttl).collect::<Vec<_>>(), [8]);
    assert_eq!(lessor.renew(LeaseId(1), 2_010), Renewal::Clear(Term(1)), "it may reach the table yet");
    lessor.on_lease(row(1, 10, 0), 2_020);
    assert_eq!(lessor.renew(LeaseId(1), 2_030), Renewal::Clear(Term(1)), "that was not it");
    lessor.on_lease(row(1, 10, 8), 2_040);
    assert_eq!(lessor.renew(LeaseId(1), 2_050), Renewal::Clear(Term(1)));
    lessor.on_lease(row(1, 10, 0), 2_060);
    assert_eq!(lessor.renew(LeaseId(1), 2_070), Renewal::Renewed { ttl: 10 });
}

#[test]
fn a_renewal_that_waits_for_the_log_is_not_overtaken_by_the_end() {
    let mut lessor = leading(pace(300_000), 0, &[row(1, 9, 3)]);
    assert_eq!(first_revocation(&mut lessor, 0, 2_900), None);
    assert_eq!(lessor.renew(LeaseId(1), 2_950), Renewal::Clear(Term(1)));
    assert_eq!(first_revocation(&mut lessor, 3_000, 9_000), Some((4_000, vec![LeaseId(1)])), "it was spared");
}

#[test]
fn a_renewal_that_waits_for_a_proof_is_not_overtaken_by_the_end() {
    let mut lessor = leading(pace(300_000), 0, &[]);
    lessor.on_lease(row(1, 3, 0), 0);
    lessor.on_lease(row(2, 3, 0), 0);
    let unproved = |lessor: &mut Lessor, now| lessor.tick(now, Some(Term(1))).revoke;
    assert!((TICK..=2_900).step_by(TICK as usize).all(|now| unproved(&mut lessor, now).is_empty()));
    assert_eq!(lessor.renew(LeaseId(1), 2_950), Renewal::Prove(Term(1)), "the last proof is too old");
    // The requested confirmation arrives when both leases have reached their deadline.
    assert!(unproved(&mut lessor, 3_000).is_empty() && !lessor.on_proof(Term(1), 3_000));
    assert_eq!(unproved(&mut lessor, 3_100), [LeaseId(2)], "whose client has not come");
    assert_eq!(lessor.renew(LeaseId(1), 3_150), Renewal::Renewed { ttl: 3 });
    assert_eq!(first_revocation(&mut lessor, 3_200, 9_000), Some((6_200, vec![LeaseId(1)])));
}

#[test]
fn a_lease_that_is_being_revoked_is_not_renewed() {
    let mut lessor = leading(pace(300_000), 0, &[row(1, 2, 0)]);
    assert_eq!(first_revocation(&mut lessor, 0, 9_000), Some((3_000, vec![LeaseId(1)])));
    assert_eq!(lessor.renew(LeaseId(1), 3_010), Renewal::Ending);
    assert_eq!(lessor.remaining(LeaseId(1), 3_010), Some(0));
    lessor.on_revoke_failed(Term(1), LeaseId(1), Failure::Rejected, 3_020);
    assert_eq!(first_revocation(&mut lessor, 3_100, 9_000), Some((3_600, vec![LeaseId(1)])), "it is tried again");
    lessor.on_revoke_failed(Term(1), LeaseId(1), Failure::Unanswered, 3_620);
    assert_eq!(lessor.renew(LeaseId(1), 3_630), Renewal::Ending, "the one before may be in the log");
    assert_eq!(first_revocation(&mut lessor, 3_700, 9_000), Some((4_200, vec![LeaseId(1)])));
    lessor.on_revoke_failed(Term(1), LeaseId(1), Failure::Refused, 4_210);
    assert_eq!(lessor.renew(LeaseId(1), 4_220), Renewal::Ending, "it still may");
    lessor.on_removed(LeaseId(1));
    assert_eq!(lessor.renew(LeaseId(1), 4_230), Renewal::Missing);
    assert_eq!(first_revocation(&mut lessor, 4_300, 9_000), None);
}

/// A leader that is transferring leadership also refuses its own revocations, for up to an election timeout.
#[test]
fn a_refused_revocation_is_due_again_on_the_next_tick() {
    let mut lessor = leading(pace(300_000), 0, &[row(1, 2, 0)]);
    assert_eq!(first_revocation(&mut lessor, 0, 2_900), None);
    for now in (3_000..4_000).step_by(100) {
        assert_eq!(first_revocation(&mut lessor, now, now), Some((now, vec![LeaseId(1)])));
        lessor.on_revoke_failed(Term(1), LeaseId(1), Failure::Refused, now + 1);
        assert_eq!(tick(&mut lessor, now + 1).revoke, [LeaseId(1)]);
        lessor.on_revoke_failed(Term(1), LeaseId(1), Failure::Refused, now + 1);
    }
    assert_eq!(lessor.renew(LeaseId(1), 4_000), Renewal::Renewed { ttl: 2 }, "nothing of it is in the log");
    assert_eq!(first_revocation(&mut lessor, 4_000, 9_000), Some((6_000, vec![LeaseId(1)])));
}

#[test]
fn a_keeper_is_at_rest_while_it_has_nothing_to_keep() {
    let mut lessor = Lessor::new(pace(300_000));
    assert!(lessor.is_at_rest());
    lessor.tick(0, Some(Term(1)));
    assert!(!lessor.is_at_rest(), "it waits for its proof");
    let mut lessor = leading(pace(300_000), 0, &[]);
    assert!(lessor.is_at_rest());
    lessor.on_lease(row(1, 2, 0), 0);
    assert!(!lessor.is_at_rest());
    lessor.on_removed(LeaseId(1));
    assert!(lessor.is_at_rest());
}

#[test]
fn many_ends_are_spread_over_ticks() {
    let rows: Vec<LeaseRow> = (1..=8).map(|id| row(id, 2, 0)).collect();
    let mut lessor = leading(pace(300_000), 0, &rows);
    let mut counts = Vec::new();
    for now in (100..=3_500).step_by(100) {
        counts.push(tick(&mut lessor, now).revoke.len());
    }
    assert_eq!(counts[29..], [3, 3, 2, 0, 0, 0]);
}

#[test]
fn who_does_not_lead_keeps_nothing() {
    let mut lessor = leading(pace(300_000), 0, &[row(1, 2, 0)]);
    assert_eq!(lessor.tick(100, None), LeaseActions::default());
    assert!(!lessor.on_proof(Term(1), 105), "a proof that comes late changes nothing");
    assert_eq!((lessor.renew(LeaseId(1), 110), lessor.by_deadline()), (Renewal::NotLeading, None));
    assert_eq!(lessor.tick(200, Some(Term(3))).prove, Some(Term(3)));
    assert_eq!(lessor.renew(LeaseId(1), 210), Renewal::Prove(Term(3)));
    assert!(!lessor.on_proof(Term(2), 220), "a proof of another term is none");
    assert!(lessor.on_proof(Term(3), 220));
}

/// One step of a random scenario.
#[derive(Clone, Debug)]
enum Act {
    /// A tick after this many milliseconds, whether leadership is confirmed, and the outcome of the tick's proposals.
    Tick(u64, bool, Fate),
    /// A stall of this many milliseconds.
    Pause(u64),
    Grant(i64, i64),
    /// A renewal at the current leader, or at the previous one.
    Renew(i64, bool),
    /// In-flight proposals are applied.
    Settle,
    /// The leader changes.
    Change,
    /// The leader changes after checkpointing all leases.
    HandOver,
}

#[derive(Clone, Copy, Debug)]
enum Fate {
    Applied,
    Refused,
    UnderWay,
    /// The proposal times out, but is applied later.
    GivenUp,
}

fn act() -> impl Strategy<Value = Act> {
    let fate =
        || prop::sample::select(vec![Fate::Applied, Fate::Applied, Fate::Refused, Fate::UnderWay, Fate::GivenUp]);
    prop_oneof![
        12 => (1..=TICK, prop::bool::weighted(0.9), fate()).prop_map(|(after, proof, fate)| Act::Tick(after, proof, fate)),
        2 => (1..9_000u64).prop_map(Act::Pause),
        2 => (1..5i64, 2..9i64).prop_map(|(id, ttl)| Act::Grant(id, ttl)),
        6 => (1..5i64, prop::bool::weighted(0.3)).prop_map(|(id, before)| Act::Renew(id, before)),
        2 => Just(Act::Settle),
        1 => Just(Act::Change),
        1 => Just(Act::HandOver),
    ]
}

/// A model cluster: one lease table, the leader's lessor, and the lessor of the previous leader, which does not know
/// that it was deposed.
struct World {
    now: u64,
    term: Term,
    table: BTreeMap<LeaseId, LeaseRow>,
    /// The time until which each lease was guaranteed to live.
    promises: BTreeMap<LeaseId, u64>,
    lessor: Lessor,
    before: Option<Lessor>,
    revocations: Vec<LeaseId>,
    checkpoints: Vec<LeaseRow>,
}

impl World {
    fn new() -> Self {
        let (table, promises) = (BTreeMap::new(), BTreeMap::new());
        let lessor = leading(pace(2_000), 0, &[]);
        let (revocations, checkpoints) = (Vec::new(), Vec::new());
        Self { now: 0, term: Term(1), table, promises, lessor, before: None, revocations, checkpoints }
    }

    fn play(&mut self, act: &Act) {
        match *act {
            Act::Pause(millis) => self.now += millis,
            Act::Tick(after, proof, fate) => self.tick(after, proof, fate),
            Act::Grant(id, ttl) => self.grant(row(id, ttl, 0)),
            Act::Renew(id, true) => {
                let now = self.now;
                let renewal = self.before.as_mut().map(|before| before.renew(LeaseId(id), now));
                if let Some(Renewal::Renewed { ttl }) = renewal {
                    self.promise(LeaseId(id), ttl);
                }
            }
            Act::Renew(id, false) => self.renew(LeaseId(id)),
            Act::Settle => self.settle(true),
            Act::Change => self.change(),
            Act::HandOver => self.hand_over(),
        }
    }

    fn promise(&mut self, id: LeaseId, ttl: i64) {
        assert!(self.table.contains_key(&id), "no answer about {id:?}, which is gone");
        let until = self.promises.entry(id).or_default();
        *until = (*until).max(self.now + 1000 * ttl as u64);
    }

    fn tick(&mut self, after: u64, proof: bool, fate: Fate) {
        self.now += after;
        let duties = self.lessor.tick(self.now, Some(self.term));
        if proof && let Some(term) = duties.prove {
            assert!(!self.lessor.on_proof(term, self.now));
        }
        assert!(duties.revoke.len() <= 3 && duties.checkpoint.len() <= 2);
        for id in duties.revoke {
            assert!(self.promises[&id] <= self.now, "{id:?} is revoked early");
            match fate {
                Fate::Refused => self.lessor.on_revoke_failed(self.term, id, Failure::Refused, self.now),
                Fate::Applied | Fate::UnderWay => self.revocations.push(id),
                Fate::GivenUp => {
                    self.revocations.push(id);
                    self.lessor.on_revoke_failed(self.term, id, Failure::Unanswered, self.now);
                }
            }
        }
        for each in duties.checkpoint {
            match fate {
                Fate::Refused => self.lessor.on_checkpoint_failed(self.term, each.id, Failure::Refused, self.now),
                Fate::Applied | Fate::UnderWay | Fate::GivenUp => {
                    self.checkpoints.push(LeaseRow { remaining: each.remaining_ttl, ..self.table[&each.id] });
                    if matches!(fate, Fate::GivenUp) {
                        self.lessor.on_checkpoint_failed(self.term, each.id, Failure::Unanswered, self.now);
                    }
                }
            }
        }
        if matches!(fate, Fate::Applied) {
            self.settle(true);
        }
    }

    /// Applies or drops the in-flight proposals.
    fn settle(&mut self, is_kept: bool) {
        for row in std::mem::take(&mut self.checkpoints) {
            if is_kept && self.table.contains_key(&row.id) {
                self.store(row);
            }
        }
        for id in std::mem::take(&mut self.revocations) {
            if is_kept {
                self.table.remove(&id);
                self.promises.remove(&id);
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
            self.promise(row.id, row.ttl);
        }
    }

    fn renew(&mut self, id: LeaseId) {
        for _ in 0..3 {
            match self.lessor.renew(id, self.now) {
                Renewal::Renewed { ttl } => return self.promise(id, ttl),
                Renewal::Missing => return assert!(!self.table.contains_key(&id), "it was said to be gone"),
                Renewal::Ending => return assert!(self.revocations.contains(&id), "nobody revokes it"),
                Renewal::Prove(term) => assert!(!self.lessor.on_proof(term, self.now)),
                Renewal::Clear(term) => {
                    assert_eq!(term, self.term);
                    // In log order, in-flight checkpoints come first.
                    let revocations = std::mem::take(&mut self.revocations);
                    self.settle(true);
                    self.revocations = revocations;
                    self.store(LeaseRow { remaining: 0, ..self.table[&id] });
                }
                Renewal::NotLeading => panic!("it leads"),
            }
        }
        panic!("a renewal that never ends");
    }

    fn hand_over(&mut self) {
        let (mut after, mut is_more) = (None, true);
        while is_more {
            let (checkpoints, next) = self.lessor.remember(after, self.now);
            let rows =
                checkpoints.iter().map(|each| LeaseRow { remaining: each.remaining_ttl, ..self.table[&each.id] });
            self.checkpoints.extend(rows);
            (after, is_more) = (next, next.is_some());
        }
        self.change();
    }

    fn change(&mut self) {
        // The old leader's last entries may or may not have committed.
        let is_kept = self.now.is_multiple_of(2);
        self.settle(is_kept);
        self.term = self.term.next();
        let mut next = Lessor::new(pace(2_000));
        next.tick(self.now, Some(self.term));
        assert!(next.on_proof(self.term, self.now));
        next.promote(self.term, self.now, self.now, self.table.values().copied());
        self.before = Some(std::mem::replace(&mut self.lessor, next));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, ..ProptestConfig::default() })]

    #[test]
    fn no_lease_ends_before_what_was_promised(acts in prop::collection::vec(act(), 1..120)) {
        let mut world = World::new();
        for act in &acts {
            world.play(act);
        }
        // Every lease eventually expires, soon after its last deadline plus a leader's extension.
        let last = world.promises.values().copied().max().unwrap_or(0).max(world.now + 9_000) + 2 * EXTENSION + 1_000;
        while world.now < last {
            world.tick(TICK, true, Fate::Applied);
        }
        prop_assert_eq!(world.table.len(), 0);
    }

    #[test]
    fn in_quiet_times_the_ends_are_the_slow_twins(
        starts in prop::collection::vec((1..9i64, 2..6i64), 0..9),
        renewals in prop::collection::vec((0..80u64, 1..9i64), 0..30),
    ) {
        let mut lessor = leading(LessorConfig { revokes_max: 100, ..pace(300_000) }, 0, &[]);
        let mut slow: BTreeMap<LeaseId, (i64, u64)> = BTreeMap::new();
        for (id, ttl) in starts {
            slow.entry(LeaseId(id)).or_insert_with(|| {
                lessor.on_lease(row(id, ttl, 0), 0);
                (ttl, 1000 * ttl as u64)
            });
        }
        for at in 0..80 {
            let now = 100 * at;
            let due: Vec<LeaseId> = slow.iter().filter(|(_, (_, end))| *end <= now).map(|(id, _)| *id).collect();
            let mut revoked = tick(&mut lessor, now).revoke;
            revoked.sort_unstable();
            prop_assert_eq!(&revoked, &due);
            for id in due {
                slow.remove(&id);
                lessor.on_removed(id);
            }
            let mut by_deadline: Vec<(u64, LeaseId)> = slow.iter().map(|(id, (_, end))| (*end, *id)).collect();
            by_deadline.sort_unstable();
            prop_assert_eq!(lessor.by_deadline(), Some(by_deadline.into_iter().map(|(_, id)| id).collect()));
            for (_, id) in renewals.iter().filter(|(when, _)| *when == at) {
                let id = LeaseId(*id);
                let expected = slow.get_mut(&id).map_or(Renewal::Missing, |(ttl, end)| {
                    *end = now + 1000 * *ttl as u64;
                    Renewal::Renewed { ttl: *ttl }
                });
                let mut renewal = lessor.renew(id, now);
                if slow.is_empty() && renewal == Renewal::Prove(Term(1)) {
                    // A lessor without leases confirms its leadership only on demand.
                    lessor.on_proof(Term(1), now);
                    renewal = lessor.renew(id, now);
                }
                prop_assert_eq!(renewal, expected);
            }
        }
    }
}
