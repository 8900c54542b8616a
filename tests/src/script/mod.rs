//! Runs data-driven Raft test scripts: commands, a `----` line, the expected output, and an empty line.
//!
//! The first line of a file states its purpose. `REWRITE=1` records the output again; review the diff before you keep
//! it. The commands:
//!
//! | command | effect |
//! |---|---|
//! | `cluster 1 2 3 OPTION..` | starts members with empty disks |
//! | `member 1 of 1 2 3 [learners 4] OPTION..` | starts one member, with the disk state given by the options |
//! | `expire 1 election` | fires a timer: `election`, `heartbeat`, `leader-alive`, `transfer` |
//! | `propose 1 #7 [conf] "x" [in t2]`, `read 1 #8` | submits a proposal or a ReadIndex request |
//! | `persist 1 [N]` | syncs the oldest `N` writes, or all of them |
//! | `deliver [1->2]`, `drop [1->2]` | delivers or drops in-flight messages |
//! | `repeat 1->2` | delivers in-flight messages and leaves them in flight |
//! | `receive 1 from 2 MESSAGE` | injects a message |
//! | `lead 1` | makes the member win an election, without output |
//! | `settle` | persists and delivers until nothing is pending |
//! | `changed 1 5 +4`, `applied 1 5`, `trim 1 5`, `unreachable 1 2`, `transfer 1 2` | the Raft inputs of these names |
//! | `snapshot-made 1 2 [failed]` | 1 has made a snapshot for 2 at its applied index, or failed to |
//! | `snapshot-made 1 2 at 5@2 of 1` | the same, with an explicit position and configuration |
//! | `snapshot-sent 1 2 [lost]` | the snapshot transfer to 2 has ended |
//! | `crash 1 [N]` | power loss and restart: only the oldest `N` unsynced writes survive |
//! | `show 1`, `members 1` | prints the member's state, or its view of the membership |
//!
//! The state machine of these scripts treats `propose 1 #7 conf "+4"` as adding a voter, `~4` as adding a learner, `-4`
//! as a removal, and anything else as a no-op change.
//!
//! Disk state options: `term N`, `vote N`, `commit N`, `applied N`, `base 4@2`, `log [5@2 "x"]`.
//!
//! Other options: `no-pre-vote`; `window N` and `window-bytes N` (appends in flight); `append-bytes N`; `batch N`
//! (entries to apply at once); `reads N`; `rounds N`; `uncommitted N`; `timers` (also print timers); `apply-by-hand`.

mod effect;
mod message;
mod words;
mod world;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;

use detcd_core::raft::Ignored;
use world::World;

/// The result of running a script.
pub struct ScriptOutput {
    /// The script with the actual output filled in.
    pub text: String,
    /// Every reason for which an input was ignored.
    pub ignored: BTreeSet<Ignored>,
}

/// Runs a script. An error names the invalid line.
pub fn run(text: &str) -> Result<ScriptOutput, String> {
    let mut world = World::default();
    let mut actual = String::new();
    let mut in_output = false;
    let mut output = String::new();
    for (number, line) in text.lines().enumerate() {
        if in_output {
            in_output = !line.is_empty();
            if !in_output {
                actual.push('\n');
            }
            continue;
        }
        let _ = writeln!(actual, "{line}");
        if line == "----" {
            actual.push_str(&std::mem::take(&mut output));
            in_output = true;
        } else if !line.is_empty() && !line.starts_with('#') {
            world.execute(line, &mut output).map_err(|error| format!("line {}: {error}: {line}", number + 1))?;
        }
    }
    if !output.is_empty() {
        return Err("the last commands have no output section: end them with ----".into());
    }
    Ok(ScriptOutput { text: actual, ignored: world.ignored })
}

/// Runs a script file and compares the output with the recorded one, or records it if `REWRITE` is set.
pub fn check(path: &Path) -> Result<BTreeSet<Ignored>, String> {
    let recorded = std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?;
    if !recorded.starts_with("# ") {
        return Err(format!("{}: the first line must be a comment that states the purpose", path.display()));
    }
    let output = run(&recorded).map_err(|error| format!("{}: {error}", path.display()))?;
    if output.text != recorded {
        if std::env::var_os("REWRITE").is_some() {
            std::fs::write(path, &output.text).map_err(|error| format!("{}: {error}", path.display()))?;
        } else {
            return Err(first_difference(path, &recorded, &output.text));
        }
    }
    Ok(output.ignored)
}

fn first_difference(path: &Path, recorded: &str, actual: &str) -> String {
    let index = recorded.lines().zip(actual.lines()).take_while(|(old, new)| old == new).count();
    let line = |text: &str| text.lines().nth(index).unwrap_or("(end)").to_owned();
    format!("{}:{}\n  recorded: {}\n  now:      {}", path.display(), index + 1, line(recorded), line(actual))
}
