//! A replicated counter on three members in one process, with virtual time and without a disk.
//!
//! Run it with `cargo run -p detcd-core --example three_nodes`. The `tcp_kv` example adds files, sockets and snapshots.
#![allow(clippy::print_stdout)]

use std::collections::BTreeMap;
use std::mem;

use detcd_core::ids::{MemberId, Ticket};
use detcd_core::raft::{Config, Effect, Effects, Input, Message, Raft, Restored, Timer};

const IDS: [MemberId; 3] = [MemberId(1), MemberId(2), MemberId(3)];

struct Member {
    raft: Raft,
    effects: Effects,
    /// In ticks.
    deadlines: BTreeMap<Timer, u32>,
    rng: fastrand::Rng,
    counter: u64,
}

impl Member {
    fn new(id: MemberId) -> Self {
        let mut raft = Raft::restore(Config::new(id), Restored::bootstrap(IDS)).expect("no ID is zero");
        let mut effects = Effects::new();
        raft.start(&mut effects);
        Self { raft, effects, deadlines: BTreeMap::new(), rng: fastrand::Rng::with_seed(id.0), counter: 0 }
    }

    fn step(&mut self, input: Input) {
        self.raft.step(input, &mut self.effects);
    }

    /// Executes the pending effects, and returns the messages to send.
    fn execute(&mut self, now: u32) -> Vec<(MemberId, Message)> {
        let mut outbox = Vec::new();
        for effect in mem::take(&mut self.effects) {
            match effect {
                // Skipping the write is safe only because these members never restart.
                Effect::Append(_) => self.step(Input::Persisted { writes: 1 }),
                Effect::Send { to, message } => outbox.push((to, message)),
                Effect::Arm { timer, within } => {
                    self.deadlines.insert(timer, now + self.rng.u32(within.min.0..=within.max.0));
                }
                Effect::Apply { entries } => {
                    for entry in entries {
                        // The first entry of each term is empty.
                        self.counter += entry.payload.first().map_or(0, |&amount| u64::from(amount));
                        self.step(Input::Applied { upto: entry.index });
                    }
                }
                Effect::LeaderChanged { term, leader } if leader == Some(self.raft.id()) => {
                    println!("tick {now}: member {} leads term {term}", self.raft.id());
                }
                Effect::Refused { why, .. } => println!("proposal refused: {why:?}"),
                Effect::MakeSnapshot { .. } | Effect::Install { .. } => unreachable!("the log is never trimmed"),
                Effect::LeaderChanged { .. } | Effect::ReadReady { .. } | Effect::Ignored { .. } => {}
            }
        }
        outbox
    }
}

struct Cluster {
    members: BTreeMap<MemberId, Member>,
    now: u32,
    /// Messages to and from this member are lost.
    isolated: Option<MemberId>,
}

impl Cluster {
    fn member(&mut self, id: MemberId) -> &mut Member {
        self.members.get_mut(&id).expect("the membership is fixed")
    }

    /// Executes effects and delivers messages until none are left.
    fn settle(&mut self) {
        while let Some((&from, member)) = self.members.iter_mut().find(|(_, member)| !member.effects.is_empty()) {
            for (to, message) in member.execute(self.now) {
                if self.isolated != Some(from) && self.isolated != Some(to) {
                    self.member(to).step(Input::Received { from, message });
                }
            }
        }
    }

    fn advance(&mut self, ticks: u32) {
        self.settle();
        for now in self.now + 1..=self.now + ticks {
            self.now = now;
            for (id, timer) in IDS.into_iter().flat_map(|id| Timer::ALL.map(|timer| (id, timer))) {
                let member = self.member(id);
                if member.deadlines.get(&timer).is_some_and(|&deadline| deadline <= now) {
                    member.deadlines.remove(&timer);
                    member.step(Input::Expired(timer));
                    self.settle();
                }
            }
        }
    }

    fn leader(&self) -> MemberId {
        IDS.into_iter().find(|id| self.members[id].raft.is_leader()).expect("a leader is elected")
    }

    fn add(&mut self, amount: u8) {
        let ticket = Ticket(self.now.into());
        let leader = self.member(self.leader());
        leader.raft.propose([(ticket, vec![amount].into())], &mut leader.effects);
        self.advance(1);
        println!("proposed +{amount}: counters are {:?}", self.counters());
    }

    fn counters(&self) -> [u64; 3] {
        IDS.map(|id| self.members[&id].counter)
    }
}

fn main() {
    let mut cluster = Cluster { members: IDS.map(|id| (id, Member::new(id))).into(), now: 0, isolated: None };
    cluster.advance(50);
    cluster.add(1);

    println!("isolating the leader: it cannot commit without a quorum");
    cluster.isolated = Some(cluster.leader());
    cluster.add(100);
    cluster.advance(50);
    cluster.add(2);

    cluster.isolated = None;
    cluster.advance(5);
    println!("partition healed: counters are {:?}", cluster.counters());
    assert_eq!(cluster.counters(), [3, 3, 3]);
}

#[test]
fn counters_converge_after_failover() {
    main();
}
