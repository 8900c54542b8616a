//! Password hashing and verification with bcrypt.
//!
//! bcrypt deliberately costs tens of milliseconds of CPU time, so it runs on dedicated workers and never on request
//! tasks. The binary runs a few of these workers on low-priority threads.
//!
//! Users are served round-robin. A flood of wrong passwords for one user delays only that user, and gets only idle CPU
//! time. Verification results are cached, so a fleet of clients that reconnects at once is admitted immediately, and
//! one with a stale password costs nothing.
//!
//! Invariant: no password is retained, logged or persisted. The cache holds digests under a per-process key.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::{self, Debug, Formatter};
use std::future::Future;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use detcd_io::entropy::Entropy;
use detcd_io::limits::{PASSWORD_VERDICTS_MAX, PASSWORDS_WAITING_MAX};
use sha2::{Digest as _, Sha256};
use tokio::sync::{Notify, oneshot};

/// bcrypt ignores bytes beyond this length.
const BYTES_MAX: usize = 72;

/// A user moves to the low-priority lane after this many wrong passwords, counted while the user's queue is non-empty.
const WRONG_MAX: u32 = 2;

/// The length of a user's queue at which new jobs would time out before they run. In the low-priority lane, further
/// guesses are then rejected immediately, and the worker pauses after each wrong password: even idle-priority work
/// slows a sibling hyperthread.
const HOPELESS: usize = 256;
const REST: Duration = Duration::from_secs(1);

/// The function with which a worker checks a password against a hash: [`verify`], on its own thread or another.
pub type Verify = fn(&str, &[u8]) -> bool;

/// Whether `password` matches `hash`. A malformed hash matches no password.
#[must_use]
pub fn verify(password: &str, hash: &[u8]) -> bool {
    bcrypt::verify(password, std::str::from_utf8(hash).unwrap_or_default()).unwrap_or(false)
}

/// The queue that a worker serves. Each lane needs at least one worker.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Lane {
    /// The default lane.
    Usual,
    /// Users with repeated wrong passwords, until their queue is empty.
    Guesses,
}

/// The reason a password was not hashed or verified.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum PasswordError {
    /// The password exceeds bcrypt's length limit.
    TooLong,
    /// The queue is full, or the member is stopping.
    Busy,
}

/// A handle to the bcrypt work queue. Clones share the queue.
#[derive(Clone)]
pub struct Passwords {
    shared: Arc<Shared>,
}

impl Debug for Passwords {
    /// Omits the queued passwords.
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        out.debug_struct("Passwords").field("cost", &self.shared.cost).finish_non_exhaustive()
    }
}

struct Shared {
    state: Mutex<State>,
    /// Wakes the workers of a lane. Indexed by lane.
    bells: [Notify; 2],
    cost: u32,
    /// The per-process secret that is mixed into each cache digest.
    key: [u8; 32],
}

struct State {
    jobs: Jobs,
    verdicts: Verdicts,
    dice: Entropy,
}

/// Queued jobs by user, served round-robin.
#[derive(Default)]
struct Jobs {
    by_user: BTreeMap<String, VecDeque<Job>>,
    count: usize,
    /// The user served last, by lane.
    last: [String; 2],
    /// The number of wrong passwords of each user with queued jobs.
    wrong: BTreeMap<String, u32>,
}

struct Job {
    password: String,
    work: Work,
}

enum Work {
    Hash { salt: [u8; 16], answer: oneshot::Sender<String> },
    Compare { hash: Bytes, digest: Digest, answer: oneshot::Sender<bool> },
}

type Digest = [u8; 32];

/// Cached verification results in two generations. When the young one is full, it replaces the old one.
#[derive(Default)]
struct Verdicts {
    young: BTreeMap<Digest, bool>,
    old: BTreeMap<Digest, bool>,
}

impl Verdicts {
    fn get(&mut self, digest: &Digest) -> Option<bool> {
        if let Some(verdict) = self.young.get(digest) {
            return Some(*verdict);
        }
        let verdict = self.old.remove(digest)?;
        self.add(*digest, verdict);
        Some(verdict)
    }

    fn add(&mut self, digest: Digest, verdict: bool) {
        if PASSWORD_VERDICTS_MAX / 2 <= self.young.len() {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(digest, verdict);
    }
}

impl Jobs {
    fn push(&mut self, user: &str, job: Job) -> Result<(), PasswordError> {
        if PASSWORDS_WAITING_MAX <= self.count {
            self.forget_those_who_left();
        }
        if self.is_hopeless(user, &job) {
            return Err(PasswordError::Busy);
        }
        if PASSWORDS_WAITING_MAX <= self.count {
            // A flood for one user must not lock out the others: evict the newest job of the longest queue.
            let own = self.by_user.get(user).map_or(0, VecDeque::len);
            let longest = self.by_user.values_mut().max_by_key(|waiting| waiting.len());
            longest.filter(|longest| own + 1 < longest.len()).ok_or(PasswordError::Busy)?.pop_back();
            self.count -= 1;
        }
        self.count += 1;
        self.by_user.entry(user.to_owned()).or_default().push_back(job);
        Ok(())
    }

    /// Whether a guess would only hold its request's memory until the client times out. A password that is already
    /// queued does not count as a guess, because a fleet of clients shares one.
    fn is_hopeless(&mut self, user: &str, job: &Job) -> bool {
        let is_guessed = self.lane(user) == Lane::Guesses;
        let Some(waiting) = self.by_user.get_mut(user).filter(|_| is_guessed) else { return false };
        while HOPELESS <= waiting.len() && waiting.pop_front_if(|job| job.is_given_up()).is_some() {
            self.count -= 1;
        }
        HOPELESS <= waiting.len() && !waiting.iter().take(HOPELESS).any(|other| other.digest() == job.digest())
    }

    fn pop(&mut self, lane: Lane) -> Option<(String, Job)> {
        let after = self.by_user.range::<str, _>((Excluded(self.last[lane as usize].as_str()), Unbounded));
        let user = after.chain(&self.by_user).map(|(user, _)| user).find(|user| self.lane(user) == lane)?.clone();
        let waiting = self.by_user.get_mut(&user)?;
        let job = waiting.pop_front()?;
        if waiting.is_empty() {
            self.by_user.remove(&user);
            self.wrong.remove(&user);
        }
        self.count -= 1;
        self.last[lane as usize].clone_from(&user);
        Some((user, job))
    }

    fn lane(&self, user: &str) -> Lane {
        if self.wrong.get(user) == Some(&WRONG_MAX) { Lane::Guesses } else { Lane::Usual }
    }

    fn on_wrong(&mut self, user: String) {
        if self.by_user.contains_key(&user) && self.lane(&user) == Lane::Usual {
            *self.wrong.entry(user).or_default() += 1;
        }
    }

    /// Drops cancelled jobs, but only from the queue heads, which are the oldest: during a flood this runs for every
    /// login.
    fn forget_those_who_left(&mut self) {
        for waiting in self.by_user.values_mut() {
            while waiting.pop_front_if(|job| job.is_given_up()).is_some() {}
        }
        self.by_user.retain(|_, waiting| !waiting.is_empty());
        self.wrong.retain(|user, _| self.by_user.contains_key(user));
        self.count = self.by_user.values().map(VecDeque::len).sum();
    }
}

impl Job {
    const fn digest(&self) -> Option<&Digest> {
        match &self.work {
            Work::Hash { .. } => None,
            Work::Compare { digest, .. } => Some(digest),
        }
    }

    fn is_given_up(&self) -> bool {
        match &self.work {
            Work::Hash { answer, .. } => answer.is_closed(),
            Work::Compare { answer, .. } => answer.is_closed(),
        }
    }
}

impl Passwords {
    /// Creates a queue that hashes new passwords with this bcrypt cost.
    #[must_use]
    pub fn new(cost: u32, mut dice: Entropy) -> Self {
        let key = dice.bytes();
        let state = State { jobs: Jobs::default(), verdicts: Verdicts::default(), dice };
        Self { shared: Arc::new(Shared { state: Mutex::new(state), bells: Default::default(), cost, key }) }
    }

    /// Hashes a new password.
    ///
    /// # Errors
    /// [`PasswordError`].
    pub async fn hash(&self, password: String) -> Result<String, PasswordError> {
        if BYTES_MAX < password.len() {
            return Err(PasswordError::TooLong);
        }
        let (answer, answered) = oneshot::channel();
        {
            let mut state = self.lock();
            let salt = state.dice.bytes();
            // No user has an empty name, so hashing gets a queue of its own.
            state.jobs.push("", Job { password, work: Work::Hash { salt, answer } })?;
        }
        self.shared.bells[Lane::Usual as usize].notify_one();
        answered.await.map_err(|_| PasswordError::Busy)
    }

    /// Whether `password` matches `hash`. The job is queued under `user`.
    ///
    /// # Errors
    /// [`PasswordError::Busy`].
    pub async fn is_right(&self, user: &str, password: String, hash: Bytes) -> Result<bool, PasswordError> {
        let digest = self.digest(&password, &hash);
        let (answer, answered) = oneshot::channel();
        {
            let mut state = self.lock();
            if let Some(verdict) = state.verdicts.get(&digest) {
                return Ok(verdict);
            }
            state.jobs.push(user, Job { password, work: Work::Compare { hash, digest, answer } })?;
            self.shared.bells[state.jobs.lane(user) as usize].notify_one();
        }
        answered.await.map_err(|_| PasswordError::Busy)
    }

    /// Runs the jobs of a lane sequentially until `is_over` completes. Blocks the thread while hashing.
    pub async fn work(self, lane: Lane, verify: Verify, is_over: impl Future<Output = ()>) {
        tokio::pin!(is_over);
        loop {
            tokio::select! {
                biased;
                () = &mut is_over => return,
                () = std::future::ready(()) => {}
            }
            let job = self.lock().jobs.pop(lane);
            match job {
                Some((_, job)) if job.is_given_up() => {}
                Some((user, job)) => {
                    let was_guess = self.carry_out(&user, job, verify) && lane == Lane::Guesses;
                    let is_hopeless = was_guess
                        && self.lock().jobs.by_user.get(&user).is_some_and(|waiting| HOPELESS <= waiting.len());
                    if is_hopeless {
                        tokio::time::sleep(REST).await;
                    }
                }
                None => tokio::select! {
                    () = &mut is_over => return,
                    () = self.shared.bells[lane as usize].notified() => {}
                },
            }
        }
    }

    /// Runs a job. Returns whether bcrypt time was spent on a wrong password.
    fn carry_out(&self, user: &str, Job { password, work }: Job, verify: Verify) -> bool {
        // The request may have been cancelled, so send errors are ignored.
        match work {
            Work::Hash { salt, answer } => {
                let hash = bcrypt::hash_with_salt(password, self.shared.cost, salt);
                let hash = hash.expect("the cost was checked").format_for_version(bcrypt::Version::TwoA);
                let _ = answer.send(hash);
                false
            }
            Work::Compare { hash, digest, answer } => {
                // The same password may have been queued many times.
                let known = self.lock().verdicts.get(&digest);
                let verdict = known.unwrap_or_else(|| {
                    let verdict = verify(&password, &hash);
                    self.lock().verdicts.add(digest, verdict);
                    if !verdict {
                        self.lock().jobs.on_wrong(user.to_owned());
                        self.shared.bells[Lane::Guesses as usize].notify_one();
                    }
                    verdict
                });
                let _ = answer.send(verdict);
                known.is_none() && !verdict
            }
        }
    }

    /// The cache key. The hash contains a unique salt, so the user name is not needed.
    fn digest(&self, password: &str, hash: &[u8]) -> Digest {
        let mut digest = Sha256::new_with_prefix(self.shared.key);
        digest.update((hash.len() as u64).to_le_bytes());
        digest.update(hash);
        digest.update(password);
        digest.finalize().into()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock().expect("a panic ends the process")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hash of `secret`, generated with Go's bcrypt library.
    const FOREIGN: &[u8] = b"$2a$04$/vOMgSh0rmQZglAbCH.qfubDVdOWPzA2fy9VMquQ10JOgf63p5S2a";

    fn passwords() -> Passwords {
        Passwords::new(4, Entropy::seeded(1))
    }

    fn job(password: &str) -> (Job, oneshot::Receiver<bool>) {
        let (answer, answered) = oneshot::channel();
        let work = Work::Compare { hash: Bytes::new(), digest: Sha256::digest(password).into(), answer };
        (Job { password: password.to_owned(), work }, answered)
    }

    #[tokio::test]
    async fn passwords_are_known_by_their_hashes() {
        let passwords = passwords();
        let (stop, stopped) = oneshot::channel::<()>();
        let working = tokio::spawn(passwords.clone().work(Lane::Usual, verify, async { drop(stopped.await) }));
        let hash = passwords.hash("secret".to_owned()).await.expect("a hash");
        assert!(hash.starts_with("$2a$04$") && hash.len() == 60, "{hash}");
        assert_ne!(passwords.hash("secret".to_owned()).await.expect("a hash"), hash, "each has a salt of its own");
        for hash in [Bytes::from(hash), Bytes::from_static(FOREIGN)] {
            // The second round is served from the cache.
            for _ in 0..2 {
                assert_eq!(passwords.is_right("u", "secret".to_owned(), hash.clone()).await, Ok(true));
                assert_eq!(passwords.is_right("u", "Secret".to_owned(), hash.clone()).await, Ok(false));
            }
        }
        assert_eq!(passwords.is_right("u", String::new(), Bytes::new()).await, Ok(false));
        assert_eq!(passwords.hash("x".repeat(73)).await, Err(PasswordError::TooLong));
        drop(stop);
        working.await.expect("it ends when it is told to");
    }

    #[test]
    fn users_take_turns() {
        let mut jobs = Jobs::default();
        let mut answers = Vec::new();
        for (user, password) in [("a", "1"), ("a", "2"), ("a", "3"), ("b", "4"), ("c", "5")] {
            let (job, answered) = job(password);
            jobs.push(user, job).expect("there is room");
            answers.push(answered);
        }
        let order: Vec<String> = std::iter::from_fn(|| jobs.pop(Lane::Usual)).map(|(_, job)| job.password).collect();
        assert_eq!(order, ["1", "4", "5", "2", "3"]);
        assert_eq!((jobs.count, jobs.by_user.len()), (0, 0));
    }

    #[test]
    fn when_too_many_wait_room_is_made_by_who_has_left_or_has_most() {
        let mut jobs = Jobs::default();
        let mut answers = VecDeque::new();
        for _ in 0..PASSWORDS_WAITING_MAX {
            let (job, answered) = job("");
            jobs.push("u", job).expect("there is room");
            answers.push_back(answered);
        }
        assert_eq!(jobs.push("u", job("").0), Err(PasswordError::Busy));
        answers.pop_front();
        let (last, mut answered) = job("");
        assert_eq!(jobs.push("u", last), Ok(()));
        assert_eq!(jobs.push("v", job("").0), Ok(()));
        assert_eq!(answered.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert_eq!(jobs.count, PASSWORDS_WAITING_MAX);
    }

    #[test]
    fn verdicts_are_bounded_and_those_that_are_asked_for_stay() {
        let mut verdicts = Verdicts::default();
        let digest = |number: usize| {
            let mut digest = [0; 32];
            digest[..8].copy_from_slice(&number.to_le_bytes());
            digest
        };
        for number in 0..2 * PASSWORD_VERDICTS_MAX {
            verdicts.add(digest(number), number % 2 == 0);
            assert_eq!(verdicts.get(&digest(0)), Some(true));
            assert!(verdicts.young.len() + verdicts.old.len() <= PASSWORD_VERDICTS_MAX);
        }
        assert_eq!(verdicts.get(&digest(1)), None);
    }

    #[test]
    fn a_user_is_left_to_the_lane_of_guesses_until_none_waits() {
        let mut jobs = Jobs::default();
        for user in ["a", "b"] {
            jobs.push(user, job("").0).expect("there is room");
        }
        (0..=WRONG_MAX).for_each(|_| jobs.on_wrong("a".into()));
        let taken = [Lane::Usual, Lane::Usual, Lane::Guesses].map(|lane| jobs.pop(lane).map(|(user, _)| user));
        assert_eq!(taken, [Some("b".into()), None, Some("a".into())]);
        assert_eq!(jobs.lane("a"), Lane::Usual);
    }

    #[test]
    fn guesses_beyond_hope_are_refused_at_once_and_a_fleet_is_not() {
        let (mut jobs, mut answers) = (Jobs::default(), VecDeque::new());
        let mut push = |jobs: &mut Jobs, user, password: &str| {
            let (job, answered) = job(password);
            answers.push_back(answered);
            jobs.push(user, job)
        };
        (0..HOPELESS - 1).for_each(|number| push(&mut jobs, "u", &number.to_string()).expect("there is room"));
        (0..WRONG_MAX).for_each(|_| jobs.on_wrong("u".into()));
        assert_eq!(push(&mut jobs, "u", "last"), Ok(()));
        assert_eq!(push(&mut jobs, "u", "one more"), Err(PasswordError::Busy));
        assert_eq!([push(&mut jobs, "u", "7"), push(&mut jobs, "v", "one more")], [Ok(()), Ok(())]);
        answers.drain(..2);
        assert_eq!(jobs.push("u", job("one more").0), Ok(()), "in the place of those who left");
        assert_eq!(jobs.count, HOPELESS + 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_guesses_is_worked_off_with_rests_and_a_fleet_with_few_old_passwords_is_not() {
        for (different, expected) in [(usize::MAX, 7), (3, 1)] {
            let (passwords, began) = (passwords(), tokio::time::Instant::now());
            for lane in [Lane::Usual, Lane::Guesses] {
                tokio::spawn(passwords.clone().work(lane, |_, _| false, std::future::pending()));
            }
            let logins =
                (0..HOPELESS + 9).map(|number| passwords.is_right("u", (number % different).to_string(), Bytes::new()));
            tokio::task::coop::unconstrained(futures_util::future::join_all(logins)).await;
            assert_eq!(began.elapsed(), expected * REST);
        }
    }
}
