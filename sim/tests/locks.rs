//! Tests runs with lock clients, and the lock oracle.
#![cfg(madsim)]

use std::collections::BTreeSet;

use detcd_proto::etcdserverpb as pb;
use detcd_sim::check::{Promise, locks};
use detcd_sim::options::{Kind, Options};
use detcd_sim::record::{Answer, Ask, History, Lines, Operation, Outcome, Recorder, Trace};
use detcd_sim::run::run_into;
use pb::compare::TargetUnion;

#[test]
fn locks_go_from_holder_to_holder() {
    let seeds = (1..).filter(|seed| Options::draw(Kind::Services, *seed).lockers > 0);
    for seed in seeds.take(3) {
        let (trace, recorder) = (Trace::new(Lines::Forget), Recorder::default());
        let verdict = run_into(&Options::draw(Kind::Services, seed), None, &trace, &recorder);
        assert_eq!(verdict.violation, None, "services run {seed}");
        let history = recorder.history();
        let holders: BTreeSet<i64> =
            history.operations.iter().filter_map(locks::guarded).map(|write| write.1.0).collect();
        assert!(holders.len() > 10, "services run {seed}: the lock had {} holders that wrote", holders.len());
    }
}

/// A write at `revision`, guarded by a lock key that was created at `proof`.
fn write(revision: i64, proof: i64) -> Operation {
    let key = [locks::LOCK, b"/1"].concat().into();
    let compare = pb::Compare { key, target_union: Some(TargetUnion::CreateRevision(proof)), ..Default::default() };
    let header = Some(pb::ResponseHeader { revision, ..Default::default() });
    let response = pb::TxnResponse { header, succeeded: true, responses: Vec::new() };
    let ask = Ask::Txn(pb::TxnRequest { compare: vec![compare], ..Default::default() });
    Operation::told(ask, (1, 2), Outcome::Answered(Answer::Txn(response)))
}

#[test]
fn nobody_writes_after_the_next_holder() {
    let judge = |writes: &[(i64, i64)]| {
        let mut history = History::default();
        history.operations.extend(writes.iter().map(|(revision, proof)| write(*revision, *proof)));
        locks::check(&history).err().map(|violation| violation.promise)
    };
    assert_eq!(judge(&[(5, 2), (9, 3), (6, 2), (10, 3)]), None);
    assert_eq!(judge(&[(5, 2), (7, 3), (8, 2)]), Some(Promise::Lock));
}
