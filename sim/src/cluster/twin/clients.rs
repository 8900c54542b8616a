//! The work of each client in a twin run.
//!
//! Invariant: a client sends each request at a time that only its situation determines. It never waits for a response
//! first, so the faster twin does not get more load.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::v3lockpb::LockRequest;
use detcd_proto::v3lockpb::lock_server::Lock as _;
use pb::kv_server::Kv as _;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt as _;
use tonic::{Code, Status};

use super::experience::Experience;
use super::situation::{Client, Library, Work};
use crate::clients::balanced::{BalancedClient, Effect};
use crate::clients::keep_alive::{INTERVAL as KEEP_ALIVE_INTERVAL, KeepAliveStream};
use crate::record::leases::now;

/// The key that changes throughout a run, and the one that changes only at its end.
pub(super) const BUSY_KEY: &str = "busy";
pub(super) const QUIET_KEY: &str = "quiet";
/// The value of the last event of both keys.
pub(super) const LAST_VALUE: &str = "last";

/// The pause before the Go client reopens a watch, at the end of its backoff.
const WATCH_BACKOFF: Duration = Duration::from_millis(100);

/// How fast a client can send: 10,000 small puts or 50 MB per second. Simulated work would otherwise take no time.
const IMPORT_MICROS_PER_PUT: u64 = 100;
const IMPORT_BYTES_PER_MICRO: u64 = 50;

/// A running client, and its record.
pub(super) struct TwinClient {
    plan: Client,
    /// Also the ID of its lease, and a part of its keys.
    number: i64,
    connection: BalancedClient,
    began: Duration,
    load_ends: Duration,
    record: Mutex<Record>,
}

#[derive(Default)]
struct Record {
    experience: Experience,
    /// When each successful response or event arrived.
    successes: Vec<Duration>,
    has_last_event: bool,
    /// The requests that have no response yet.
    pending: u64,
    is_lease_gone: bool,
}

pub(super) fn lock_name(number: i64) -> Bytes {
    format!("lock{number}").into()
}

impl TwinClient {
    /// The load begins now.
    pub(super) fn new(plan: Client, number: i64, connection: BalancedClient, load: Duration) -> Self {
        Self { plan, number, connection, began: now(), load_ends: now() + load, record: Mutex::default() }
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().expect("a panic ends the run")
    }

    pub(super) async fn work(self: Arc<Self>) {
        match self.plan.work {
            Work::Reads { per_second } | Work::Writes { per_second, .. } | Work::Lists { per_second } => {
                let count = per_second * (self.load_ends - self.began).as_secs();
                for index in 0..count {
                    let due = self.began + Duration::from_micros(index * 1_000_000 / per_second);
                    sleep(due.saturating_sub(now())).await;
                    tokio::spawn(Arc::clone(&self).request(index));
                }
            }
            Work::Import { start_millis, puts, value_bytes } => {
                let interval_micros = IMPORT_MICROS_PER_PUT + value_bytes / IMPORT_BYTES_PER_MICRO;
                for index in 0..puts {
                    let due = self.began + Duration::from_micros(start_millis * 1_000 + index * interval_micros);
                    if now() < due {
                        sleep(due - now()).await;
                    }
                    tokio::spawn(Arc::clone(&self).request(index));
                }
            }
            Work::LockWait => self.request(0).await,
            Work::BusyWatch => self.watch(BUSY_KEY).await,
            Work::QuietWatch => self.watch(QUIET_KEY).await,
            Work::RenewedLease { ttl_seconds } => self.renew(Duration::from_secs(ttl_seconds)).await,
            Work::AbandonedLease { .. } => {}
        }
    }

    async fn request(self: Arc<Self>, index: u64) {
        self.record().experience.requests += 1;
        self.record().pending += 1;
        let result = match self.plan.work {
            Work::Writes { value_bytes, .. } | Work::Import { value_bytes, .. } => self.put(index, value_bytes).await,
            Work::Lists { .. } => self.list().await,
            Work::LockWait => self.lock().await,
            _ => self.get().await,
        };
        self.record().pending -= 1;
        match result {
            Ok(()) => self.record().successes.push(now()),
            Err(status) => self.record_error(status.message()),
        }
    }

    fn record_error(&self, message: &str) {
        self.record().experience.first_error.get_or_insert_with(|| message.to_owned());
    }

    fn deadline(&self) -> Option<Duration> {
        self.plan.deadline_millis.map(Duration::from_millis)
    }

    async fn get(&self) -> Result<(), Status> {
        let response = self.connection.unary(Effect::Read, self.deadline(), |services, head| async move {
            services.kv.range(head.map(|()| pb::RangeRequest { key: QUIET_KEY.into(), ..Default::default() })).await
        });
        response.await.map(drop)
    }

    async fn put(&self, index: u64, value_bytes: u64) -> Result<(), Status> {
        let key = format!("data/{}/{index}", self.number).into();
        let put = pb::PutRequest { key, value: vec![0; value_bytes as usize].into(), ..Default::default() };
        let response = self.connection.unary(Effect::Write, self.deadline(), |services, head| {
            let request = head.map(|()| put.clone());
            async move { services.kv.put(request).await }
        });
        response.await.map(drop)
    }

    async fn lock(&self) -> Result<(), Status> {
        let lock = LockRequest { name: lock_name(self.number), lease: self.number };
        let response = self.connection.unary(Effect::Write, None, |services, head| {
            let request = head.map(|()| lock.clone());
            async move { services.lock.lock(request).await }
        });
        response.await.map(drop)
    }

    async fn list(&self) -> Result<(), Status> {
        self.connection.wait_until_ready().await;
        let (member, head) = self.connection.pick();
        let request = head.map(|()| pb::RangeRequest { key: QUIET_KEY.into(), ..Default::default() });
        let mut chunks = member.call(|services| async move { services.kv.range_stream(request).await }).await?;
        while let Some(chunk) = chunks.next().await {
            chunk?;
        }
        Ok(())
    }

    async fn watch(&self, key: &'static str) {
        let mut next_revision = 0;
        loop {
            self.connection.wait_until_ready().await;
            let status = self.watch_on_one_stream(key, &mut next_revision).await;
            if self.plan.library == Library::Plain || status.code() != Code::Unavailable {
                self.record_error(status.message());
                self.record().experience.has_ended_stream = true;
                return;
            }
            sleep(WATCH_BACKOFF).await;
        }
    }

    /// Returns why the stream has ended. `next_revision` moves as the Go client's resume point does.
    async fn watch_on_one_stream(&self, key: &'static str, next_revision: &mut i64) -> Status {
        let (member, head) = self.connection.pick();
        let (requests, receiver) = mpsc::channel(1);
        let create = pb::WatchCreateRequest { key: key.into(), start_revision: *next_revision, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.try_send(request).expect("the channel is empty");
        let mut stream = match member.watch(head.map(|()| receiver), 16) {
            Ok(stream) => stream,
            Err(status) => return status,
        };
        loop {
            let response = match stream.responses.message().await {
                Ok(Some(response)) => response,
                Ok(None) => return Status::unavailable("the member is gone"),
                Err(status) => return status,
            };
            if response.canceled {
                let is_compacted = response.compact_revision != 0;
                let reason =
                    if is_compacted { "required revision has been compacted" } else { &response.cancel_reason };
                return Status::aborted(reason);
            }
            let revision = response.header.unwrap_or_default().revision;
            if let Some(kv) = response.events.last().and_then(|event| event.kv.as_ref()) {
                *next_revision = kv.mod_revision + 1;
                let mut record = self.record();
                record.successes.push(now());
                record.has_last_event |= kv.value == LAST_VALUE;
            } else if !response.created {
                *next_revision = revision + 1;
            } else if *next_revision == 0 {
                *next_revision = revision;
            }
        }
    }

    /// Renews the lease until it is lost. The client takes it for lost once a TTL has passed without a response.
    async fn renew(&self, ttl: Duration) {
        let (responses, mut received) = mpsc::unbounded_channel();
        let keep_alive = async {
            self.renew_on_streams(ttl, responses).await;
            self.record().experience.has_ended_stream = true;
            std::future::pending::<()>().await;
        };
        let expiry = async { while let Ok(Some(1..)) = timeout(ttl, received.recv()).await {} };
        tokio::select! {
            biased;
            () = expiry => self.record().experience.has_lost_lease = true,
            () = keep_alive => {}
        }
    }

    /// Sends the TTL of each response to `responses`. Returns if a stream has ended, and the client opens no other.
    async fn renew_on_streams(&self, ttl: Duration, responses: mpsc::UnboundedSender<i64>) {
        let mut due = now();
        loop {
            self.connection.wait_until_ready().await;
            let (member, mut head) = self.connection.pick();
            if self.plan.library != Library::Plain {
                head.metadata_mut().insert("hasleader", "true".parse().expect("ASCII"));
            }
            let mut stream = KeepAliveStream::open_with(&member, head).await;
            while let Some(open) = &mut stream {
                if due <= now() {
                    open.send(self.number);
                }
                match timeout(KEEP_ALIVE_INTERVAL, open.receive()).await {
                    Ok(Some((response, _))) => {
                        due = now() + ttl / 3;
                        let _ = responses.send(response.ttl);
                    }
                    Ok(None) => stream = None,
                    Err(_) => {}
                }
            }
            if self.plan.library == Library::Plain {
                return;
            }
            sleep(KEEP_ALIVE_INTERVAL).await;
        }
    }

    /// Notes whether the cluster still has this client's lease.
    pub(super) fn observe_lease(&self, exists: impl FnOnce(i64) -> bool) {
        if matches!(self.plan.work, Work::AbandonedLease { .. }) {
            let mut record = self.record();
            record.is_lease_gone = !exists(self.number);
            if !record.is_lease_gone {
                record.experience.lease_lifetime = Some(now() - self.began);
            }
        }
    }

    /// Whether a longer run could still change what has become of this client's requests or its lease.
    pub(super) fn is_unsettled(&self) -> bool {
        let record = self.record();
        0 < record.pending || matches!(self.plan.work, Work::AbandonedLease { .. }) && !record.is_lease_gone
    }

    pub(super) fn awaits_last_event(&self) -> bool {
        let record = self.record();
        let is_watcher = matches!(self.plan.work, Work::BusyWatch | Work::QuietWatch);
        is_watcher && !record.has_last_event && !record.experience.has_ended_stream
    }

    /// What the client has seen until now.
    pub(super) fn experience(&self) -> Experience {
        let record = self.record();
        let mut experience = record.experience.clone();
        experience.failures = experience.requests.saturating_sub(record.successes.len() as u64);
        let last_success = record.successes.last().copied().filter(|_| experience.failures == 0);
        match self.plan.work {
            Work::Reads { .. } | Work::Writes { .. } | Work::Lists { .. } => {
                experience.longest_pause = Some(self.longest_pause(&record.successes));
            }
            Work::Import { start_millis, .. } => {
                experience.job_time = last_success.map(|end| end - self.began - Duration::from_millis(start_millis));
            }
            Work::LockWait => experience.job_time = last_success.map(|end| end.saturating_sub(self.load_ends)),
            Work::BusyWatch | Work::QuietWatch if !experience.has_ended_stream => {
                experience.has_missed_event = !record.has_last_event;
                let is_busy = self.plan.work == Work::BusyWatch;
                experience.longest_pause = is_busy.then(|| self.longest_pause(&record.successes));
            }
            Work::BusyWatch | Work::QuietWatch | Work::RenewedLease { .. } | Work::AbandonedLease { .. } => {}
        }
        experience
    }

    /// The longest time without a success, among those that began while load was offered.
    fn longest_pause(&self, successes: &[Duration]) -> Duration {
        let mut longest = Duration::ZERO;
        let mut previous = self.began;
        for success in successes.iter().take_while(|success| **success < self.load_ends).chain([&self.load_ends]) {
            longest = longest.max(*success - previous);
            previous = *success;
        }
        longest
    }
}
