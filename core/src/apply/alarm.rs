//! Applies alarm requests and rejects the commands that an active alarm forbids.
//!
//! Invariant: alarms are replicated through the Raft log, so every member rejects the same commands.

use alloc::vec;
use alloc::vec::Vec;

use super::{Outcome, Step, Write};
use crate::alarm::{Alarm, Alarms};
use crate::command::{AlarmAction, AlarmKind, AlarmRequest, Command};
use crate::quota::cost;
use crate::reply::{Rejected, Reply};

/// The rejection that an active alarm causes for `command`, if any. CORRUPT takes precedence over NOSPACE.
pub(super) fn rejection(alarms: &Alarms, command: &Command) -> Option<Rejected> {
    if alarms.any(AlarmKind::Corrupt) && touches_data(command) {
        return Some(Rejected::Corrupt);
    }
    if alarms.any(AlarmKind::NoSpace) && consumes_space(command) {
        return Some(Rejected::NoSpace);
    }
    None
}

const fn touches_data(command: &Command) -> bool {
    match command {
        Command::Put(_)
        | Command::Range(_)
        | Command::DeleteRange(_)
        | Command::Txn(_)
        | Command::Compaction(_)
        | Command::LeaseGrant(_)
        | Command::LeaseRevoke(_) => true,
        Command::LeaseCheckpoint(_)
        | Command::Alarm(_)
        | Command::Auth(_)
        | Command::ClusterVersionSet(_)
        | Command::ClusterMemberAttrSet(_)
        | Command::DowngradeInfoSet(_)
        | Command::DowngradeVersionTest(_) => false,
    }
}

fn consumes_space(command: &Command) -> bool {
    match command {
        Command::Put(_) | Command::LeaseGrant(_) => true,
        Command::Txn(request) => 0 < cost::txn_cost(request),
        _ => false,
    }
}

pub(super) fn apply(alarms: &Alarms, request: &AlarmRequest) -> Step {
    let alarm = Alarm { member: request.member, kind: request.alarm };
    let reply = |list: Vec<Alarm>| Step::reply(Reply::Alarms(list));
    match request.action {
        AlarmAction::Get => reply(alarms.of_kind(alarm.kind).collect()),
        AlarmAction::Activate if alarm.kind == AlarmKind::None => reply(Vec::new()),
        AlarmAction::Activate if alarms.contains(alarm) => reply(vec![alarm]),
        AlarmAction::Activate => reply_and_write(alarm, Write::AlarmRaised(alarm)),
        AlarmAction::Deactivate if alarms.contains(alarm) => reply_and_write(alarm, Write::AlarmCleared(alarm)),
        AlarmAction::Deactivate => reply(Vec::new()),
        // An etcd member that accepts such a request exits. The other members skip it, as does that member after a
        // restart.
        AlarmAction::Unknown(_) => reply(Vec::new()),
    }
}

fn reply_and_write(alarm: Alarm, write: Write) -> Step {
    Step::Done(Outcome { reply: Ok(Reply::Alarms(vec![alarm])), writes: vec![write], events: Vec::new() })
}
