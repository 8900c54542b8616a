//! A replicated key-value service over TCP, with a WAL, snapshots, linearizable reads and membership changes.
//!
//! Run it with `cargo run -p detcd-core --example tcp_kv -- demo`. Start reading at `host.rs`.
//!
//! It is an example: it has no authentication, waits for fsync on the Raft thread, and sends a snapshot as one frame.
#![allow(clippy::disallowed_types, clippy::print_stdout, clippy::print_stderr)]

mod demo;
mod frame;
mod host;
mod state;
mod storage;
mod transport;

use std::path::Path;
use std::process::ExitCode;

use detcd_core::ids::MemberId;
use detcd_core::raft::Restored;

use state::{Command, State};
use transport::Request;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const USAGE: &str = "usage:
  tcp_kv demo
  tcp_kv serve ID ADDRESS DIRECTORY [ID=ADDRESS]...   list the initial members, or none to join or restart
  tcp_kv ADDRESS put KEY VALUE | get KEY | members | add ID ADDRESS | promote ID | remove ID";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let result = match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["serve", id, address, directory, ref initial @ ..] => serve(id, address, Path::new(directory), initial),
        // `cargo test` runs the demo, and passes arguments of its own.
        ref args if args == ["demo"] || cfg!(test) => demo::run(),
        [address, ref words @ ..] => call(address, words).map(|response| println!("{response}")),
        [] => Err(USAGE.into()),
    };
    result.inspect_err(|error| eprintln!("{error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn serve(id: &str, address: &str, directory: &Path, initial: &[&str]) -> Result<()> {
    let id = parse_id(id)?;
    let address = address.parse()?;
    let mut state = State::default();
    for member in initial {
        let (id, address) = member.split_once('=').ok_or(USAGE)?;
        state.addresses.insert(parse_id(id)?, address.parse()?);
    }
    let restored =
        if initial.is_empty() { Restored::joining() } else { Restored::bootstrap(state.addresses.keys().copied()) };
    let storage = storage::Storage::open(directory, storage::Checkpoint { restored, state })?;
    host::Host::new(id, storage, transport::Transport::listen(id, address)?)?.run()
}

fn call(address: &str, words: &[&str]) -> Result<String> {
    let request = match *words {
        ["get", key] => Request::Get(key.into()),
        ["members"] => Request::Members,
        ["put", key, value] => Request::Write(Command::Put(key.into(), value.into())),
        ["add", id, address] => Request::Write(Command::AddLearner(parse_id(id)?, address.parse()?)),
        ["promote", id] => Request::Write(Command::Promote(parse_id(id)?)),
        ["remove", id] => Request::Write(Command::Remove(parse_id(id)?)),
        _ => return Err(USAGE.into()),
    };
    transport::call(address.parse()?, request)
}

fn parse_id(text: &str) -> Result<MemberId> {
    Ok(MemberId(text.parse().ok().filter(|&id| id != 0).ok_or("a member ID must be a positive integer")?))
}
