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
pub(crate) type Written = BTreeMap<(String, Option<IpAddr>), (u64, u64)>;

/// The write statistics of one member.
#[derive(Debug, Default)]
pub(crate) struct Writers {
    is_counting: AtomicBool,
    /// The counts, and the time at which counting stops.
    counted: Mutex<Option<(Written, Instant)>>,
}

impl Writers {
    /// Returns the counts since counting started, and keeps counting for at least `duration`.
    pub(crate) fn look(&self, time: Duration) -> Written {
        let (mut counted, wanted) = (self.counted.lock().expect("a panic ends the process"), Instant::now() + time);
        let (written, until) = counted.get_or_insert_with(|| (Written::new(), wanted));
        *until = wanted.max(*until);
        self.is_counting.store(true, Ordering::Relaxed);
        written.clone()
    }

    pub(crate) fn on_write(&self, user: &str, address: Option<IpAddr>, message: &impl prost::Message) {
        if !self.is_counting.load(Ordering::Relaxed) {
            return;
        }
        let mut counted = self.counted.lock().expect("a panic ends the process");
        counted.take_if(|(_, until)| *until < Instant::now());
        let Some((written, _)) = &mut *counted else { return self.is_counting.store(false, Ordering::Relaxed) };
        let writer = Some((user.to_owned(), address))
            .filter(|writer| written.len() < WRITERS_MAX || written.contains_key(writer));
        let (requests, bytes) = written.entry(writer.unwrap_or_default()).or_default();
        *requests += 1;
        *bytes += message.encoded_len() as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn writers_are_bounded_and_forgotten_when_nobody_looks() {
        let (writers, second) = (Writers::default(), Duration::from_secs(1));
        writers.on_write("early", None, &());
        assert!(writers.look(second).is_empty());
        (0..WRITERS_MAX + 3).for_each(|user| writers.on_write(&user.to_string(), None, &true));
        assert_eq!(writers.look(second)[&Default::default()], (3, 6));
        tokio::time::advance(2 * second).await;
        writers.on_write("late", None, &());
        assert!(writers.look(second).is_empty());
    }
}
