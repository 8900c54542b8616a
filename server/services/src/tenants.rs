//! Enforces [tenant](detcd_core::tenant) quotas on a request before it is proposed or read.
//!
//! Invariant: an unauthorized request never consumes a tenant's quota, and only administrators change quotas.

use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use detcd_common::log::repeats::LogLimiter;
use detcd_common::status;
use detcd_core::apply::permit::{self, Action};
use detcd_core::command::{Command, DeleteRangeRequest, Op, PutRequest, TxnRequest};
use detcd_core::mvcc::key_range::KeyRange;
use detcd_core::mvcc::{KeyValue, ReadPoint, View as _};
use detcd_core::tenant::{Demand, Exceeded, QUOTAS, Resource, TENANTS_MAX, Usage};
use detcd_io::clock::Instant;
use detcd_io::codec::quota;
use detcd_io::handle::ProposeError;
use detcd_io::stats::slow::excerpt;
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use tonic::Status;

use crate::auth::Caller;
use crate::context::ServerContext;
use crate::timeline::Phase;

/// The most distinct rejections that are logged per rate-limit interval.
const LOGGED_REJECTIONS_MAX: usize = 32;
/// How often to check whether a tenant's usage has been counted.
const COUNT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A member's state for tenant admission control.
#[derive(Debug)]
pub(crate) struct Admission {
    /// The time origin of the rate limiters.
    started: Instant,
    log_limiter: Mutex<LogLimiter<(Bytes, &'static str)>>,
}

impl Default for Admission {
    fn default() -> Self {
        Self { started: Instant::now(), log_limiter: Mutex::new(LogLimiter::new(LOGGED_REJECTIONS_MAX)) }
    }
}

/// Quota reserved for a request's writes. Released on drop.
pub(crate) struct Reservation<'a, B: Backend>(&'a Store<B>, Demand);

impl<B: Backend> Drop for Reservation<'_, B> {
    fn drop(&mut self) {
        self.0.tenants().release(&self.1);
    }
}

/// A request, or one operation of a transaction.
#[derive(Clone, Copy)]
enum Operation<'a> {
    Read(&'a [u8]),
    Put(&'a PutRequest),
    Delete(&'a DeleteRangeRequest),
    Txn(&'a TxnRequest),
}

impl<'a> Operation<'a> {
    fn from_action(action: Action<'a>) -> Self {
        match action {
            Action::Range(range) => Self::Read(&range.key),
            Action::Apply(Command::Put(put)) => Self::Put(put),
            Action::Apply(Command::DeleteRange(delete)) => Self::Delete(delete),
            Action::Apply(Command::Txn(txn)) | Action::ReadTxn(txn) => Self::Txn(txn),
            other => unreachable!("only KV requests have tenants, not {other:?}"),
        }
    }

    fn from_ops(ops: &'a [Op]) -> impl Iterator<Item = Self> {
        ops.iter().filter_map(|op| match op {
            Op::Range(range) => Some(Self::Read(&range.key)),
            Op::Put(put) => Some(Self::Put(put)),
            Op::DeleteRange(delete) => Some(Self::Delete(delete)),
            Op::Txn(txn) => Some(Self::Txn(txn)),
            Op::Empty => None,
        })
    }

    /// Whether this may change a quota. If no quotas exist, even a delete of all keys changes none.
    fn changes_quotas(self, has_quotas: bool) -> bool {
        match self {
            Self::Read(_) => false,
            Self::Put(put) => put.key.starts_with(QUOTAS),
            Self::Delete(DeleteRangeRequest { key, range_end, .. }) => {
                has_quotas && (key.starts_with(QUOTAS) || KeyRange::parse(key, range_end).contains(QUOTAS))
            }
            Self::Txn(txn) => Self::from_ops(&txn.success)
                .chain(Self::from_ops(&txn.failure))
                .any(|operation| operation.changes_quotas(has_quotas)),
        }
    }
}

impl<B: Backend> ServerContext<B> {
    /// Admits a validated KV request, or rejects it with etcd's `database space exceeded` or `too many requests` error.
    pub(crate) async fn admit(
        &self,
        caller: &Caller,
        action: Action<'_>,
    ) -> Result<Option<Reservation<'_, B>>, Status> {
        if !self.store().has_tenants() && !Operation::from_action(action).changes_quotas(false) {
            return Ok(None);
        }
        // Boxed, so that a cluster without quotas does not pay for a larger future on every request.
        Box::pin(self.admit_to_tenants(caller, action)).await
    }

    async fn admit_to_tenants(
        &self,
        caller: &Caller,
        action: Action<'_>,
    ) -> Result<Option<Reservation<'_, B>>, Status> {
        let (request, mut is_up_to_date) = (Operation::from_action(action), false);
        if request.changes_quotas(true) {
            self.require_admin(caller.clone()).await?;
        }
        loop {
            let demand = self.demand(request)?;
            if demand.is_empty() {
                return Ok(None);
            }
            let info = self.identify(caller).await.map_err(|reason| status::status(status::rejected(reason)))?;
            if permit::check(&self.store().view(), &info, action).is_err() {
                // The normal path rejects it. A write, however, is authorized at apply time, and the Raft log may hold
                // a grant that this member has not applied yet.
                if std::mem::replace(&mut is_up_to_date, true) || !matches!(action, Action::Apply(_)) {
                    return Ok(None);
                }
                self.read_barrier(caller).await?;
                continue;
            }
            let result = self.store().tenants().admit(&demand, self.admission().started.elapsed());
            match result {
                Ok(delay) => {
                    let reservation = Reservation(self.store(), demand);
                    throttle(caller, delay).await;
                    caller.enter(Phase::Other);
                    return Ok(Some(reservation));
                }
                Err(exceeded) if is_up_to_date || exceeded.resource == Resource::Rate => {
                    return Err(self.reject_over_quota(caller, &exceeded).await);
                }
                // The client may just have freed space through another member.
                Err(exceeded) => {
                    self.read_barrier(caller).await?;
                    self.wait_for_count(caller, &exceeded.prefix).await;
                }
            }
            is_up_to_date = true;
        }
    }

    /// A large delete releases its quota only once the remaining keys have been counted.
    async fn wait_for_count(&self, caller: &Caller, prefix: &[u8]) {
        let deadline = Instant::now() + self.limits().timeout;
        let is_counting = || self.store().tenants().all().get(prefix).is_some_and(|tenant| tenant.used().is_none());
        while is_counting() && Instant::now() < deadline {
            throttle(caller, COUNT_POLL_INTERVAL).await;
        }
    }

    /// A range is attributed by its start key, so that a busy tenant does not throttle reads across all tenants.
    fn demand(&self, operation: Operation<'_>) -> Result<Demand, Status> {
        let empty_demand = |key: &[u8]| {
            Demand::from_iter(self.store().tenants().prefixes_of(key).map(|prefix| (prefix.clone(), Usage::default())))
        };
        match operation {
            Operation::Read(key) => Ok(empty_demand(key)),
            // A throttled tenant must still be able to release a lock. The put of the key has already paid for it.
            Operation::Delete(delete) if delete.range_end.is_empty() && self.current_row(&delete.key).is_some() => {
                Ok(Demand::new())
            }
            Operation::Delete(delete) => Ok(empty_demand(&delete.key)),
            Operation::Put(put) => {
                if let Some(prefix) = put.key.strip_prefix(QUOTAS) {
                    let result = match self.store().tenants().has_capacity_for(prefix) {
                        true => quota::decode(&put.value),
                        false => Err(format!("limit of {TENANTS_MAX} quotas reached")),
                    };
                    result.map_err(|cause| Status::invalid_argument(format!("detcd: invalid quota: {cause}")))?;
                }
                let mut demand = empty_demand(&put.key);
                if !demand.is_empty() {
                    let growth = self.usage_growth(put);
                    demand.values_mut().for_each(|usage| *usage = growth);
                }
                Ok(demand)
            }
            Operation::Txn(txn) => {
                let sum = |ops| {
                    Operation::from_ops(ops).try_fold(Demand::new(), |sum, operation| {
                        self.demand(operation).map(|additional| merge(sum, additional, |one, other| one + other))
                    })
                };
                let compared = txn.compare.iter().flat_map(|compare| empty_demand(&compare.key)).collect();
                Ok(merge(merge(compared, sum(&txn.success)?, Usage::max), sum(&txn.failure)?, Usage::max))
            }
        }
    }

    /// An unreadable row is treated as absent. If the cause is corruption, apply hits it too.
    fn current_row(&self, key: &[u8]) -> Option<KeyValue> {
        let view = self.store().view();
        view.row(view.key_at(key, ReadPoint::now(&view).at)?.modified).ok()
    }

    fn usage_growth(&self, put: &PutRequest) -> Usage {
        let before = self.current_row(&put.key).map(|row| Usage::of(&row.key, &row.value)).unwrap_or_default();
        (Usage::of(&put.key, &put.value) - before).max(Usage::default())
    }

    async fn reject_over_quota(&self, caller: &Caller, exceeded: &Exceeded) -> Status {
        let (Admission { started, log_limiter }, resource) = (self.admission(), exceeded.resource.name());
        if log_limiter.lock().expect("a panic aborts the process").should_log((exceeded.prefix.clone(), resource)) {
            let hint = "check usage with detcdctl quota list; raise the limit with detcdctl quota set";
            tracing::warn!(prefix = excerpt(&exceeded.prefix), resource, hint, "a prefix has reached its quota");
        }
        let delay = self.store().tenants().reject(exceeded, started.elapsed());
        throttle(caller, delay).await;
        match exceeded.resource {
            Resource::Rate => status::from_propose_error(ProposeError::TooManyRequests),
            Resource::Bytes | Resource::Keys => status::no_space(status::CAUSE_PREFIX_QUOTA),
        }
    }
}

async fn throttle(caller: &Caller, delay: Duration) {
    // Timers have a resolution of one millisecond.
    if Duration::from_millis(1) < delay {
        caller.enter(Phase::Quota);
        tokio::time::sleep(delay).await;
    }
}

fn merge(mut total: Demand, additional: Demand, combine: fn(Usage, Usage) -> Usage) -> Demand {
    for (prefix, growth) in additional {
        total.entry(prefix).and_modify(|usage| *usage = combine(*usage, growth)).or_insert(growth);
    }
    total
}

/// Counts tenant usage until the member stops.
pub(crate) async fn count_usage<B: Backend>(member: ServerContext<B>) {
    tokio::select! {
        biased;
        () = member.driver().stopped() => {}
        fault = member.store().count_tenants() => drop(member.fail(fault)),
    }
}
