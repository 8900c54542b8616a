//! Serves a Raft model in Stateright's browser explorer, to step through states by hand and inspect search results.
//!
//! Start it with `make model-explore`. `MODEL` selects the model and `ADDRESS` the listen address. The models and their
//! bounds are those of the tests.
#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "an interactive tool")]
#![allow(dead_code, unused_imports, reason = "some parts of the models are used only by the tests")]

#[path = "../tests/raft_model/effects.rs"]
mod effects;
#[path = "../tests/raft_model/invariants.rs"]
mod invariants;
#[path = "../tests/raft_model/starts.rs"]
mod starts;
#[path = "../tests/raft_model/world.rs"]
mod world;

use std::process::ExitCode;

use detcd_core::raft::Change;
use stateright::Model as _;

use self::world::{Bounds, Cluster, id_of};

type NamedModel = (&'static str, fn() -> Cluster);

const MODELS: [NamedModel; 8] = [
    ("votes", || starts::empty(3, Bounds { elections: 3, crashes: 1, ..Bounds::default() }).only_votes()),
    ("two", || starts::empty(2, Bounds { elections: 2, proposals: 1, crashes: 2, ..Bounds::default() })),
    ("elections", || {
        starts::with_leader(3, Bounds { elections: 1, proposals: 1, crashes: 1, ..Bounds::default() })
            .without_empty_appends()
    }),
    ("figure-7", || starts::figure_7(Bounds { elections: 1, heartbeats: 1, ..Bounds::default() })),
    ("figure-8", || starts::figure_8(Bounds { elections: 2, ..Bounds::default() }).without_empty_appends()),
    ("reads", || {
        starts::with_leader(3, Bounds { elections: 1, crashes: 1, reads: 1, ..Bounds::default() })
            .without_empty_appends()
    }),
    ("removal", || {
        let bounds = Bounds { elections: 1, changes: 1, ..Bounds::default() };
        starts::with_leader(3, bounds).with_plan(&[Change::Remove(id_of(0))]).without_empty_appends()
    }),
    ("snapshot", || starts::behind(Bounds { elections: 1, crashes: 1, ..Bounds::default() }).without_empty_appends()),
];

fn main() -> ExitCode {
    let env_or = |name, default: &str| std::env::var(name).unwrap_or_else(|_| default.to_owned());
    let (name, address) = (env_or("MODEL", "elections"), env_or("ADDRESS", "127.0.0.1:3000"));
    let Some((_, model)) = MODELS.iter().find(|(model_name, _)| *model_name == name) else {
        let available = MODELS.map(|(name, _)| name).join(", ");
        eprintln!("unknown model {name}; available models: {available}");
        return ExitCode::FAILURE;
    };
    eprintln!("serving model {name} at http://{address}; press Ctrl-C to stop");
    model().checker().threads(1).serve(address);
    ExitCode::SUCCESS
}
