//! Describes a twin run: the cluster, its faults and its clients.
//!
//! Members are numbered from the first leader, which is member 0. Times are milliseconds since the load began.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Situation {
    pub members: usize,
    /// How long load is offered. All faults end then at the latest.
    pub load_millis: u64,
    /// The interval at which an operator compacts the whole history.
    pub compaction_millis: Option<u64>,
    /// Whether the operator writes four times a second, as some client of most clusters does.
    pub has_metronome: bool,
    pub spells: Vec<Spell>,
    pub clients: Vec<Client>,
}

/// A fault, and the time for which it lasts.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Spell {
    pub start_millis: u64,
    pub length_millis: u64,
    pub fault: Fault,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Fault {
    /// Every sync of these disks takes this long, in the WAL and in the store.
    SlowDisks {
        disks: Disks,
        sync_millis: u64,
    },
    /// Every disk writes at most this fast.
    DiskBandwidth {
        bytes_per_second: u64,
    },
    /// All peer links are long, and perhaps thin.
    Links {
        round_trip_millis: u64,
        bytes_per_second: Option<u64>,
    },
    /// The member gets SIGKILL, and is started again when the spell ends.
    Killed {
        member: usize,
    },
    /// The same with SIGTERM.
    Stopped {
        member: usize,
    },
    Paused {
        member: usize,
    },
    /// The member reaches no peer, but its clients still reach it.
    Isolated {
        member: usize,
    },
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Disks {
    Of {
        member: usize,
    },
    All,
    /// One member after the other, from member 0 on.
    InTurn {
        turn_millis: u64,
    },
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Client {
    pub library: Library,
    /// With `None`, the client balances over all members.
    pub only_endpoint: Option<usize>,
    /// The deadline of each request, including its retries.
    pub deadline_millis: Option<u64>,
    pub work: Work,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Library {
    /// etcd's Go client. It reopens its streams, and makes this many attempts at a unary request.
    Go { attempts: usize },
    /// A generated gRPC stub, which neither retries a request nor reopens a stream.
    Plain,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Work {
    /// Linearizable gets, in an open loop.
    Reads {
        per_second: u64,
    },
    /// Puts, in an open loop.
    Writes {
        per_second: u64,
        value_bytes: u64,
    },
    /// `RangeStream` calls, which no client retries.
    Lists {
        per_second: u64,
    },
    /// A finite job that sends its puts as fast as it can, without waiting for responses.
    Import {
        start_millis: u64,
        puts: u64,
        value_bytes: u64,
    },
    /// Watches the key that the metronome writes.
    BusyWatch,
    /// Watches a key that changes only after the faults have ended.
    QuietWatch,
    /// One `Lock` call, for a lock that its holder releases when the faults have ended.
    LockWait,
    RenewedLease {
        ttl_seconds: u64,
    },
    /// The holder dies when the load begins.
    AbandonedLease {
        ttl_seconds: u64,
    },
}

impl Situation {
    /// The size of all values that the clients put.
    pub(super) fn written_bytes(&self) -> u64 {
        let bytes_of = |client: &Client| match client.work {
            Work::Writes { per_second, value_bytes } => per_second * value_bytes * self.load_millis / 1_000,
            Work::Import { puts, value_bytes, .. } => puts * value_bytes,
            _ => 0,
        };
        self.clients.iter().map(bytes_of).sum()
    }
}

impl Spell {
    pub(super) const fn is_active(&self, millis: u64) -> bool {
        self.start_millis <= millis && millis < self.start_millis + self.length_millis
    }
}

/// Formats milliseconds as `250ms` or `1.5s`.
struct Millis(u64);

impl Display for Millis {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", Duration::from_millis(self.0))
    }
}

struct Name(usize);

impl Display for Name {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if self.0 == 0 { write!(f, "the first leader") } else { write!(f, "follower {}", self.0) }
    }
}

impl Display for Situation {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "A cluster of {} runs for {}", self.members, Millis(self.load_millis))?;
        if let Some(interval) = self.compaction_millis {
            write!(f, " and is compacted every {}", Millis(interval))?;
        }
        if !self.has_metronome {
            write!(f, ", without background writes")?;
        }
        for Spell { start_millis, length_millis, fault } in &self.spells {
            write!(f, "; from {} on, {fault} for {}", Millis(*start_millis), Millis(*length_millis))?;
        }
        for client in &self.clients {
            write!(f, "; {client}")?;
        }
        write!(f, ".")
    }
}

impl Display for Fault {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match *self {
            Self::SlowDisks { disks, sync_millis } => write!(f, "syncs take {} {disks}", Millis(sync_millis)),
            Self::DiskBandwidth { bytes_per_second } => write!(f, "all disks write {} kB/s", bytes_per_second / 1_000),
            Self::Links { round_trip_millis, bytes_per_second } => {
                write!(f, "round trips take {}", Millis(round_trip_millis))?;
                bytes_per_second.map_or(Ok(()), |rate| write!(f, " at {} kB/s", rate / 1_000))
            }
            Self::Killed { member } => write!(f, "{} is killed", Name(member)),
            Self::Stopped { member } => write!(f, "{} is stopped", Name(member)),
            Self::Paused { member } => write!(f, "{} is paused", Name(member)),
            Self::Isolated { member } => write!(f, "{} is isolated", Name(member)),
        }
    }
}

impl Display for Disks {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Of { member } => write!(f, "on {}", Name(member)),
            Self::All => write!(f, "on all members"),
            Self::InTurn { turn_millis } => write!(f, "on each member in turns of {}", Millis(turn_millis)),
        }
    }
}

impl Display for Client {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.library {
            Library::Go { attempts } => write!(f, "a Go client with {attempts} attempts")?,
            Library::Plain => write!(f, "a plain gRPC client")?,
        }
        if let Some(deadline) = self.deadline_millis {
            write!(f, ", whose deadline is {},", Millis(deadline))?;
        }
        write!(f, " {}", self.work)?;
        match self.only_endpoint {
            Some(member) => write!(f, " through {}", Name(member)),
            None => write!(f, " through all members"),
        }
    }
}

impl Display for Work {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Reads { per_second } => write!(f, "gets {per_second} times a second"),
            Self::Writes { per_second, value_bytes } => write!(f, "puts {value_bytes} B {per_second} times a second"),
            Self::Lists { per_second } => write!(f, "streams a list {per_second} times a second"),
            Self::Import { start_millis, puts, value_bytes } => {
                write!(f, "sends {puts} puts of {value_bytes} B at {}", Millis(start_millis))
            }
            Self::BusyWatch => write!(f, "watches a busy key"),
            Self::QuietWatch => write!(f, "watches a quiet key"),
            Self::LockWait => write!(f, "waits for a lock"),
            Self::RenewedLease { ttl_seconds } => write!(f, "renews a lease of {ttl_seconds}s"),
            Self::AbandonedLease { ttl_seconds } => write!(f, "abandons a lease of {ttl_seconds}s"),
        }
    }
}
