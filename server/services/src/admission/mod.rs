//! Admits a KV request before it is proposed or read. [`detcd_core::admission`] lists all gates in order.
//!
//! [`backend_quota`] is checked apart from the others, because etcd reports it before a request is validated.

pub mod backend_quota;
pub mod prefix_quota;
mod write_memory;

use detcd_core::apply::permit::Action;
use detcd_core::command::Command;
use detcd_core::memory::pressure::Shortage;
use detcd_io::store::backend::Backend;
use tonic::Status;

use self::prefix_quota::PrefixQuotas;
use crate::auth::Authorizer;
use crate::context::ServerContext;
use crate::permit::{Reservation, WritePermit};
use crate::read_index::read_barrier;
use crate::request::caller::Caller;

/// Admits a validated write.
pub(crate) async fn admit<'a, B: Backend>(
    member: &'a ServerContext<B>,
    caller: &'a Caller,
    command: &Command,
) -> Result<WritePermit<'a, B>, Status> {
    let memory_cost = write_memory::cost(member.store(), command);
    let mut reservations = Vec::new();
    if memory_cost != Ok(0) || PrefixQuotas::new(member).may_apply(Action::Apply(command)) {
        // Boxed, so that it does not enlarge the future of every write.
        reservations = Box::pin(reserve(member, caller, command, memory_cost)).await?;
    }
    Ok(WritePermit::new(member, caller, reservations))
}

/// Paces a validated read by the rate limits of its prefixes.
pub(crate) async fn admit_read<B: Backend>(
    member: &ServerContext<B>,
    caller: &Caller,
    action: Action<'_>,
) -> Result<(), Status> {
    let quotas = PrefixQuotas::new(member);
    if !quotas.may_apply(action) {
        return Ok(());
    }
    Box::pin(async {
        let demand = quotas.demand(caller, action).await?;
        // The read itself rejects a caller without permission.
        if !demand.is_empty() && Authorizer::new(member).is_permitted(caller, action).await {
            quotas.reserve(caller, action, demand).await?;
        }
        Ok(())
    })
    .await
}

async fn reserve<B: Backend>(
    member: &ServerContext<B>,
    caller: &Caller,
    command: &Command,
    memory_cost: Result<usize, Shortage>,
) -> Result<Vec<Reservation>, Status> {
    let (quotas, action) = (PrefixQuotas::new(member), Action::Apply(command));
    let demand = quotas.demand(caller, action).await?;
    if demand.is_empty() && memory_cost == Ok(0) {
        return Ok(Vec::new());
    }
    if !is_authorized(member, caller, action).await? {
        // Apply would deny this write, unless a grant overtakes it. Near the memory limit, that is not worth the risk.
        if memory_cost.is_err() {
            let _permit = Authorizer::new(member).permit(caller, action).await?;
        } else {
            return Ok(Vec::new());
        }
    }
    let quota = quotas.reserve(caller, action, demand).await?;
    let memory = if memory_cost == Ok(0) { None } else { write_memory::reserve(member, command).await? };
    Ok(quota.into_iter().chain(memory).collect())
}

/// A write is authorized when it is applied, and the Raft log may hold a grant that this member has not applied yet.
async fn is_authorized<B: Backend>(
    member: &ServerContext<B>,
    caller: &Caller,
    action: Action<'_>,
) -> Result<bool, Status> {
    let authorizer = Authorizer::new(member);
    if authorizer.is_permitted(caller, action).await {
        return Ok(true);
    }
    read_barrier(member, caller).await?;
    Ok(authorizer.is_permitted(caller, action).await)
}
