//! Runs a cluster of child processes through kills, snapshots and the replacement of a member, and checks the data.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::process::{Child, Command};
use std::time::Duration;

use crate::Result;

const KEYS: u32 = 50;
const RETRIES_MAX: u32 = 600;

/// Killed when dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Cluster {
    processes: BTreeMap<u64, Process>,
    addresses: BTreeMap<u64, String>,
    directory: tempfile::TempDir,
}

impl Cluster {
    fn new() -> Result<Self> {
        let (mut addresses, mut listeners) = (BTreeMap::new(), Vec::new());
        for id in 1..=4 {
            // On 127.0.0.1, an outgoing connection could take the port of a stopped member.
            let listener = TcpListener::bind("127.0.0.77:0").or_else(|_| TcpListener::bind("127.0.0.1:0"))?;
            addresses.insert(id, listener.local_addr()?.to_string());
            listeners.push(listener);
        }
        Ok(Self { processes: BTreeMap::new(), addresses, directory: tempfile::tempdir()? })
    }

    fn start(&mut self, id: u64, initial: &[u64]) -> Result<()> {
        let child = Command::new(std::env::current_exe()?)
            .args(["serve", &id.to_string(), &self.addresses[&id]])
            .arg(self.directory.path().join(id.to_string()))
            .args(initial.iter().map(|id| format!("{id}={}", self.addresses[id])))
            .spawn()?;
        self.processes.insert(id, Process(child));
        Ok(())
    }

    /// Retries after any error, which is safe because the demo's commands are idempotent.
    fn call(&self, id: u64, words: &[&str]) -> Result<String> {
        for _ in 0..RETRIES_MAX {
            if let Ok(response) = crate::call(&self.addresses[&id], words) {
                return Ok(response);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        crate::call(&self.addresses[&id], words)
    }

    fn check_keys(&self, id: u64) -> Result<()> {
        for key in 0..KEYS {
            assert_eq!(self.call(id, &["get", &format!("key{key}")])?, format!("value{key}"));
        }
        println!("  member {id} has all {KEYS} keys");
        Ok(())
    }
}

pub(crate) fn run() -> Result<()> {
    let mut cluster = Cluster::new()?;
    println!("starting members 1, 2 and 3");
    (1..=3).try_for_each(|id| cluster.start(id, &[1, 2, 3]))?;
    assert_eq!(cluster.call(3, &["members"])?, "cluster of 1 2 3");

    println!("killing member 3, writing {KEYS} keys, and restarting it");
    cluster.processes.remove(&3);
    for key in 0..KEYS {
        cluster.call(1, &["put", &format!("key{key}"), &format!("value{key}")])?;
    }
    cluster.start(3, &[])?;
    cluster.check_keys(3)?;

    println!("replacing member 1 with member 4");
    cluster.call(2, &["add", "4", &cluster.addresses[&4]])?;
    cluster.start(4, &[])?;
    // A linearizable read on the learner shows that it has caught up.
    cluster.check_keys(4)?;
    cluster.call(2, &["promote", "4"])?;
    cluster.call(2, &["remove", "1"])?;
    assert_eq!(cluster.call(4, &["members"])?, "cluster of 2 3 4");

    println!("killing all members, and restarting 2 and 4: a quorum of the new voters");
    cluster.processes.clear();
    cluster.start(2, &[])?;
    cluster.start(4, &[])?;
    assert_eq!(cluster.call(4, &["members"])?, "cluster of 2 3 4");
    cluster.check_keys(2)?;
    cluster.check_keys(4)
}
