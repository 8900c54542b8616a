//! Tests a whole member on full, read-only and failing disks, and under resource limits with the same effect.
//!
//! The member must exit with the failed operation, the file and a remedy. After a restart it must have every
//! acknowledged write.

mod address_space;
mod cold;
mod frozen;
mod full;
mod small;
mod wal_mount;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::kv_client::KvClient;
use nix::sys::signal::Signal;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::member::{Member, TestDir};

const SKIPPED: &str = "left out: unprivileged mounts are not allowed on this machine";

/// A small tmpfs in a private mount namespace, visible only to processes started in it. Removed on drop.
struct SmallDisk {
    holder: Child,
    mount_point: PathBuf,
}

impl SmallDisk {
    /// Returns `None` if the machine does not allow unprivileged mounts.
    fn mount(mount_point: &Path, mebibytes: u32) -> Option<Self> {
        fs::create_dir_all(mount_point).unwrap();
        let script =
            format!("mount -t tmpfs -o size={mebibytes}m tmpfs \"$0\" && touch \"$0/mounted\" && exec sleep 600");
        let mut mount = Command::new("unshare");
        mount.args(["-rm", "sh", "-c", &script]).arg(mount_point).stdout(Stdio::null()).stderr(Stdio::null());
        let mut disk = Self { holder: mount.spawn().ok()?, mount_point: mount_point.to_owned() };
        while !disk.path("mounted").exists() {
            if disk.holder.try_wait().unwrap().is_some() {
                return None;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Some(disk)
    }

    /// The path of a file on the disk, from outside the namespace.
    fn path(&self, name: &str) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.holder.id()));
        root.join(self.mount_point.strip_prefix("/").unwrap()).join(name)
    }

    /// A command that runs inside the namespace.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["-t", &self.holder.id().to_string(), "-U", "-m", "--preserve-credentials", program]);
        command
    }

    fn remount(&self, options: &str) {
        let mut mount = self.command("mount");
        assert!(mount.args(["-o", &format!("remount,{options}")]).arg(&self.mount_point).status().unwrap().success());
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

/// Starts the member through a wrapper command, which gets the member's command line as arguments.
fn run_wrapped(test_dir: &TestDir, mut wrapper: Command) -> Member {
    let command = test_dir.command();
    let log = fs::File::options().append(true).create(true).open(test_dir.directory.join("log")).unwrap();
    wrapper.arg(command.get_program()).args(command.get_args()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    Member::run(wrapper)
}

/// Starts the member after running the shell commands in `limits`.
fn run_with_limits(test_dir: &TestDir, limits: &str) -> Member {
    let mut shell = Command::new("bash");
    shell.args(["-c", &format!("{limits}; exec \"$0\" \"$@\"")]);
    run_wrapped(test_dir, shell)
}

/// Puts 1 MiB values until one fails, at most `puts_max`. Returns the number acknowledged, and the error.
async fn fill(client: &mut KvClient<Channel>, puts_max: u32) -> (u32, Option<Status>) {
    for number in 0..puts_max {
        let (key, value) = (format!("k{number:04}").into(), detcd_tests::incompressible(1 << 20).into());
        if let Err(status) = client.put(pb::PutRequest { key, value, ..Default::default() }).await {
            return (number, Some(status));
        }
    }
    (puts_max, None)
}

async fn count(client: &mut KvClient<Channel>) -> i64 {
    let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), count_only: true, ..Default::default() };
    client.range(all).await.unwrap().into_inner().count
}

fn last_fatal_line(test_dir: &TestDir) -> String {
    test_dir.log().lines().rfind(|line| line.contains("\"level\":\"fatal\"")).unwrap_or_default().to_owned()
}

/// The store's file hits the size limit, so the OS cuts a write short while the member is running.
#[tokio::test]
async fn file_size_limit_stops_member_without_losing_writes() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    // 80 MiB more than the store's reserve. SIGXFSZ is ignored, so that the write fails with an error instead.
    let mut member = run_with_limits(&test_dir, "trap '' XFSZ; ulimit -f $((144 * 1024))");
    let mut client = test_dir.wait_until_serving(&mut member).await;
    let (written, error) = fill(&mut client, 200).await;
    assert!(error.is_some() && 40 < written, "{written}");
    assert_eq!(member.wait().code(), Some(1), "{}", test_dir.log());
    let last = last_fatal_line(&test_dir);
    for part in ["member/lmdb/data.mdb", "File too large", "LimitFSIZE="] {
        assert!(last.contains(part), "{part} in {last}");
    }
    let (_member, mut client) = test_dir.start().await;
    assert!(i64::from(written) <= count(&mut client).await, "acknowledged writes were lost");
}

/// With the filler, the disk fits two WAL segments, the store's reserve and little else. Without it, the disk also fits
/// all the data those segments can hold.
#[tokio::test]
async fn full_disk_rejects_writes_until_freed_and_is_reported_at_startup() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let Some(disk) = SmallDisk::mount(&test_dir.data_dir(), 100) else { return println!("{SKIPPED}") };
    let filler = disk.path("filler");
    let mut member = run_wrapped(&test_dir, disk.command("env"));
    let mut client = test_dir.wait_until_serving(&mut member).await;
    fs::write(&filler, vec![1; 70 << 20]).unwrap();
    let (written, error) = fill(&mut client, 200).await;
    let error = error.expect("a full disk");
    assert_eq!((error.code(), error.message()), (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"));
    assert_eq!(i64::from(written), count(&mut client).await, "reads still work");
    fs::remove_file(&filler).unwrap();
    let later = pb::PutRequest { key: "later".into(), ..Default::default() };
    for attempt in 0.. {
        match client.put(later.clone()).await {
            Ok(_) => break,
            Err(status) => assert!(attempt < 3_000, "{status}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    drop(member);

    // Too little space even to create a file.
    let other = TestDir::new(directory.path());
    fs::remove_dir_all(disk.path("member")).unwrap();
    fs::write(&filler, vec![0; 101 << 20]).expect_err("the filler is larger than the disk");
    assert_eq!(run_wrapped(&other, disk.command("env")).wait().code(), Some(1), "{}", test_dir.log());
    let last = last_fatal_line(&test_dir);
    assert!(last.contains("No space left on device") && last.contains("free space on this file system"), "{last}");
}

#[tokio::test]
async fn read_only_disk_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let Some(disk) = SmallDisk::mount(&test_dir.data_dir(), 200) else { return println!("{SKIPPED}") };
    let mut member = run_wrapped(&test_dir, disk.command("env"));
    test_dir.wait_until_serving(&mut member).await;
    drop(member);
    disk.remount("ro");
    assert_eq!(run_wrapped(&test_dir, disk.command("env")).wait().code(), Some(1), "{}", test_dir.log());
    let last = last_fatal_line(&test_dir);
    for part in [test_dir.data_dir().to_str().unwrap(), "Read-only file system", "no data is corrupt"] {
        assert!(last.contains(part), "{part} in {last}");
    }
    disk.remount("rw");
    let mut member = run_wrapped(&test_dir, disk.command("env"));
    test_dir.wait_until_serving(&mut member).await;
}

/// The store is memory-mapped, so an address space limit that is too low must be reported as the cause.
#[tokio::test]
async fn insufficient_address_space_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    drop(test_dir.start().await);
    let store = fs::File::options().write(true).open(test_dir.data_dir().join("member/lmdb/data.mdb")).unwrap();
    store.set_len(2 << 30).unwrap();
    let mut member = run_with_limits(&test_dir, "ulimit -v $((1500 * 1024))");
    assert_eq!(member.wait().code(), Some(1), "{}", test_dir.log());
    let last = last_fatal_line(&test_dir);
    assert!(last.contains("data.mdb") && last.contains("ulimit -v"), "{last}");
    let (_member, _client) = test_dir.start().await;
}

/// The flag is meant for test setups. It is accepted, and shows in the log and the metrics.
#[tokio::test]
async fn unsafe_no_fsync_is_logged_and_exported_as_metric() {
    for (args, is_set) in [(&[][..], false), (&["--unsafe-no-fsync"][..], true)] {
        let directory = tempfile::tempdir().unwrap();
        let test_dir = TestDir::new(directory.path()).with_args(args);
        let (mut member, mut client) = test_dir.start().await;
        let metric = format!("\netcd_disk_unsafe_no_fsync {}\n", u8::from(is_set));
        let metrics = test_dir.get(test_dir.client_port, "/metrics");
        assert!(metrics.contains(&metric), "{metrics}");
        assert_eq!(test_dir.log().contains("--unsafe-no-fsync is set"), is_set, "{}", test_dir.log());
        let (written, error) = fill(&mut client, 3).await;
        assert!(written == 3 && error.is_none(), "{error:?}");
        // Only the process dies and the page cache survives, so nothing is lost.
        member.signal(Signal::SIGKILL);
        member.wait();
        let (_member, mut client) = test_dir.start().await;
        assert_eq!(count(&mut client).await, 3);
    }
}
