//! Linux's system calls.

mod direct;

use std::ffi::c_int;
use std::fs;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, RawFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::SocketAddr;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, FcntlArg, OFlag, PosixFadviseAdvice, fallocate, fcntl, posix_fadvise};
use nix::libc;
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::mman::{MlockAllFlags, mlockall};
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use nix::unistd::{Whence, lseek};

pub(crate) use self::direct::Direct;
use super::Allocation;

/// An upper bound on the page size.
const PAGE_BYTES: i64 = 64 * 1024;
/// The `expect` message for timerfd calls.
const TIMER_INFALLIBLE: &str = "an open timerfd accepts any valid time";

/// Replaces this process's shared mapping of a file with a private copy, so that writes to it never wait for the disk.
///
/// # Safety
/// No other thread may use the mapping yet, and no other process may depend on writes to it.
#[expect(unsafe_code, reason = "the mapping belongs to a C library")]
pub(crate) unsafe fn unshare_mapping(path: &std::path::Path) -> io::Result<()> {
    let (file, path) = (fs::File::open(path)?, path.canonicalize()?);
    let suffix = format!(" {}", path.display());
    // Without /proc, the mapping stays shared.
    let maps = fs::read("/proc/self/maps").unwrap_or_default();
    let range = String::from_utf8_lossy(&maps).lines().filter(|line| line.ends_with(&suffix)).find_map(|line| {
        let (start, end) = line.split_once(" rw-s 00000000 ")?.0.split_once('-')?;
        Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
    });
    let Some(range) = range else { return Ok(()) };
    let (access, flags) =
        (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_FIXED | libc::MAP_POPULATE);
    // SAFETY: the range maps this file from its start, before and after, so its contents do not change.
    let address = unsafe { libc::mmap(range.start as *mut _, range.len(), access, flags, file.as_raw_fd(), 0) };
    if address == libc::MAP_FAILED { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// The file status flag that bypasses the page cache.
pub const DIRECT_IO: Option<OFlag> = Some(OFlag::O_DIRECT);

pub(crate) fn allocate(file: &fs::File, range: Range<u64>) -> io::Result<Allocation> {
    let signed = |bytes| i64::try_from(bytes).map_err(|_| io::ErrorKind::FileTooLarge);
    let start = signed(range.start)?;
    let length = signed(range.end - range.start)?;
    loop {
        return match fallocate(file, FallocateFlags::empty(), start, length) {
            Ok(()) => Ok(Allocation::Done),
            Err(Errno::EINTR) => continue,
            Err(Errno::EOPNOTSUPP | Errno::ENOSYS) => Ok(Allocation::Unsupported),
            Err(errno) => Err(errno.into()),
        };
    }
}

/// `SEEK_DATA` treats preallocated, unwritten space as a hole, except for pages that readahead has cached. So those
/// pages are dropped and readahead is disabled. Otherwise a sequential reader would find data up to the end of the
/// file.
pub(crate) fn data_from(file: &fs::File, offset: u64) -> io::Result<Option<Range<u64>>> {
    let position = i64::try_from(offset).map_err(|_| io::ErrorKind::FileTooLarge)?;
    for advice in [PosixFadviseAdvice::POSIX_FADV_RANDOM, PosixFadviseAdvice::POSIX_FADV_DONTNEED] {
        // Only whole pages are dropped. If the advice is ignored, the scan is merely slower.
        let _ = posix_fadvise(file, position / PAGE_BYTES * PAGE_BYTES, 0, advice);
    }
    let data = match lseek(file, position, Whence::SeekData) {
        Ok(data) => data,
        Err(Errno::ENXIO) => return Ok(None),
        // Not every file system supports `SEEK_DATA`.
        Err(Errno::EINVAL | Errno::EOPNOTSUPP | Errno::ENOSYS) => return Ok(Some(offset..u64::MAX)),
        Err(errno) => return Err(errno.into()),
    };
    let end = lseek(file, data, Whence::SeekHole)?;
    Ok(Some(data.unsigned_abs()..end.unsigned_abs()))
}

/// Tries to take an OFD lock, and returns whether it was free. `None` if they are unsupported.
///
/// etcd uses open file description (OFD) locks, which do not conflict with `flock`. So that etcd and detcd exclude each
/// other, detcd uses them too, and like etcd falls back to `flock` only if the file system lacks them.
pub(crate) fn lock(file: &fs::File) -> io::Result<Option<bool>> {
    set_lock(file, libc::F_WRLCK)
}

/// Releases an OFD lock. Errors are ignored, because closing the last descriptor also releases it.
pub(crate) fn unlock(file: &fs::File) {
    let _ = set_lock(file, libc::F_UNLCK);
}

fn set_lock(file: &fs::File, kind: c_int) -> io::Result<Option<bool>> {
    let kind = i16::try_from(kind).map_err(io::Error::other)?;
    let from_start = i16::try_from(libc::SEEK_SET).map_err(io::Error::other)?;
    let whole_file = libc::flock { l_type: kind, l_whence: from_start, l_start: 0, l_len: 0, l_pid: 0 };
    match fcntl(file, FcntlArg::F_OFD_SETLK(&whole_file)) {
        Ok(_) => Ok(Some(true)),
        Err(Errno::EAGAIN | Errno::EACCES) => Ok(Some(false)),
        Err(Errno::EINVAL | Errno::ENOSYS | Errno::EOPNOTSUPP | Errno::ENOLCK) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Starts writeback of the pages from `offset` on. This is only a hint, so errors are ignored.
pub fn start_writeback(file: &fs::File, offset: u64) {
    let _ = posix_fadvise(file, offset.cast_signed(), 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
}

/// Writes the file's dirty pages to the device, and waits for that. It flushes neither the file system's journal nor
/// the device's cache, so it is cheaper than an fsync, and makes nothing durable.
#[expect(unsafe_code, reason = "nix does not wrap this call")]
pub(crate) fn write_back(file: &fs::File) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the descriptor is open, and the call takes no pointer.
    match Errno::result(unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) }) {
        Ok(_) => Ok(()),
        // Some sandboxes lack the call, or forbid it.
        Err(Errno::ENOSYS | Errno::EPERM | Errno::EINVAL | Errno::EOPNOTSUPP) => file.sync_data(),
        Err(errno) => Err(errno.into()),
    }
}

/// Locks the pages of current and future mappings into memory, once they are touched.
pub fn lock_touched_pages() -> Result<(), Errno> {
    let on_fault = MlockAllFlags::from_bits_retain(libc::MCL_ONFAULT);
    mlockall(MlockAllFlags::MCL_CURRENT | MlockAllFlags::MCL_FUTURE | on_fault)
}

/// Disables transparent huge pages for this process.
pub fn disable_huge_pages() {
    // Fails only on a kernel without them.
    let _ = nix::sys::prctl::set_thp_disable(true);
}

/// Sets the niceness of the calling thread only.
#[expect(unsafe_code, reason = "nix lacks this call")]
pub fn set_thread_niceness(niceness: c_int) -> io::Result<()> {
    // SAFETY: the call takes only integers.
    Ok(Errno::result(unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, niceness) }).map(drop)?)
}

/// Moves the calling thread to `SCHED_IDLE`. Unlike a niced thread, it is preempted as soon as another thread wakes.
#[expect(unsafe_code, reason = "nix lacks this call")]
pub fn set_thread_idle() -> io::Result<()> {
    // SAFETY: `sched_param` holds only integers, which this policy requires to be zero, and it is read only during the
    // call.
    let errno = unsafe { libc::pthread_setschedparam(libc::pthread_self(), libc::SCHED_IDLE, &std::mem::zeroed()) };
    if errno == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(errno)) }
}

/// The signals that only this system has, and that etcd ignores. The first real-time signal terminates etcd.
pub fn ignored_signals() -> impl Iterator<Item = c_int> {
    (libc::SIGRTMIN() + 1..=libc::SIGRTMAX()).chain([libc::SIGPWR])
}

/// The address of a Unix socket in the abstract namespace.
pub fn abstract_socket(name: &[u8]) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name)
}

/// A one-shot timer. Starting or cancelling it does not wake the waiting thread.
#[derive(Debug)]
pub struct Timer(TimerFd);

impl Timer {
    pub fn new() -> io::Result<Self> {
        Ok(Self(TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_CLOEXEC)?))
    }

    /// Replaces any earlier deadline. `delay` must not be zero.
    pub fn start(&self, delay: Duration) {
        self.0.set(Expiration::OneShot(delay.into()), TimerSetTimeFlags::empty()).expect(TIMER_INFALLIBLE);
    }

    /// Also discards an expiry that [`Self::wait`] has not consumed.
    pub fn cancel(&self) {
        self.0.unset().expect(TIMER_INFALLIBLE);
    }

    /// Blocks until the timer has been started and has expired.
    pub fn wait(&self) {
        self.0.wait().expect(TIMER_INFALLIBLE);
    }
}

/// A descriptor through which any thread can wake an edge-triggered poller.
#[derive(Debug)]
pub struct Event(EventFd);

impl Event {
    pub fn new() -> io::Result<Self> {
        Ok(Self(EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?))
    }

    pub fn signal(&self) -> io::Result<()> {
        Ok(self.0.write(1).map(drop)?)
    }

    /// The poller calls this after each wakeup. Each write to an eventfd is a separate readiness event, so the counter
    /// is never read.
    pub fn reset(&self) {}
}

impl AsRawFd for Event {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}
