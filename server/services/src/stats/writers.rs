//! Counts writes by user and address for `detcdctl top`. Counting is active only while a client polls the result.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use detcd_io::clock::Instant;

/// The most distinct writers. Further ones share a single entry without a user or address.
const WRITERS_MAX: usize = 4_096;

/// Request and byte counts, by user and address.
pub(crate) type WriteCounts = BTreeMap<(String, Option<IpAddr>), (u64, u64)>;

/// The write statistics of one member.
#[derive(Debug, Default)]
pub(crate) struct Writers {
    is_counting: AtomicBool,
    /// The counts, and the time at which counting stops.
    state: Mutex<Option<(WriteCounts, Instant)>>,
}

impl Writers {
    /// Returns the counts since counting started, and keeps counting for at least `duration`.
    pub(crate) fn snapshot(&self, duration: Duration) -> WriteCounts {
        let (mut state, deadline) = (self.state.lock().expect("a panic aborts the process"), Instant::now() + duration);
        let (counts, until) = state.get_or_insert_with(|| (WriteCounts::new(), deadline));
        *until = deadline.max(*until);
        self.is_counting.store(true, Ordering::Relaxed);
        counts.clone()
    }

    pub(crate) fn on_write(&self, user: &str, address: Option<IpAddr>, message: &impl prost::Message) {
        if !self.is_counting.load(Ordering::Relaxed) {
            return;
        }
        let mut state = self.state.lock().expect("a panic aborts the process");
        state.take_if(|(_, until)| *until < Instant::now());
        let Some((counts, _)) = &mut *state else { return self.is_counting.store(false, Ordering::Relaxed) };
        let writer =
            Some((user.to_owned(), address)).filter(|writer| counts.len() < WRITERS_MAX || counts.contains_key(writer));
        let (requests, bytes) = counts.entry(writer.unwrap_or_default()).or_default();
        *requests += 1;
        *bytes += message.encoded_len() as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn writers_are_bounded_and_reset_when_not_polled() {
        let (writers, second) = (Writers::default(), Duration::from_secs(1));
        writers.on_write("early", None, &());
        assert!(writers.snapshot(second).is_empty());
        (0..WRITERS_MAX + 3).for_each(|user| writers.on_write(&user.to_string(), None, &true));
        assert_eq!(writers.snapshot(second)[&Default::default()], (3, 6));
        tokio::time::advance(2 * second).await;
        writers.on_write("late", None, &());
        assert!(writers.snapshot(second).is_empty());
    }
}
