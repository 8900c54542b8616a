//! Timestamps embedded in put values, used to measure the latency from a put to its watch event.
//!
//! They come from the monotonic clock, which all threads and processes on a machine share. They are meaningless on
//! another machine.

use std::time::Duration;

use nix::time::ClockId;

pub const TIMESTAMP_BYTES: usize = 8;

/// The current time, encoded.
pub fn now() -> [u8; TIMESTAMP_BYTES] {
    nanos().to_be_bytes()
}

/// Time elapsed since the timestamp at the start of `value`. Returns `None` if it is missing or in the future.
pub fn age(value: &[u8]) -> Option<Duration> {
    let timestamp = value.first_chunk::<TIMESTAMP_BYTES>()?;
    nanos().checked_sub(u64::from_be_bytes(*timestamp)).map(Duration::from_nanos)
}

fn nanos() -> u64 {
    let now = ClockId::CLOCK_MONOTONIC.now().map(Duration::from).expect("Linux has CLOCK_MONOTONIC");
    u64::try_from(now.as_nanos()).expect("uptime in nanoseconds fits in u64")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamp_age_increases() {
        let timestamp = now();
        std::thread::sleep(Duration::from_millis(5));
        let age = age(&timestamp).expect("timestamp is in the past");
        assert!(Duration::from_millis(5) <= age, "{age:?}");
        assert!(age < Duration::from_secs(60), "{age:?}");
    }

    #[test]
    fn invalid_timestamp_has_no_age() {
        assert_eq!(age(b"short"), None);
        assert_eq!(age(b"zzzzzzzz: text is a stamp of the far future"), None);
    }
}
