//! Converts between times and revisions, using the samples that a member records in [`detcd_io::revision_times`].

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use detcd_common::go_syntax::parse_long_duration;
use detcd_io::fault::Fault;
use detcd_io::revision_times::{self, RevisionTime};
use time::OffsetDateTime;
use time::format_description::well_known::Iso8601;

#[derive(Default)]
pub(crate) struct RevisionTimes(Vec<RevisionTime>);

impl RevisionTimes {
    pub(crate) fn read(data_dir: &Path) -> Result<Self, Fault> {
        let mut times = revision_times::read(&crate::data_dir::member_paths(data_dir.to_owned(), None).member())
            .map_err(Fault::disk("read the revision times of", data_dir))?;
        // A member that replays its WAL after a crash records some revisions twice.
        times.dedup_by(|later, earlier| later.revision <= earlier.revision);
        Ok(Self(times))
    }

    /// The time by which a revision existed. Unknown for revisions before the first sample.
    pub(crate) fn time_of(&self, revision: i64) -> Option<u64> {
        let index = self.0.partition_point(|sample| sample.revision < revision);
        self.0.get(index).filter(|sample| index > 0 || sample.revision == revision).map(|sample| sample.millis)
    }

    /// Returns the last sample if it is older than `millis`.
    pub(crate) fn ends_before(&self, millis: u64) -> Option<RevisionTime> {
        self.0.last().copied().filter(|last| last.millis < millis)
    }

    /// The newest revision that certainly existed at `millis`, even if the clock was later set back. The error is a
    /// message for the user.
    pub(crate) fn revision_at(&self, millis: u64) -> Result<i64, String> {
        let first = self
            .0
            .first()
            .ok_or("has no revision timestamps, which only detcd records, once a second: use --to-revision")?;
        let last = self.0.iter().take_while(|sample| sample.millis <= millis).last();
        last.map(|sample| sample.revision).ok_or_else(|| {
            format!("has timestamps only from {} onward: use --to-revision", format_millis(first.millis))
        })
    }
}

pub(crate) fn format_millis(millis: u64) -> String {
    detcd_common::log::timestamp(UNIX_EPOCH + Duration::from_millis(millis)).replace("000Z", "Z")
}

/// Parses a time into milliseconds since the Unix epoch. A time without a zone could be hours off, so it is rejected.
pub(crate) fn parse(text: &str) -> Result<u64, &'static str> {
    if let Some(age) = text.trim().to_lowercase().strip_suffix("ago") {
        let time = parse_age(age).and_then(|age| SystemTime::now().checked_sub(age)?.duration_since(UNIX_EPOCH).ok());
        return time.map(|time| time.as_millis() as u64).ok_or("expected an age like \"5m ago\" or \"2 hours ago\"");
    }
    let text = text.trim().to_uppercase().replace("UTC", "Z");
    let text = if text.contains('T') { text } else { text.replacen(' ', "T", 1) }.replace(' ', "");
    // Go logs have colons in the time but not in the zone. Removing all separators gives the ISO 8601 basic format.
    let basic = text.split_once('T').map(|(day, time)| format!("{}T{}", day.replace('-', ""), time.replace(':', "")));
    let time = basic.and_then(|basic| OffsetDateTime::parse(&basic, &Iso8601::PARSING).ok());
    let millis = time.and_then(|time| u64::try_from((time.unix_timestamp_nanos() + 500) / 1_000_000).ok());
    millis.ok_or("expected date, time and zone, like 2026-03-01T14:05:00Z or \"2026-03-01 15:05 +01:00\"")
}

/// Parses a duration such as `1h30m`. Units may be spelled out.
fn parse_age(text: &str) -> Option<Duration> {
    let units = [("second", "s"), ("minute", "m"), ("hour", "h"), ("sec", "s"), ("min", "m")];
    let shorten =
        |text: String, (word, unit): (&str, &str)| text.replace(&format!("{word}s"), unit).replace(word, unit);
    let nanos = parse_long_duration(&units.into_iter().fold(text.replace(' ', ""), shorten)).ok()?;
    u64::try_from(nanos).ok().map(Duration::from_nanos)
}

/// Parses the value of a flag that takes a period, such as `30d`.
pub(crate) fn parse_period(text: &str) -> Result<Duration, &'static str> {
    u64::try_from(parse_long_duration(text)?).map(Duration::from_nanos).map_err(|_| "it must not be negative")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_are_relative_to_now() {
        for (text, seconds) in
            [("5m", 300), ("2 days", 172_800), ("1h30m ", 5_400), ("5 minutes", 300), ("1 hour 2 secs", 3_602)]
        {
            assert_eq!(parse_age(text), Some(Duration::from_secs(seconds)), "{text}");
        }
        assert!(parse("2h ago").unwrap() < parse(" 5M Ago").unwrap());
        assert!(parse("-5m ago").is_err() && parse("5 ago").is_err());
    }

    #[test]
    fn common_time_formats_are_parsed_and_zone_is_required() {
        for time in [
            "1970-01-02T00:01:00Z",
            "1970-01-02 00:01 utc",
            "1970-01-02 01:01:00 +01:00",
            "1970-01-01T19:01:00.000-0500",
        ] {
            assert_eq!(parse(time), Ok(86_460_000), "{time}");
        }
        assert!((0..1000).all(|millis| parse(&format_millis(millis)) == Ok(millis)));
        assert!(parse("1970-01-02 00:01:00").is_err());
    }

    #[test]
    fn backward_clock_jump_does_not_select_later_revisions() {
        let times = RevisionTimes(
            [(10, 2), (20, 5), (30, 6), (15, 9)].map(|(millis, revision)| RevisionTime { millis, revision }).into(),
        );
        assert_eq!([9, 10, 29].map(|millis| times.revision_at(millis).ok()), [None, Some(2), Some(5)]);
        assert_eq!([1, 2, 3, 10].map(|revision| times.time_of(revision)), [None, Some(10), Some(20), None]);
    }
}
