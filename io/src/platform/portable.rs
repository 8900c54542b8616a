//! Fallbacks that make only the standard library's system calls. `linux` documents each item's contract.

use std::ffi::c_int;
use std::fs;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::ops::Range;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::OFlag;

use super::Allocation;

pub const DIRECT_IO: Option<OFlag> = None;

#[derive(Debug, Default)]
pub(crate) struct Direct {}

impl Direct {
    pub(crate) fn append(&self, file: &fs::File, bytes: &[u8], offset: u64) -> io::Result<()> {
        file.write_all_at(bytes, offset)
    }
}

pub(crate) fn allocate(_: &fs::File, _: Range<u64>) -> io::Result<Allocation> {
    Ok(Allocation::Unsupported)
}

pub(crate) fn data_from(_: &fs::File, offset: u64) -> io::Result<Option<Range<u64>>> {
    Ok(Some(offset..u64::MAX))
}

/// The caller falls back to `flock`, which etcd also uses on these systems.
pub(crate) fn lock(_: &fs::File) -> io::Result<Option<bool>> {
    Ok(None)
}

pub(crate) fn unlock(_: &fs::File) {}

pub fn start_writeback(_: &fs::File, _: u64) {}

pub(crate) fn write_back(file: &fs::File) -> io::Result<()> {
    file.sync_data()
}

/// Plain `mlockall` would also lock the untouched part of the store's memory map.
pub fn lock_touched_pages() -> Result<(), Errno> {
    Err(Errno::ENOSYS)
}

pub fn disable_huge_pages() {}

/// POSIX's `setpriority` would slow down the whole process.
pub fn set_thread_niceness(_: c_int) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

pub fn set_thread_idle() -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

pub fn ignored_signals() -> impl Iterator<Item = c_int> {
    std::iter::empty()
}

pub fn abstract_socket(_: &[u8]) -> io::Result<SocketAddr> {
    Err(io::Error::new(ErrorKind::Unsupported, "abstract sockets need Linux; use a path"))
}

#[derive(Debug)]
pub struct Timer {
    deadline: Mutex<Option<Instant>>,
    started: Condvar,
}

impl Timer {
    pub fn new() -> io::Result<Self> {
        Ok(Self { deadline: Mutex::new(None), started: Condvar::new() })
    }

    pub fn start(&self, delay: Duration) {
        *self.deadline.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now() + delay);
        self.started.notify_one();
    }

    pub fn cancel(&self) {
        *self.deadline.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    pub fn wait(&self) {
        let mut deadline = self.deadline.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            deadline = match deadline.map(|deadline| deadline.saturating_duration_since(Instant::now())) {
                Some(Duration::ZERO) => break,
                Some(remaining) => {
                    self.started.wait_timeout(deadline, remaining).unwrap_or_else(PoisonError::into_inner).0
                }
                None => self.started.wait(deadline).unwrap_or_else(PoisonError::into_inner),
            };
        }
        *deadline = None;
    }
}

#[derive(Debug)]
pub struct Event {
    reader: UnixStream,
    writer: UnixStream,
}

impl Event {
    pub fn new() -> io::Result<Self> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        Ok(Self { reader, writer })
    }

    pub fn signal(&self) -> io::Result<()> {
        (&self.writer).write_all(&[0])
    }

    pub fn reset(&self) {
        while (&self.reader).read_exact(&mut [0; 64]).is_ok() {}
    }
}

impl AsRawFd for Event {
    fn as_raw_fd(&self) -> RawFd {
        self.reader.as_raw_fd()
    }
}

/// The mapping stays shared.
#[expect(unsafe_code, reason = "the same signature as on Linux")]
pub(crate) const unsafe fn unshare_mapping(_: &std::path::Path) -> io::Result<()> {
    Ok(())
}
