//! Parses a control request: a URL path and query, such as `kill?member=leader`.

use std::collections::BTreeMap;
use std::time::Duration;

use detcd_common::go_syntax::parse_duration;
use detcd_embed::{Fault, Target};

use super::chaos::{ChaosConfig, FAULTS};

const TEXT_BYTES_MAX: usize = 256;
const INTERVALS: std::ops::RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_hours(1);

#[derive(Debug, Eq, PartialEq)]
pub(super) enum Command {
    Inject(Fault),
    Backup,
    Heal,
    Reset,
    Chaos(ChaosConfig),
    Status,
}

struct Parameters(BTreeMap<String, String>);

impl Parameters {
    fn take<T>(&mut self, name: &str, expected: &str, parse: fn(&str) -> Option<T>) -> Result<Option<T>, String> {
        let parse = |value: String| parse(&value).ok_or_else(|| format!("invalid {name} {value:?}; use {expected}"));
        self.0.remove(name).map(parse).transpose()
    }

    fn member(&mut self) -> Result<Target, String> {
        let target = self.take("member", "leader, follower or an index from 0", |text| match text {
            "leader" => Some(Target::Leader),
            "follower" => Some(Target::Follower),
            index => index.trim_start_matches('m').parse().ok().map(Target::Member),
        });
        Ok(target?.unwrap_or(Target::Leader))
    }

    fn chaos(&mut self) -> Result<ChaosConfig, String> {
        let seed = self.take("seed", "a whole number", |text| text.parse().ok())?;
        let interval = self.take("interval", "a duration from 1ms to 1h", |text| {
            Some(Duration::from_nanos(parse_duration(text).ok()?.try_into().ok()?))
                .filter(|value| INTERVALS.contains(value))
        })?;
        let faults = self.take("faults", &format!("a list from {}", FAULTS.join(",")), |text| {
            text.split(',').map(|name| FAULTS.into_iter().find(|known| *known == name.trim())).collect()
        })?;
        let seed = seed.ok_or("chaos needs a seed, as in /chaos?seed=1")?;
        Ok(ChaosConfig { seed, interval: interval.unwrap_or(Duration::from_secs(2)), faults })
    }
}

impl Command {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        if TEXT_BYTES_MAX < text.len() {
            return Err(format!("the URL exceeds {TEXT_BYTES_MAX} bytes"));
        }
        let text = text.to_ascii_lowercase();
        let (name, query) = text.split_once('?').unwrap_or((&text, ""));
        let mut parameters = Parameters(BTreeMap::new());
        for (name, value) in url::form_urlencoded::parse(query.as_bytes()) {
            if parameters.0.insert(name.to_string(), value.trim().to_owned()).is_some() {
                return Err(format!("parameter {name:?} is repeated; give it once"));
            }
        }
        let command = match name.trim_end_matches('/') {
            "ambiguous-write" => {
                let count = parameters.take("count", "a whole number", |text| text.parse().ok())?;
                Self::Inject(Fault::AmbiguousWrites(count.unwrap_or(1)))
            }
            "stall-watchers" => Self::Inject(Fault::StallWatchers),
            "compact" => Self::Inject(Fault::Compact),
            "expire-lease" => {
                let id = parameters.take("id", "a decimal lease ID", |text| text.parse().ok())?;
                Self::Inject(id.map_or(Fault::ExpireAllLeases, Fault::ExpireLease))
            }
            "kill" => Self::Inject(Fault::Kill(parameters.member()?)),
            "partition" => Self::Inject(Fault::Partition(parameters.member()?)),
            "nospace" => Self::Inject(Fault::NoSpace),
            "restore" => Self::Inject(Fault::Restore),
            "backup" => Self::Backup,
            "heal" => Self::Heal,
            "reset" => Self::Reset,
            "chaos" => Self::Chaos(parameters.chaos()?),
            "status" | "" => Self::Status,
            _ => {
                let faults = FAULTS.join(", ");
                return Err(format!("unknown command {name:?}; use {faults}, backup, chaos, heal, reset or status"));
            }
        };
        match parameters.0.pop_first() {
            Some((unknown, _)) => Err(format!("{name} has no parameter {unknown:?}; remove it")),
            None => Ok(command),
        }
    }
}
