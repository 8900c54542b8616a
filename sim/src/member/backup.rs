//! Runs the production uploader against an object store that fails, delays and duplicates requests. It may be
//! write-once, and its clock and those of the members may be wrong.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use detcd_backup::archive::{Archive, Listed, Storage, StorageFuture};
use detcd_backup::error::BackupError;
use detcd_core::backup::retention::Retention;
use detcd_core::backup::schedule::BackupPolicy;
use detcd_io::clock::wall_millis;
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

pub(crate) struct State {
    pub(crate) objects: Objects,
    pub(crate) policy: BackupPolicy,
    pub(crate) is_down: bool,
    /// Peers respond as releases of archive format 1 do.
    pub(crate) has_old_peers: bool,
    /// By how many milliseconds each clock is ahead: a member's by its slot, and the bucket's by `None`.
    pub(crate) clock_errors: BTreeMap<Option<usize>, i64>,
    /// How long a write-once bucket refuses to delete an object. It never replaces one.
    lock_millis: Option<u64>,
    /// The contents before each deletion, for the oracle.
    earlier: Vec<Objects>,
    /// Writes by arrival time and a random tiebreaker.
    in_flight: BTreeMap<(Instant, u64), Write>,
    rng: Entropy,
    failure_per_mille: u64,
    pub(crate) heals_at: Instant,
}

impl State {
    pub(crate) fn clock(&self, slot: Option<usize>) -> u64 {
        wall_millis().saturating_add_signed(self.clock_errors.get(&slot).copied().unwrap_or(0))
    }

    fn refuses(&self, (name, contents): &Write) -> bool {
        let existing = self.lock_millis.zip(self.objects.0.get(name));
        existing.is_some_and(|(lock, (_, stored))| contents.is_some() || self.clock(None) < stored + lock)
    }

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
        let lock_millis = pick(&mut rng, &[None, None, Some(5_000), Some(60_000)]);
        let jump = options.cluster.clocks.jump_millis.cast_signed();
        let clocks = (0..options.cluster.slot_count()).map(Some).chain([None]);
        let clock_errors = clocks.map(|clock| (clock, pick(&mut rng, &[0, 0, jump, -jump]))).collect();
        let state = State {
            objects,
            policy: POLICY,
            is_down: false,
            has_old_peers: false,
            clock_errors,
            lock_millis,
            earlier,
            in_flight,
            rng,
            failure_per_mille,
            heals_at,
        };
        options.features.backup.then(|| Self(Arc::new(Mutex::new(state))))
    }

    pub(crate) fn backup(&self, slot: usize) -> Backup {
        let archive = Archive { storage: Arc::new(self.clone()), cipher: None };
        let bucket = self.clone();
        let wall_clock = Arc::new(move || bucket.lock().clock(Some(slot)));
        Backup { archive, policy: self.lock().policy, part_bytes: PART_BYTES, wall_clock }
    }

    /// The contents before each deletion, and now.
    pub(crate) fn states(&self) -> Vec<Objects> {
        let state = self.lock();
        state.earlier.iter().chain([&state.objects]).cloned().collect()
    }

    /// Also applies the writes that have arrived.
    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        let mut guard = self.0.lock().expect("a panic ends the run");
        let state = &mut *guard;
        while let Some(arrived) = state.in_flight.first_entry().filter(|entry| entry.key().0 <= Instant::now()) {
            let ((arrival, _), write) = arrived.remove_entry();
            // Like S3, in whole seconds.
            let stored_millis = (state.clock(None) - arrival.elapsed().as_millis() as u64) / 1000 * 1000;
            match write {
                write if state.refuses(&write) => {}
                (name, Some(contents)) => drop(state.objects.0.insert(name, (contents, stored_millis))),
                (name, None) => {
                    state.earlier.push(state.objects.clone());
                    state.objects.0.remove(&name);
                }
            }
        }
        guard
    }

    /// Sends a request with these writes. If it fails, each write may still arrive. Any write may arrive again later.
    fn request<T: Send + 'static>(&self, writes: Vec<Write>, response: Result<T, BackupError>) -> StorageFuture<'_, T> {
        let mut state = self.lock();
        let is_down = state.is_down;
        let fails = is_down || state.is_faulty();
        let millis_max = if state.is_faulty() { 3_000 } else { 20 };
        let latency = state.delay(millis_max);
        for write in writes.into_iter().filter(|_| !is_down) {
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
            if fails { Err(BackupError::Unavailable("injected failure".to_owned())) } else { response }
        })
    }
}

impl Storage for SimBucket {
    fn put(&self, name: String, contents: Bytes) -> StorageFuture<'_, ()> {
        let write = (name, Some(contents));
        let response = if self.lock().refuses(&write) {
            Err(BackupError::Denied("the object is locked".to_owned()))
        } else {
            Ok(())
        };
        self.request(vec![write], response)
    }

    fn get(&self, name: String) -> StorageFuture<'_, Option<Bytes>> {
        let contents = self.lock().objects.0.get(&name).map(|(contents, _)| contents.clone());
        self.request(Vec::new(), Ok(contents))
    }

    fn list(&self, directory: String, after: String) -> StorageFuture<'_, Vec<Listed>> {
        let listing = self.lock().objects.listing(&directory, &after);
        self.request(Vec::new(), Ok(listing))
    }

    fn delete(&self, names: Vec<String>) -> StorageFuture<'_, usize> {
        let writes: Vec<Write> =
            names.into_iter().map(|name| (name, None)).filter(|write| !self.lock().refuses(write)).collect();
        let deleted = writes.len();
        self.request(writes, Ok(deleted))
    }
}
