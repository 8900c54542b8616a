//! The state machine. It validates commands when it applies them, so that every member makes the same decision.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use detcd_core::ids::MemberId;
use detcd_core::raft::{Change, Configuration};
use serde::{Deserialize, Serialize};

/// With the limit on a command's size, this keeps a snapshot within one frame.
const KEYS_MAX: usize = 8192;
const MEMBERS_MAX: usize = 16;

#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct State {
    pub(crate) values: BTreeMap<String, String>,
    pub(crate) addresses: BTreeMap<MemberId, SocketAddr>,
}

#[derive(Deserialize, Serialize)]
pub(crate) enum Command {
    Put(String, String),
    AddLearner(MemberId, SocketAddr),
    Promote(MemberId),
    Remove(MemberId),
}

impl State {
    pub(crate) fn apply(&mut self, command: Command, members: &Configuration) -> Result<Option<Change>, &'static str> {
        match command {
            Command::Put(key, _) if KEYS_MAX <= self.values.len() && !self.values.contains_key(&key) => {
                Err("too many keys")
            }
            Command::Put(key, value) => {
                self.values.insert(key, value);
                Ok(None)
            }
            Command::AddLearner(id, address) if self.addresses.get(&id) == Some(&address) => Ok(None),
            Command::AddLearner(id, _) if id == MemberId(0) || members.contains(id) => Err("the ID is not available"),
            Command::AddLearner(..) if MEMBERS_MAX <= self.addresses.len() => Err("too many members"),
            Command::AddLearner(id, address) => {
                self.addresses.insert(id, address);
                Ok(Some(Change::AddLearner(id)))
            }
            Command::Promote(id) if !members.contains(id) => Err("no such member"),
            Command::Promote(id) => Ok(Some(Change::AddVoter(id))),
            Command::Remove(id) if members.is_sole_voter(id) => Err("cannot remove the last voter"),
            Command::Remove(id) => Ok(self.addresses.remove(&id).map(|_| Change::Remove(id))),
        }
    }
}
