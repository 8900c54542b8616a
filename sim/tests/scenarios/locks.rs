//! Tests runs with lock clients, and the lock oracle.

use std::collections::BTreeSet;

use detcd_proto::etcdserverpb as pb;
use detcd_sim::check::{Invariant, locks};
use detcd_sim::cluster::lock_retries::{run_abandoned_call, run_retries};
use detcd_sim::record::{History, KvRequest, KvResponse, Operation, Outcome, Recorder, Trace, TraceOutput};
use detcd_sim::run::run_into;
use detcd_sim::scenario::options::{Kind, Options};
use pb::compare::TargetUnion;

#[test]
fn lock_passes_between_holders() {
    let seeds = (1..).filter(|seed| Options::draw(Kind::Services, *seed).lock_clients > 0);
    let mut total = 0;
    for seed in seeds.take(3) {
        let (trace, recorder) = (Trace::new(TraceOutput::Discard), Recorder::default());
        let verdict = run_into(&Options::draw(Kind::Services, seed), None, &trace, &recorder);
        assert_eq!(verdict.violation, None, "services run {seed}");
        let history = recorder.history();
        let holders: BTreeSet<i64> =
            history.operations.iter().filter_map(locks::guarded_write).map(|write| write.1.0).collect();
        assert!(holders.len() > 1, "services run {seed}: the lock had {} holders that wrote", holders.len());
        total += holders.len();
    }
    // Faults can take the quorum for most of one run.
    assert!(total > 30, "the lock had {total} holders that wrote");
}

/// A write at `revision`, guarded by a lock key that was created at `lock_revision`.
fn guarded_write(revision: i64, lock_revision: i64) -> Operation {
    let key = [locks::LOCK, b"/1"].concat().into();
    let compare =
        pb::Compare { key, target_union: Some(TargetUnion::CreateRevision(lock_revision)), ..Default::default() };
    let header = Some(pb::ResponseHeader { revision, ..Default::default() });
    let response = pb::TxnResponse { header, succeeded: true, responses: Vec::new() };
    let request = KvRequest::Txn(pb::TxnRequest { compare: vec![compare], ..Default::default() });
    Operation::for_test(request, 1, 2, Outcome::Success(KvResponse::Txn(response)))
}

#[test]
fn lock_oracle_rejects_write_by_previous_holder() {
    let violated = |writes: &[(i64, i64)]| {
        let mut history = History::default();
        history
            .operations
            .extend(writes.iter().map(|(revision, lock_revision)| guarded_write(*revision, *lock_revision)));
        locks::check(&history).err().map(|violation| violation.invariant)
    };
    assert_eq!(violated(&[(5, 2), (9, 3), (6, 2), (10, 3)]), None);
    assert_eq!(violated(&[(5, 2), (7, 3), (8, 2)]), Some(Invariant::Lock));
}

/// `LOCK_RETRIES=1000 SEED=1` runs a campaign.
#[test]
fn retried_calls_never_give_the_lock_two_holders() {
    crate::liveness::run_seeds("LOCK_RETRIES", 15, |seed, output| run_retries(seed, None, output));
}

#[test]
fn call_whose_first_write_times_out_leaves_no_key() {
    (1..=8).try_for_each(|seed| run_abandoned_call(seed, None)).unwrap();
}

#[cfg(mutants)]
#[test]
fn broken_lock_cleanup_is_detected() {
    use detcd_io::mutants::Mutant::{LateKeyKept, SharedKeyNotClaimed};
    use detcd_sim::mutants::Mutant::Io;

    let is_detected = |result: Result<(), detcd_sim::check::Violation>| {
        result.is_err_and(|violation| violation.invariant == Invariant::Lock)
    };
    assert!((1..=15).any(|seed| is_detected(run_retries(seed, Some(Io(SharedKeyNotClaimed)), TraceOutput::Discard))));
    assert!((1..=8).any(|seed| is_detected(run_abandoned_call(seed, Some(Io(LateKeyKept))))));
}
