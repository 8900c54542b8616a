//! Injected authorization bugs. Each one removes a part of the action before the real check in [`super::permit`] runs.

use super::permit::{Action, Denial, check_action};
use crate::auth::AuthInfo;
use crate::command::{Command, DeleteRangeRequest, Op, PutRequest, TxnRequest};
use crate::ids::LeaseId;
use crate::mutants::{Mutant, is_injected, mutated};
use crate::mvcc::View;

/// A guard in this module takes effect only if its mutant is listed here.
const MUTANTS: [Mutant; 11] = [
    Mutant::WatchUnchecked,
    Mutant::OpenWatchAsOne,
    Mutant::RenewUnchecked,
    Mutant::LeaseKeysUnchecked,
    Mutant::AdministratorUnchecked,
    Mutant::RevokeUnchecked,
    Mutant::AttachUnchecked,
    Mutant::PrevUnchecked,
    Mutant::CompareUnchecked,
    Mutant::FailureUnchecked,
    Mutant::InnerTxnUnchecked,
];

/// Checks the weakened action. Returns `None` if none of this module's mutants is injected.
pub(super) fn check(view: &impl View, info: &AuthInfo, action: Action<'_>) -> Option<Result<(), Denial>> {
    MUTANTS.into_iter().any(is_injected).then(|| check_weakened(view, info, action))
}

fn check_weakened(view: &impl View, info: &AuthInfo, mut action: Action<'_>) -> Result<(), Denial> {
    if mutated!(WatchUnchecked) && matches!(action, Action::Watch { .. }) {
        return Ok(());
    }
    if mutated!(RevokeUnchecked) && matches!(action, Action::Apply(Command::LeaseRevoke(_))) {
        return Ok(());
    }
    if mutated!(OpenWatchAsOne)
        && let Action::Watch { key, range_end: b"\0" } = action
    {
        action = Action::Watch { key, range_end: b"" };
    }
    if mutated!(RenewUnchecked) && matches!(action, Action::RenewLease(_)) {
        action = Action::Authenticated;
    }
    if mutated!(LeaseKeysUnchecked) && matches!(action, Action::ReadLease(_) | Action::ReadKeys(_)) {
        action = Action::Authenticated;
    }
    if mutated!(AdministratorUnchecked) && matches!(action, Action::Administer) {
        action = Action::Authenticated;
    }
    match action {
        Action::Apply(command) => {
            let mut command = command.clone();
            weaken_command(&mut command);
            check_action(view, info, Action::Apply(&command))
        }
        Action::ReadTxn(request) => {
            let mut request = request.clone();
            weaken_txn(&mut request);
            check_action(view, info, Action::ReadTxn(&request))
        }
        _ => check_action(view, info, action),
    }
}

fn weaken_command(command: &mut Command) {
    match command {
        Command::Put(request) => weaken_put(request),
        Command::DeleteRange(request) => weaken_delete(request),
        Command::Txn(request) => weaken_txn(request),
        _ => {}
    }
}

fn weaken_put(request: &mut PutRequest) {
    if mutated!(AttachUnchecked) {
        request.lease = LeaseId(0);
    }
    if mutated!(PrevUnchecked) {
        request.prev_kv = false;
    }
}

fn weaken_delete(request: &mut DeleteRangeRequest) {
    if mutated!(PrevUnchecked) {
        request.prev_kv = false;
    }
}

fn weaken_txn(request: &mut TxnRequest) {
    if mutated!(CompareUnchecked) {
        request.compare.clear();
    }
    if mutated!(FailureUnchecked) {
        request.failure.clear();
    }
    for op in request.success.iter_mut().chain(&mut request.failure) {
        if mutated!(InnerTxnUnchecked) && matches!(op, Op::Txn(_)) {
            *op = Op::Empty;
        }
        match op {
            Op::Put(request) => weaken_put(request),
            Op::DeleteRange(request) => weaken_delete(request),
            Op::Txn(request) => weaken_txn(request),
            Op::Range(_) | Op::Empty => {}
        }
    }
}
