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

use super::client::{Answer, Caller};
use super::report::Latency;
use super::requests::WrongReply;
use super::run::{Edge, LoadError, STALL};
use super::stream::Next;
use super::window::{Measured, Window, all};

const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const LEASES: &str = "/etcdserverpb.Lease/LeaseLeases";
/// TTL of the leases in the keep-alive workload.
const KEPT_SECONDS: i64 = 600;

/// Grants leases with IDs 1 to `leases`. Each client sends one request at a time on its own connection.
pub async fn grant(server: SocketAddr, clients: usize, leases: i64, seconds: i64) -> Result<Measured, LoadError> {
    let callers = connect(server, clients).await?;
    let (last, latency) = (Arc::new(AtomicI64::new(0)), Arc::new(Mutex::new(Latency::default())));
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for mut caller in callers {
        let (last, latency) = (Arc::clone(&last), Arc::clone(&latency));
        tasks.spawn(async move {
            loop {
                let id = last.fetch_add(1, Ordering::Relaxed) + 1;
                if leases < id {
                    return Ok(());
                }
                let asked = Instant::now();
                grant_one(&mut caller, id, seconds).await?;
                latency.lock().expect("recording does not panic").record(asked.elapsed());
            }
        });
    }
    all(tasks).await?;
    let latency = latency.lock().expect("recording does not panic").clone();
    Ok(Measured { elapsed: began.elapsed(), latency })
}

/// Returns the number of leases on the server.
pub async fn count(server: SocketAddr) -> Result<usize, LoadError> {
    let mut caller = Caller::connect(server).await?;
    match timeout(STALL, caller.ask(LEASES, &LeaseLeasesRequest {})).await.map_err(|_| LoadError::Stalled)?? {
        Answer::Message(message) => Ok(LeaseLeasesResponse::decode(message).map_err(WrongReply::from)?.leases.len()),
        Answer::Refused(refusal) => Err(LoadError::Refused { count: 1, refusal }),
    }
}

/// Keeps one lease per client alive, each on its own stream and connection.
pub async fn keep_alive(
    server: SocketAddr,
    clients: usize,
    times: (Duration, Duration),
    on_edge: impl FnMut(Edge),
) -> Result<Measured, LoadError> {
    let window = Window::default();
    let callers = connect(server, clients).await?.into_iter().zip(1..);
    let tasks = callers.map(|(caller, id)| keep_one(caller, id, window.clone())).collect();
    window.measure(tasks, times, on_edge).await
}

async fn keep_one(mut caller: Caller, id: i64, window: Window) -> Result<(), LoadError> {
    grant_one(&mut caller, id, KEPT_SECONDS).await?;
    let mut call = caller.open(KEEP_ALIVE).await?;
    while !window.is_closed() {
        let asked = Instant::now();
        call.send(&LeaseKeepAliveRequest { id })?;
        let message = match call.next().await? {
            Next::Message(message) => message,
            Next::Ended(end) => return Err(LoadError::Ended(format!("keeping lease {id} alive: {end:?}"))),
        };
        window.answered(asked);
        let kept = LeaseKeepAliveResponse::decode(message).map_err(WrongReply::from)?;
        if (kept.id, kept.ttl) != (id, KEPT_SECONDS) {
            return Err(LoadError::Ended(format!("lease {id} was kept as {kept:?}")));
        }
    }
    Ok(())
}

async fn grant_one(caller: &mut Caller, id: i64, ttl: i64) -> Result<(), LoadError> {
    match caller.ask(GRANT, &LeaseGrantRequest { id, ttl }).await? {
        Answer::Refused(refusal) => Err(LoadError::Refused { count: 1, refusal }),
        Answer::Message(message) => {
            let granted = LeaseGrantResponse::decode(message).map_err(WrongReply::from)?;
            match (granted.id, granted.ttl) == (id, ttl) {
                true => Ok(()),
                false => Err(LoadError::Ended(format!("lease {id} of {ttl} s was granted as {granted:?}"))),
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
