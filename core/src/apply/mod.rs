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
use crate::mvcc::pending_writes::{PendingWrites, Reread};
use crate::mvcc::txn::TxnRun;
use crate::mvcc::{ReadPoint, View, put};
use crate::reply::{RangeAt, Rejected, Reply};
pub use crate::types::{Event, EventKind, Write};

mod alarm;
mod auth;
mod lease;
mod member;
pub mod permit;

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
    Unbuilt(&'static str),
}

/// A command being applied. The view must not change between steps.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct ApplyRun {
    task: Task,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
enum Task {
    Begun(AuthInfo, Command),
    Once(Command),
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
        Self { task: Task::Begun(AuthInfo { username: header.username, revision: header.auth_revision }, command) }
    }

    /// Starts a read-only transaction outside the Raft log. Alarms do not block it.
    #[must_use]
    pub fn begin_read(request: TxnRequest) -> Self {
        assert!(request.is_read_only(), "what writes goes through the log");
        Self { task: Task::of(Command::Txn(request)) }
    }

    /// Starts applying a membership change.
    #[must_use]
    pub const fn begin_conf_change(change: ConfChange) -> Self {
        Self { task: Task::ConfChange(change) }
    }

    /// Processes up to `budget` keys or operations. Must not be called after completion.
    pub fn advance<V: View>(&mut self, view: &V, mut budget: usize) -> Result<Step, V::Fault> {
        assert!(0 < budget, "a step without budget would never end");
        if let Task::Begun(info, command) = &mut self.task {
            let permitted = || permit::check(view, info, permit::Action::Apply(command)).err().map(|denial| denial.why);
            let refused = alarm::refuse(view.alarms(), command).or_else(permitted);
            if let Some(why) = refused {
                self.task = Task::Finished;
                return Ok(Step::refuse(why));
            }
            let command = core::mem::replace(command, Command::DowngradeVersionTest(Default::default()));
            self.task = Task::of(command);
        }
        match &mut self.task {
            Task::Delete(run, draft) => {
                let draft = draft.get_or_insert_with(|| PendingWrites::new(view, Reread::Never));
                let Some(reply) = run.advance(view, draft, &mut budget) else {
                    return Ok(Step::More);
                };
                Ok(self.finish(Ok(Reply::DeleteRange(reply))))
            }
            Task::Txn(run, draft) => {
                let draft = draft.get_or_insert_with(|| PendingWrites::new(view, Reread::Later));
                let Some(reply) = run.advance(view, draft, &mut budget)? else {
                    return Ok(Step::More);
                };
                Ok(self.finish(reply.map(Reply::Txn)))
            }
            Task::Revoke(run, draft) => {
                let draft = draft.get_or_insert_with(|| PendingWrites::new(view, Reread::Never));
                let Some(reply) = run.advance(view, draft, &mut budget) else {
                    return Ok(Step::More);
                };
                Ok(self.finish(reply))
            }
            Task::Once(_) | Task::ConfChange(_) => match core::mem::replace(&mut self.task, Task::Finished) {
                Task::Once(command) => apply_once(view, command),
                Task::ConfChange(change) => Ok(conf_change(view.membership(), change)),
                Task::Begun(..) | Task::Delete(..) | Task::Txn(..) | Task::Revoke(..) | Task::Finished => {
                    unreachable!("just matched")
                }
            },
            Task::Begun(..) => unreachable!("begun above"),
            Task::Finished => unreachable!("an application that is done is advanced no more"),
        }
    }

    /// Turns the pending writes into the outcome, or discards them if the command was rejected.
    fn finish(&mut self, reply: Result<Reply, Rejected>) -> Step {
        let (draft, revoked) = match core::mem::replace(&mut self.task, Task::Finished) {
            Task::Delete(_, draft) | Task::Txn(_, draft) => (draft, None),
            Task::Revoke(run, draft) => (draft, Some(run.id())),
            Task::Begun(..) | Task::Once(_) | Task::ConfChange(_) | Task::Finished => {
                unreachable!("only tasks in slices have a draft")
            }
        };
        let draft = draft.expect("an advanced task has its draft");
        let mut outcome = outcome(draft, reply);
        if outcome.reply.is_ok() {
            outcome.writes.extend(revoked.map(Write::LeaseRemoved));
        }
        Step::Done(outcome)
    }
}

impl Task {
    fn of(command: Command) -> Self {
        match command {
            Command::DeleteRange(request) => Self::Delete(DeleteRun::new(&request), None),
            Command::Txn(request) => Self::Txn(Box::new(TxnRun::new(request)), None),
            Command::LeaseRevoke(request) => Self::Revoke(RevokeRun::new(&request), None),
            command => Self::Once(command),
        }
    }
}

/// Applies a command that touches a bounded number of keys.
fn apply_once<V: View>(view: &V, command: Command) -> Result<Step, V::Fault> {
    Ok(match command {
        Command::Put(request) => apply_put(view, &request)?,
        Command::Range(request) => {
            let read = RangeAt { request, point: ReadPoint::now(view) };
            Step::answer(Reply::Range(read.into()))
        }
        Command::ClusterVersionSet(request) => Step::wrote(Reply::Empty, Write::ClusterVersion(request.version)),
        Command::ClusterMemberAttrSet(request) => member::attributes(view.membership(), view.auth(), request),
        Command::DowngradeVersionTest(_) => Step::answer(Reply::Empty),
        Command::Compaction(request) => compact(view, &request),
        Command::LeaseGrant(request) => lease::grant(view, &request),
        Command::LeaseCheckpoint(request) => lease::checkpoint(view, &request),
        Command::Alarm(request) => alarm::apply(view.alarms(), &request),
        Command::Auth(command) => auth_command(view.auth(), command),
        Command::DowngradeInfoSet(request) => downgrade(request),
        Command::DeleteRange(_) | Command::Txn(_) | Command::LeaseRevoke(_) => {
            unreachable!("these are worked off in slices")
        }
    })
}

fn downgrade(request: DowngradeInfoSetRequest) -> Step {
    let DowngradeInfoSetRequest { enabled, version } = request;
    let target = if enabled { version } else { String::new() };
    Step::wrote(Reply::Empty, Write::Downgrade(Downgrade { enabled, target }))
}

fn compact(view: &impl View, request: &CompactionRequest) -> Step {
    if request.revision <= view.compacted() {
        return Step::refuse(Rejected::Compacted);
    }
    if request.revision > view.current() {
        return Step::refuse(Rejected::FutureRevision);
    }
    Step::wrote(Reply::Empty, Write::Compacted(request.revision))
}

fn apply_put<V: View>(view: &V, request: &PutRequest) -> Result<Step, V::Fault> {
    let mut draft = PendingWrites::new(view, Reread::Never);
    let reply = put::run_alone(view, &mut draft, request)?;
    Ok(Step::Done(outcome(draft, reply.map(Reply::Put))))
}

fn outcome(draft: PendingWrites, reply: Result<Reply, Rejected>) -> Outcome {
    if reply.is_err() {
        return Outcome { reply, writes: Vec::new(), events: Vec::new() };
    }
    let (writes, events) = draft.finish();
    Outcome { reply, writes, events }
}

impl Step {
    const fn answer(reply: Reply) -> Self {
        Self::Done(Outcome { reply: Ok(reply), writes: Vec::new(), events: Vec::new() })
    }

    const fn refuse(rejected: Rejected) -> Self {
        Self::Done(Outcome { reply: Err(rejected), writes: Vec::new(), events: Vec::new() })
    }

    fn wrote(reply: Reply, write: Write) -> Self {
        Self::Done(Outcome { reply: Ok(reply), writes: alloc::vec![write], events: Vec::new() })
    }
}
