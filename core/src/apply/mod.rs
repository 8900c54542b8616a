//! The state machine: turns a committed command and a view of the store into an outcome.
//!
//! Every member runs this code for every committed entry, as leader, as follower and during log replay. An outcome is
//! plain data: the reply, the rows to write and the watch events. The I/O layer commits the writes and the applied
//! index in one backend transaction.
//!
//! Invariants:
//! - Apply is a pure function of the view and the command.
//! - An unfinished command has changed nothing.
//! - A command that this version does not support stops the member. It is never skipped.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use crate::auth::AuthInfo;
use crate::command::{Command, CompactionRequest, DowngradeInfoSetRequest, PutRequest, Request, TxnRequest};
use crate::membership::{ConfChange, Downgrade};
use crate::mvcc::delete::DeleteRun;
use crate::mvcc::pending_writes::{PendingWrites, ReadOwnWrites};
use crate::mvcc::txn::TxnRun;
use crate::mvcc::{ReadPoint, View, put};
use crate::reply::{RangeAt, Rejected, Reply};
pub use crate::types::{Event, EventKind, Write};

mod alarm;
mod auth;
mod lease;
mod member;
pub mod permit;
#[cfg(mutants)]
mod permit_mutants;

pub use auth::auth_command;
pub use member::conf_change;

use lease::RevokeRun;

/// The result of applying one command.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Outcome {
    /// Identical on every member.
    pub reply: Result<Reply, Rejected>,
    /// The changes to the store, in order. Rows and tombstones are in revision order.
    pub writes: Vec<Write>,
    /// Watch events, in order: one for each row or individual tombstone.
    pub events: Vec<Event>,
}

/// The result of one apply step.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Step {
    /// Advance again. Nothing is visible yet.
    More,
    Done(Outcome),
    /// This version does not support the command, so the member must stop. The string describes the command.
    Unsupported(&'static str),
}

/// A command being applied. The view must not change between steps.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct ApplyRun {
    task: Task,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
enum Task {
    Unchecked(AuthInfo, Command),
    SingleStep(Command),
    ConfChange(ConfChange),
    Delete(DeleteRun, Option<PendingWrites>),
    Txn(Box<TxnRun>, Option<PendingWrites>),
    Revoke(RevokeRun, Option<PendingWrites>),
    Finished,
}

impl ApplyRun {
    /// Starts applying an entry's request, or a bare command without a user. Reads nothing yet.
    #[must_use]
    pub fn begin(request: impl Into<Request>) -> Self {
        let Request { header, command } = request.into();
        Self { task: Task::Unchecked(AuthInfo { username: header.username, revision: header.auth_revision }, command) }
    }

    /// Starts a read-only transaction outside the Raft log. Alarms do not block it.
    #[must_use]
    pub fn begin_read(request: TxnRequest) -> Self {
        assert!(request.is_read_only(), "a write transaction must go through the Raft log");
        Self { task: Task::from_command(Command::Txn(request)) }
    }

    /// Starts applying a membership change.
    #[must_use]
    pub const fn begin_conf_change(change: ConfChange) -> Self {
        Self { task: Task::ConfChange(change) }
    }

    /// Processes up to `budget` keys or operations. Must not be called after completion.
    pub fn advance<V: View>(&mut self, view: &V, mut budget: usize) -> Result<Step, V::Fault> {
        assert!(0 < budget, "the step budget must be positive");
        if let Task::Unchecked(info, command) = &mut self.task {
            let check_permission =
                || permit::check(view, info, permit::Action::Apply(command)).err().map(|denial| denial.reason);
            let rejection = alarm::rejection(view.alarms(), command).or_else(check_permission);
            if let Some(reason) = rejection {
                self.task = Task::Finished;
                return Ok(Step::reject(reason));
            }
            let command = core::mem::replace(command, Command::DowngradeVersionTest(Default::default()));
            self.task = Task::from_command(command);
        }
        match &mut self.task {
            Task::Delete(run, pending) => {
                let pending = pending.get_or_insert_with(|| PendingWrites::new(view, ReadOwnWrites::No));
                let Some(reply) = run.advance(view, pending, &mut budget) else {
                    return Ok(Step::More);
                };
                Ok(self.finish(Ok(Reply::DeleteRange(reply))))
            }
            Task::Txn(run, pending) => {
                let pending = pending.get_or_insert_with(|| PendingWrites::new(view, ReadOwnWrites::Yes));
                let Some(reply) = run.advance(view, pending, &mut budget)? else {
                    return Ok(Step::More);
                };
                Ok(self.finish(reply.map(Reply::Txn)))
            }
            Task::Revoke(run, pending) => {
                let pending = pending.get_or_insert_with(|| PendingWrites::new(view, ReadOwnWrites::No));
                let Some(reply) = run.advance(view, pending, &mut budget) else {
                    return Ok(Step::More);
                };
                Ok(self.finish(reply))
            }
            Task::SingleStep(_) | Task::ConfChange(_) => match core::mem::replace(&mut self.task, Task::Finished) {
                Task::SingleStep(command) => apply_single_step(view, command),
                Task::ConfChange(change) => Ok(conf_change(view.membership(), change)),
                Task::Unchecked(..) | Task::Delete(..) | Task::Txn(..) | Task::Revoke(..) | Task::Finished => {
                    unreachable!("excluded by the enclosing match")
                }
            },
            Task::Unchecked(..) => unreachable!("replaced above"),
            Task::Finished => unreachable!("advanced after completion"),
        }
    }

    /// Turns the pending writes into the outcome, or discards them if the command was rejected.
    fn finish(&mut self, reply: Result<Reply, Rejected>) -> Step {
        let (pending, revoked) = match core::mem::replace(&mut self.task, Task::Finished) {
            Task::Delete(_, pending) | Task::Txn(_, pending) => (pending, None),
            Task::Revoke(run, pending) => (pending, Some(run.id())),
            Task::Unchecked(..) | Task::SingleStep(_) | Task::ConfChange(_) | Task::Finished => {
                unreachable!("only multi-step tasks have pending writes")
            }
        };
        let pending = pending.expect("an advanced task has pending writes");
        let mut outcome = outcome(pending, reply);
        if outcome.reply.is_ok() {
            outcome.writes.extend(revoked.map(Write::LeaseRemoved));
        }
        Step::Done(outcome)
    }
}

impl Task {
    fn from_command(command: Command) -> Self {
        match command {
            Command::DeleteRange(request) => Self::Delete(DeleteRun::new(&request), None),
            Command::Txn(request) => Self::Txn(Box::new(TxnRun::new(request)), None),
            Command::LeaseRevoke(request) => Self::Revoke(RevokeRun::new(&request), None),
            command => Self::SingleStep(command),
        }
    }
}

/// Applies a command that touches a bounded number of keys.
fn apply_single_step<V: View>(view: &V, command: Command) -> Result<Step, V::Fault> {
    Ok(match command {
        Command::Put(request) => apply_put(view, &request)?,
        Command::Range(request) => {
            let read = RangeAt { request, point: ReadPoint::now(view) };
            Step::reply(Reply::Range(read.into()))
        }
        Command::ClusterVersionSet(request) => {
            Step::reply_with_write(Reply::Empty, Write::ClusterVersion(request.version))
        }
        Command::ClusterMemberAttrSet(request) => member::set_attributes(view.membership(), view.auth(), request),
        Command::DowngradeVersionTest(_) => Step::reply(Reply::Empty),
        Command::Compaction(request) => compact(view, &request),
        Command::LeaseGrant(request) => lease::grant(view, &request),
        Command::LeaseCheckpoint(request) => lease::checkpoint(view, &request),
        Command::Alarm(request) => alarm::apply(view.alarms(), &request),
        Command::Auth(command) => auth_command(view.auth(), command),
        Command::DowngradeInfoSet(request) => downgrade(request),
        Command::DeleteRange(_) | Command::Txn(_) | Command::LeaseRevoke(_) => {
            unreachable!("these commands are applied in multiple steps")
        }
    })
}

fn downgrade(request: DowngradeInfoSetRequest) -> Step {
    let DowngradeInfoSetRequest { enabled, version } = request;
    let target = if enabled { version } else { String::new() };
    Step::reply_with_write(Reply::Empty, Write::Downgrade(Downgrade { enabled, target }))
}

fn compact(view: &impl View, request: &CompactionRequest) -> Step {
    if request.revision <= view.compacted() {
        return Step::reject(Rejected::Compacted);
    }
    if request.revision > view.current() {
        return Step::reject(Rejected::FutureRevision);
    }
    Step::reply_with_write(Reply::Empty, Write::Compacted(request.revision))
}

fn apply_put<V: View>(view: &V, request: &PutRequest) -> Result<Step, V::Fault> {
    let mut pending = PendingWrites::new(view, ReadOwnWrites::No);
    let reply = put::run_standalone(view, &mut pending, request)?;
    Ok(Step::Done(outcome(pending, reply.map(Reply::Put))))
}

fn outcome(pending: PendingWrites, reply: Result<Reply, Rejected>) -> Outcome {
    if reply.is_err() {
        return Outcome { reply, writes: Vec::new(), events: Vec::new() };
    }
    let (writes, events) = pending.finish();
    Outcome { reply, writes, events }
}

impl Step {
    const fn reply(reply: Reply) -> Self {
        Self::Done(Outcome { reply: Ok(reply), writes: Vec::new(), events: Vec::new() })
    }

    const fn reject(rejected: Rejected) -> Self {
        Self::Done(Outcome { reply: Err(rejected), writes: Vec::new(), events: Vec::new() })
    }

    fn reply_with_write(reply: Reply, write: Write) -> Self {
        Self::Done(Outcome { reply: Ok(reply), writes: alloc::vec![write], events: Vec::new() })
    }
}
