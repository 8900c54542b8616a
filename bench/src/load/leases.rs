//! Lease workloads: bulk grants and closed-loop keep-alives.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use detcd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse,
};
use prost::Message;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::client::{Caller, Response};
use super::report::Latency;
use super::requests::WrongReply;
use super::run::{LoadError, STALL_TIMEOUT, WindowEdge};
use super::stream::StreamItem;
use super::window::{Window, WindowReport, join_all};

pub(crate) const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const LEASES: &str = "/etcdserverpb.Lease/LeaseLeases";
/// TTL of the leases in the keep-alive workload.
const KEEP_ALIVE_TTL_SECONDS: i64 = 600;

/// Grants leases with IDs 1 to `leases`. Each client sends one request at a time on its own connection.
pub async fn grant(server: SocketAddr, clients: usize, leases: i64, ttl: i64) -> Result<WindowReport, LoadError> {
    let callers = connect(server, clients).await?;
    let last_id = Arc::new(AtomicI64::new(0));
    let latency = Arc::new(Mutex::new(Latency::default()));
    let started = Instant::now();
    let mut tasks = JoinSet::new();
    for mut caller in callers {
        let (last_id, latency) = (Arc::clone(&last_id), Arc::clone(&latency));
        tasks.spawn(async move {
            loop {
                let id = last_id.fetch_add(1, Ordering::Relaxed) + 1;
                if leases < id {
                    return Ok(());
                }
                let sent_at = Instant::now();
                grant_one(&mut caller, id, ttl).await?;
                latency.lock().expect("lock is not poisoned").record(sent_at.elapsed());
            }
        });
    }
    join_all(tasks).await?;
    let latency = latency.lock().expect("lock is not poisoned").clone();
    Ok(WindowReport { elapsed: started.elapsed(), latency })
}

/// Returns the number of leases on the server.
pub async fn count(server: SocketAddr) -> Result<usize, LoadError> {
    let mut caller = Caller::connect(server).await?;
    match timeout(STALL_TIMEOUT, caller.unary(LEASES, &LeaseLeasesRequest {}))
        .await
        .map_err(|_| LoadError::Stalled)??
    {
        Response::Message(message) => Ok(LeaseLeasesResponse::decode(message).map_err(WrongReply::from)?.leases.len()),
        Response::Refused(refusal) => Err(LoadError::Refused { count: 1, refusal }),
    }
}

/// Keeps one lease per client alive, each on its own stream and connection.
pub async fn keep_alive(
    server: SocketAddr,
    clients: usize,
    times: (Duration, Duration),
    on_edge: impl FnMut(WindowEdge),
) -> Result<WindowReport, LoadError> {
    let window = Window::default();
    let callers = connect(server, clients).await?.into_iter().zip(1..);
    let tasks = callers.map(|(caller, id)| keep_alive_loop(caller, id, window.clone())).collect();
    window.measure(tasks, times, on_edge).await
}

async fn keep_alive_loop(mut caller: Caller, id: i64, window: Window) -> Result<(), LoadError> {
    grant_one(&mut caller, id, KEEP_ALIVE_TTL_SECONDS).await?;
    let mut call = caller.open(KEEP_ALIVE).await?;
    while !window.is_closed() {
        let sent_at = Instant::now();
        call.send(&LeaseKeepAliveRequest { id })?;
        let message = match call.next().await? {
            StreamItem::Message(message) => message,
            StreamItem::Ended(end) => return Err(LoadError::Aborted(format!("keep-alive of lease {id}: {end:?}"))),
        };
        window.on_response(sent_at);
        let response = LeaseKeepAliveResponse::decode(message).map_err(WrongReply::from)?;
        if (response.id, response.ttl) != (id, KEEP_ALIVE_TTL_SECONDS) {
            return Err(LoadError::Aborted(format!("unexpected keep-alive response for lease {id}: {response:?}")));
        }
    }
    Ok(())
}

async fn grant_one(caller: &mut Caller, id: i64, ttl: i64) -> Result<(), LoadError> {
    match caller.unary(GRANT, &LeaseGrantRequest { id, ttl }).await? {
        Response::Refused(refusal) => Err(LoadError::Refused { count: 1, refusal }),
        Response::Message(message) => {
            let response = LeaseGrantResponse::decode(message).map_err(WrongReply::from)?;
            match (response.id, response.ttl) == (id, ttl) {
                true => Ok(()),
                false => Err(LoadError::Aborted(format!("wrong grant for lease {id} with TTL {ttl} s: {response:?}"))),
            }
        }
    }
}

async fn connect(server: SocketAddr, clients: usize) -> Result<Vec<Caller>, LoadError> {
    let mut callers = Vec::with_capacity(clients);
    for _ in 0..clients {
        callers.push(Caller::connect(server).await?);
    }
    Ok(callers)
}
