//! Runs the production uploader against an object store that fails, delays and duplicates requests.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use detcd_backup::archive::{Archive, Storage, StorageFuture};
use detcd_backup::error::BackupError;
use detcd_core::backup::catalog::Retention;
use detcd_core::backup::schedule::BackupPolicy;
use detcd_io::entropy::Entropy;
use detcd_member::backup::Backup;
use tokio::time::{Instant, sleep};

use crate::check::backup::Objects;
use crate::random::{chance, pick, rng_for};
use crate::scenario::options::Options;

const POLICY: BackupPolicy = BackupPolicy {
    interval: Duration::from_millis(1_300),
    snapshot_interval: Duration::from_secs(5),
    retention: Retention { age: Some(Duration::from_secs(12)), snapshots: Some(3) },
};
/// Small enough that snapshots have several parts, and need the spool file.
const PART_BYTES: usize = 16 << 10;

/// An object's name and new contents. `None` deletes it.
type Write = (String, Option<Bytes>);

/// The bucket that all members share. It outlives them, and so do the requests that they have sent.
#[derive(Clone)]
pub struct SimBucket(Arc<Mutex<State>>);

struct State {
    objects: Objects,
    /// The contents before each deletion, for the oracle.
    earlier: Vec<Objects>,
    /// Writes by arrival time and a random tiebreaker.
    in_flight: BTreeMap<(Instant, u64), Write>,
    rng: Entropy,
    failure_per_mille: u64,
    heals_at: Instant,
}

impl State {
    fn is_faulty(&mut self) -> bool {
        Instant::now() < self.heals_at && chance(&mut self.rng, self.failure_per_mille)
    }

    fn delay(&mut self, millis_max: u64) -> Duration {
        Duration::from_millis(self.rng.draw(1, millis_max))
    }

    fn send(&mut self, write: Write, delay: Duration) {
        self.in_flight.insert((Instant::now() + delay, self.rng.draw(0, u64::MAX)), write);
    }
}

impl SimBucket {
    pub(crate) fn for_run(options: &Options) -> Option<Self> {
        let (mut rng, (objects, earlier, in_flight)) = (rng_for(options.seed, "bucket"), Default::default());
        let failure_per_mille = pick(&mut rng, &[0, 20, 100]);
        let heals_at = Instant::now() + Duration::from_secs(options.fault_seconds);
        let state = State { objects, earlier, in_flight, rng, failure_per_mille, heals_at };
        options.features.backup.then(|| Self(Arc::new(Mutex::new(state))))
    }

    pub(crate) fn backup(&self) -> Backup {
        let archive = Archive { storage: Arc::new(self.clone()), cipher: None };
        Backup { archive, policy: POLICY, part_bytes: PART_BYTES }
    }

    /// The contents before each deletion, and now.
    pub(crate) fn states(&self) -> Vec<Objects> {
        let state = self.lock();
        state.earlier.iter().chain([&state.objects]).cloned().collect()
    }

    /// Also applies the writes that have arrived.
    fn lock(&self) -> MutexGuard<'_, State> {
        let mut guard = self.0.lock().expect("a panic ends the run");
        let state = &mut *guard;
        while let Some(arrived) = state.in_flight.first_entry().filter(|entry| entry.key().0 <= Instant::now()) {
            match arrived.remove() {
                (name, Some(contents)) => drop(state.objects.0.insert(name, contents)),
                (name, None) => {
                    state.earlier.push(state.objects.clone());
                    state.objects.0.remove(&name);
                }
            }
        }
        guard
    }

    /// Sends a request with these writes. If it fails, each write may still arrive. Any write may arrive again later.
    fn request<T: Send + 'static>(&self, writes: Vec<Write>, response: T) -> StorageFuture<'_, T> {
        let mut state = self.lock();
        let fails = state.is_faulty();
        let millis_max = if state.is_faulty() { 3_000 } else { 20 };
        let latency = state.delay(millis_max);
        for write in writes {
            if state.is_faulty() || fails && chance(&mut state.rng, 300) {
                let delay = state.delay(8_000);
                state.send(write.clone(), delay);
            }
            if !fails || chance(&mut state.rng, 500) {
                state.send(write, latency / 2);
            }
        }
        Box::pin(async move {
            sleep(latency).await;
            if fails { Err(BackupError::Unavailable("injected failure".to_owned())) } else { Ok(response) }
        })
    }
}

impl Storage for SimBucket {
    fn put(&self, name: String, contents: Bytes) -> StorageFuture<'_, ()> {
        self.request(vec![(name, Some(contents))], ())
    }

    fn get(&self, name: String) -> StorageFuture<'_, Option<Bytes>> {
        let contents = self.lock().objects.0.get(&name).cloned();
        self.request(Vec::new(), contents)
    }

    fn list(&self, directory: String, after: String) -> StorageFuture<'_, Vec<(String, u64)>> {
        let listing = self.lock().objects.listing(&directory, &after);
        self.request(Vec::new(), listing)
    }

    fn delete(&self, names: Vec<String>) -> StorageFuture<'_, ()> {
        self.request(names.into_iter().map(|name| (name, None)).collect(), ())
    }
}
