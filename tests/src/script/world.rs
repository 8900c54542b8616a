//! The script interpreter: the members, the messages in flight between them, and the commands that drive them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use detcd_core::ids::{MemberId, Term, Ticket};
use detcd_core::raft::{
    Change, Config, Configuration, Effect, EntryKind, Ignored, Input, LogPosition, Message, Raft, Restored, Snapshot,
    Timer,
};

use super::effect::DisplayEffect;
use super::message;
use super::words::{Words, number};
use crate::disk::{Disk, initial_state};

/// The state of a running script.
#[derive(Default)]
pub(super) struct World {
    members: BTreeMap<MemberId, Member>,
    in_flight: Vec<(MemberId, MemberId, Message)>,
    show_timers: bool,
    manual_apply: bool,
    pub(super) ignored: BTreeSet<Ignored>,
}

struct Member {
    raft: Raft,
    config: Config,
    disk: Disk,
}

type CommandResult = Result<(), String>;

impl World {
    /// Executes one command and appends its output to `out`.
    pub(super) fn execute(&mut self, line: &str, out: &mut String) -> CommandResult {
        let mut words = Words::new(line);
        match words.word()? {
            "cluster" => self.start_cluster(&mut words, out)?,
            "member" => self.start_member(&mut words, out)?,
            "settle" => self.settle(out),
            "lead" => self.lead(words.member()?)?,
            "deliver" => self.deliver(&mut words, out)?,
            "repeat" => self.repeat(&mut words, out)?,
            "drop" => {
                let link = parse_link(&mut words)?;
                self.in_flight.retain(|(from, to, _)| link.is_some_and(|link| link != (*from, *to)));
            }
            command => {
                let id = words.member()?;
                self.execute_on_member(command, id, &mut words, out)?;
            }
        }
        words.peek().map_or(Ok(()), |word| Err(format!("unexpected argument `{word}`")))
    }

    fn execute_on_member(
        &mut self,
        command: &str,
        id: MemberId,
        words: &mut Words<'_>,
        out: &mut String,
    ) -> CommandResult {
        let input = match command {
            "show" => return self.show(id, out),
            "members" => return self.show_members(id, out),
            "persist" => return self.persist(id, words, out),
            "crash" => return self.crash(id, words, out),
            "expire" => Input::Expired(timer(words.word()?)?),
            "read" => Input::ReadAsked { ticket: ticket(words)? },
            "changed" => Input::ConfigurationChanged { index: words.index()?, change: change(words.word()?) },
            "applied" => Input::Applied { upto: words.index()? },
            "transfer" => Input::TransferAsked { to: words.member()? },
            "snapshot-made" => self.make_snapshot(id, words)?,
            "snapshot-sent" => Input::SnapshotSent { to: words.member()?, is_received: !words.consume("lost") },
            "trim" => Input::Trimmed { upto: words.index()? },
            "unreachable" => Input::Unreachable { member: words.member()? },
            "propose" => {
                let ticket = ticket(words)?;
                let kind = words.kind();
                let payload = words.text()?;
                let only_in = if words.consume("in") { Some(words.term()?) } else { None };
                Input::Proposed { ticket, kind, payload, only_in }
            }
            "receive" => {
                words.expect("from")?;
                Input::Received { from: words.member()?, message: message::parse(words)? }
            }
            _ => return Err("unknown command".into()),
        };
        if !self.members.contains_key(&id) {
            return Err("no such member".into());
        }
        self.step(id, input, out);
        Ok(())
    }

    fn start_cluster(&mut self, words: &mut Words<'_>, out: &mut String) -> CommandResult {
        let voters = words.members();
        for &id in &voters {
            let mut config = Config::new(id);
            let mut restored = initial_state(Configuration::of_voters(voters.clone()));
            let mut options = Words::new(words.rest());
            self.read_options(&mut options, &mut config, &mut restored)?;
            self.start(config, restored, out)?;
        }
        words.finish();
        Ok(())
    }

    fn start_member(&mut self, words: &mut Words<'_>, out: &mut String) -> CommandResult {
        let id = words.member()?;
        let mut config = Config::new(id);
        let mut restored = initial_state(words.configuration()?);
        self.read_options(words, &mut config, &mut restored)?;
        self.start(config, restored, out)
    }

    fn read_options(&mut self, words: &mut Words<'_>, config: &mut Config, restored: &mut Restored) -> CommandResult {
        let limits = &mut config.limits;
        let read_u32 = |words: &mut Words<'_>| u32::try_from(words.number()?).map_err(|_| "too large".to_owned());
        while let Some(option) = words.next() {
            match option {
                "no-pre-vote" => config.pre_vote = false,
                "timers" => self.show_timers = true,
                "apply-by-hand" => self.manual_apply = true,
                "window" => limits.in_flight_messages_max = read_u32(words)?,
                "window-bytes" => limits.in_flight_bytes_max = words.number()?,
                "append-bytes" => limits.append_bytes_max = words.number()?,
                "batch" => limits.apply_entries_max = read_u32(words)?,
                "reads" => limits.reads_open_max = read_u32(words)?,
                "rounds" => limits.read_rounds_max = read_u32(words)?,
                "uncommitted" => limits.uncommitted_bytes_max = words.number()?,
                "term" => restored.hard_state.term = Term(words.number()?),
                "vote" => restored.hard_state.vote = Some(words.member()?),
                "commit" => restored.hard_state.commit = words.index()?,
                "applied" => restored.applied = words.index()?,
                "base" => restored.base = words.position()?,
                "log" => restored.entries = words.entries()?,
                _ => return Err(format!("unknown option `{option}`")),
            }
        }
        Ok(())
    }

    fn start(&mut self, config: Config, restored: Restored, out: &mut String) -> CommandResult {
        let id = config.id;
        let disk = Disk::new(&restored);
        let mut effects = Vec::new();
        match Raft::restore(config.clone(), restored) {
            Ok(mut raft) => {
                raft.start(&mut effects);
                self.members.insert(id, Member { raft, config, disk });
                self.handle_effects(id, effects, out);
            }
            Err(error) => {
                let _ = writeln!(out, "{id}: cannot start: {error}");
            }
        }
        Ok(())
    }

    fn step(&mut self, id: MemberId, input: Input, out: &mut String) {
        let Some(member) = self.members.get_mut(&id) else { return };
        let mut effects = Vec::new();
        member.raft.step(input, &mut effects);
        self.handle_effects(id, effects, out);
    }

    fn handle_effects(&mut self, id: MemberId, effects: Vec<Effect>, out: &mut String) {
        for effect in effects {
            let _ = match &effect {
                Effect::Arm { .. } if !self.show_timers => Ok(()),
                Effect::Send { .. } => writeln!(out, "{id}{}", DisplayEffect(&effect)),
                _ => writeln!(out, "{id}: {}", DisplayEffect(&effect)),
            };
            match effect {
                Effect::Append(write) => {
                    self.members.get_mut(&id).expect("effects come from a known member").disk.write(write);
                }
                Effect::Send { to, message } => self.in_flight.push((id, to, message)),
                Effect::Apply { entries } if !self.manual_apply => {
                    for entry in entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange) {
                        let change = change(std::str::from_utf8(&entry.payload).unwrap_or_default());
                        self.step(id, Input::ConfigurationChanged { index: entry.index, change }, out);
                    }
                    let upto = entries.last().expect("a batch is not empty").index;
                    self.step(id, Input::Applied { upto }, out);
                }
                Effect::Install { snapshot } if !self.manual_apply => {
                    self.step(id, Input::Applied { upto: snapshot.mark.index }, out);
                }
                Effect::Ignored { why, .. } => {
                    self.ignored.insert(why);
                }
                Effect::Apply { .. }
                | Effect::Arm { .. }
                | Effect::MakeSnapshot { .. }
                | Effect::Install { .. }
                | Effect::ReadReady { .. }
                | Effect::Refused { .. }
                | Effect::LeaderChanged { .. } => {}
            }
        }
    }

    fn persist(&mut self, id: MemberId, words: &mut Words<'_>, out: &mut String) -> CommandResult {
        let member = self.members.get_mut(&id).ok_or("no such member")?;
        let unsynced = member.disk.unsynced() as u64;
        let writes = words.next().map_or(Ok(unsynced), number)?;
        if writes == 0 || unsynced < writes {
            return Err(format!("invalid count: {unsynced} writes are pending"));
        }
        member.disk.sync(usize::try_from(writes).map_err(|_| "too many")?);
        let writes = u32::try_from(writes).map_err(|_| "too many")?;
        self.step(id, Input::Persisted { writes }, out);
        Ok(())
    }

    fn crash(&mut self, id: MemberId, words: &mut Words<'_>, out: &mut String) -> CommandResult {
        let survive = words.next().map_or(Ok(0), number)?;
        let mut member = self.members.remove(&id).ok_or("no such member")?;
        member.disk.crash(usize::try_from(survive).map_err(|_| "too many")?);
        let restored = member.disk.restored();
        self.start(member.config, restored, out)
    }

    /// Builds the input for a snapshot at the applied index, or at an explicit position.
    fn make_snapshot(&self, id: MemberId, words: &mut Words<'_>) -> Result<Input, String> {
        let raft = &self.members.get(&id).ok_or("no such member")?.raft;
        let to = words.member()?;
        if words.consume("at") {
            let (position, configuration) = (words.position()?, words.configuration()?);
            return Ok(Input::SnapshotMade { to, snapshot: Some(Snapshot { mark: position, configuration }) });
        }
        let position =
            LogPosition::new(raft.applied(), raft.log().term_at(raft.applied()).ok_or("nothing is applied")?);
        let snapshot = Snapshot { mark: position, configuration: raft.configuration().clone() };
        Ok(Input::SnapshotMade { to, snapshot: if words.consume("failed") { None } else { Some(snapshot) } })
    }

    /// Elects a member without output, for scripts that are not about the election.
    fn lead(&mut self, id: MemberId) -> CommandResult {
        let mut discarded = String::new();
        self.step(id, Input::Expired(Timer::Election), &mut discarded);
        self.settle(&mut discarded);
        let is_leader = self.members.get(&id).is_some_and(|member| member.raft.is_leader());
        if is_leader { Ok(()) } else { Err(format!("{id} did not win the election")) }
    }

    /// Delivers the messages in flight on one link, or on all, in order.
    fn deliver(&mut self, words: &mut Words<'_>, out: &mut String) -> CommandResult {
        let link = parse_link(words)?;
        let is_on_link = |(from, to, _): &(MemberId, MemberId, Message)| link.is_none_or(|link| link == (*from, *to));
        let (messages, remaining) = std::mem::take(&mut self.in_flight).into_iter().partition(is_on_link);
        self.in_flight = remaining;
        self.deliver_messages(messages, out);
        Ok(())
    }

    fn repeat(&mut self, words: &mut Words<'_>, out: &mut String) -> CommandResult {
        let link = parse_link(words)?;
        let messages = self.in_flight.iter().filter(|(from, to, _)| link.is_none_or(|link| link == (*from, *to)));
        self.deliver_messages(messages.cloned().collect(), out);
        Ok(())
    }

    fn deliver_messages(&mut self, messages: Vec<(MemberId, MemberId, Message)>, out: &mut String) {
        for (from, to, message) in messages {
            self.step(to, Input::Received { from, message }, out);
        }
    }

    fn settle(&mut self, out: &mut String) {
        loop {
            let busy: Vec<_> = self.members.iter().filter(|(_, m)| 0 < m.disk.unsynced()).map(|(&id, _)| id).collect();
            if busy.is_empty() && self.in_flight.is_empty() {
                return;
            }
            for id in busy {
                self.persist(id, &mut Words::new(""), out).expect("the member has pending writes");
            }
            let messages = std::mem::take(&mut self.in_flight);
            self.deliver_messages(messages, out);
        }
    }

    fn show_members(&self, id: MemberId, out: &mut String) -> CommandResult {
        let raft = &self.members.get(&id).ok_or("no such member")?.raft;
        let _ = writeln!(out, "{id}: {}", raft.configuration());
        Ok(())
    }

    fn show(&self, id: MemberId, out: &mut String) -> CommandResult {
        let raft = &self.members.get(&id).ok_or("no such member")?.raft;
        let (term, last, commit) = (raft.term(), raft.last(), raft.commit());
        let role = raft.role().name();
        let persisted = raft.persisted();
        let applied = raft.applied();
        let _ = writeln!(
            out,
            "{id}: {role} t{term} last {last} persisted {persisted} commit {commit} applied {applied} base {}",
            raft.log().base()
        );
        Ok(())
    }
}

/// Interprets a conf change payload: `+4` adds a voter, `~4` adds a learner, `-4` removes a member.
fn change(word: &str) -> Option<Change> {
    let (kind, member) = word.split_at_checked(1)?;
    let member = MemberId(number(member).ok()?);
    match kind {
        "+" => Some(Change::AddVoter(member)),
        "~" => Some(Change::AddLearner(member)),
        "-" => Some(Change::Remove(member)),
        _ => None,
    }
}

fn timer(word: &str) -> Result<Timer, String> {
    match word {
        "election" => Ok(Timer::Election),
        "heartbeat" => Ok(Timer::Heartbeat),
        "leader-alive" => Ok(Timer::LeaderAlive),
        "transfer" => Ok(Timer::Transfer),
        _ => Err(format!("unknown timer `{word}`")),
    }
}

fn ticket(words: &mut Words<'_>) -> Result<Ticket, String> {
    number(words.word()?.strip_prefix('#').ok_or("expected a ticket like #7")?).map(Ticket)
}

/// Parses an optional link, such as `1->2`. `None` means all links.
fn parse_link(words: &mut Words<'_>) -> Result<Option<(MemberId, MemberId)>, String> {
    let Some(word) = words.next() else { return Ok(None) };
    let (from, to) = word.split_once("->").ok_or("expected a link like 1->2")?;
    Ok(Some((MemberId(number(from)?), MemberId(number(to)?))))
}
