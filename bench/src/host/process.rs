//! Measures a process's memory, disk and CPU usage.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::host::cpu::CpuClock;

/// The unit of `st_blocks`, regardless of the file system's block size.
const BLOCK_BYTES: u64 = 512;

/// Anonymous resident memory of a process, in bytes. Excludes mapped files.
pub fn anonymous_bytes(pid: u32) -> io::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    rss_anon(&status).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "no RssAnon in the process's status"))
}

/// Peak resident memory of a process, including mapped files. Returns `None` once it has exited.
pub fn peak_bytes(pid: u32) -> Option<u64> {
    parse_bytes(&fs::read_to_string(format!("/proc/{pid}/status")).ok()?, "VmHWM:")
}

/// Raises this process's open file limit to the hard limit.
pub fn raise_open_files() -> io::Result<()> {
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit)?)
}

fn rss_anon(status: &str) -> Option<u64> {
    parse_bytes(status, "RssAnon:")
}

fn parse_bytes(status: &str, name: &str) -> Option<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = value.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

/// Bytes allocated to a file or, recursively, a directory. A missing path counts as 0.
pub fn disk_bytes(path: &Path) -> io::Result<u64> {
    let metadata = match fs::symlink_metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        Err(error) => return Err(error),
    };
    if !metadata.is_dir() {
        return Ok(metadata.blocks() * BLOCK_BYTES);
    }
    let mut bytes = 0;
    for entry in fs::read_dir(path)? {
        bytes += disk_bytes(&entry?.path())?;
    }
    Ok(bytes)
}

/// Bytes allocated to the store in a detcd or etcd data directory. Excludes the WAL.
pub fn store_bytes(data: &Path) -> io::Result<u64> {
    Ok(disk_bytes(&data.join("member/lmdb"))? + disk_bytes(&data.join("member/snap/db"))?)
}

/// Copies a directory recursively.
pub fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    fs::set_permissions(to, fs::metadata(from)?.permissions())?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let source = entry.path();
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_directory(&source, &target)?
        } else {
            fs::copy(&source, &target).map(drop)?
        }
    }
    Ok(())
}

/// Measures the CPU time of the servers and the generator over an interval.
#[derive(Debug)]
pub struct Meter {
    servers: Vec<CpuClock>,
    generator: CpuClock,
    initial: Result<Reading, Errno>,
}

/// CPU times at one instant.
#[derive(Clone, Copy, Debug)]
struct Reading {
    at: Instant,
    server: Duration,
    generator: Duration,
}

/// CPU usage over an interval.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    pub elapsed: Duration,
    /// Number of server processes.
    pub servers: usize,
    /// CPU time of the server, or of all members of a cluster.
    pub server: Duration,
    /// Cores that the generator kept busy.
    pub generator: f64,
}

impl Cost {
    /// Cores that the servers kept busy.
    pub fn server_cores(&self) -> f64 {
        self.server.div_duration_f64(self.elapsed)
    }
}

impl Meter {
    /// Starts measuring now.
    pub fn start(servers: impl IntoIterator<Item = CpuClock>) -> Result<Self, Errno> {
        let servers = servers.into_iter().collect::<Vec<_>>();
        let generator = CpuClock::of(std::process::id())?;
        let initial = Reading::now(&servers, generator);
        Ok(Self { servers, generator, initial })
    }

    /// Restarts the interval now.
    pub fn restart(&mut self) {
        self.initial = Reading::now(&self.servers, self.generator);
    }

    /// CPU usage since the last start or restart.
    pub fn read(&self) -> Result<Cost, Errno> {
        let initial = self.initial?;
        let now = Reading::now(&self.servers, self.generator)?;
        let generator = now.generator.saturating_sub(initial.generator).as_secs_f64();
        let server = now.server.saturating_sub(initial.server);
        let elapsed = now.at.duration_since(initial.at);
        Ok(Cost { elapsed, servers: self.servers.len(), server, generator: generator / elapsed.as_secs_f64() })
    }
}

impl Reading {
    fn now(servers: &[CpuClock], generator: CpuClock) -> Result<Self, Errno> {
        let server = servers.iter().map(|clock| clock.now()).sum::<Result<Duration, Errno>>()?;
        Ok(Self { at: Instant::now(), server, generator: generator.now()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anonymous_memory_is_read_from_proc_status() {
        assert_eq!(rss_anon("VmRSS:\t 9 kB\nRssAnon:\t    3000 kB\nRssFile:\t 1 kB\n"), Some(3_072_000));
        assert_eq!(rss_anon("VmRSS:\t 9 kB\n"), None);
        let before = anonymous_bytes(std::process::id()).expect("own process");
        let allocation = std::hint::black_box(vec![1_u8; 32 << 20]);
        let after = anonymous_bytes(std::process::id()).expect("own process");
        assert!(before + (16 << 20) < after, "{before} {after}");
        drop(allocation);
    }

    #[test]
    fn disk_bytes_counts_allocated_blocks_not_file_length() {
        let temp_dir = tempfile::tempdir().expect("a temporary directory");
        let inner = temp_dir.path().join("a").join("b");
        fs::create_dir_all(&inner).expect("an empty directory");
        fs::write(inner.join("full"), vec![1; 1 << 20]).expect("write file");
        fs::File::create(temp_dir.path().join("hollow")).and_then(|file| file.set_len(1 << 30)).expect("sparse file");
        let bytes = disk_bytes(temp_dir.path()).expect("directory exists");
        assert!((1 << 20..2 << 20).contains(&bytes), "{bytes}");
        assert_eq!(disk_bytes(&inner.join("full")).expect("file exists"), bytes);
        assert_eq!(disk_bytes(&inner.join("none")).expect("a missing path is not an error"), 0);
    }

    #[test]
    fn copy_directory_is_recursive() {
        let temp_dir = tempfile::tempdir().expect("a temporary directory");
        let (from, to) = (temp_dir.path().join("from"), temp_dir.path().join("to"));
        fs::create_dir_all(from.join("a")).expect("an empty directory");
        fs::write(from.join("a").join("one"), "1").expect("write file");
        fs::write(from.join("two"), "22").expect("write file");
        copy_directory(&from, &to).expect("a copy");
        assert_eq!(fs::read(to.join("a").join("one")).expect("copied"), b"1");
        assert_eq!(fs::read(to.join("two")).expect("copied"), b"22");
    }

    #[test]
    fn meter_counts_from_last_restart() {
        let own_clock = CpuClock::of(std::process::id()).expect("own process");
        let mut meter = Meter::start([own_clock]).expect("own process");
        // CPU time, because a busy machine may not run this process at all for a while.
        let (started, work) = (own_clock.now().expect("alive"), Duration::from_millis(60));
        while own_clock.now().expect("alive") < started + work {
            std::hint::spin_loop();
        }
        assert!(work <= meter.read().expect("alive").server);
        assert!(0.0 < meter.read().expect("alive").generator);
        let before = meter.read().expect("alive").server;
        meter.restart();
        assert!(meter.read().expect("alive").server < before);
    }
}
