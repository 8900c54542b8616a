//! Intercepts the libc functions that modify files in this test process. Each makes the real system call and records
//! its effect.
//!
//! LMDB's C code and the standard library link to these, because a program's own symbols take precedence over libc's.
#![expect(unsafe_code, reason = "overrides libc functions, under libc's contracts for pointers")]

use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use nix::libc::{self, c_char, c_int, c_long, c_uint, c_void, iovec, off_t, size_t, ssize_t};

use super::recorder;

/// The current file offset, which a write without an explicit offset uses.
fn file_offset(fd: c_int) -> u64 {
    // SAFETY: no pointers are involved.
    u64::try_from(unsafe { libc::lseek(fd, 0, libc::SEEK_CUR) }).unwrap_or(0)
}

fn is_synchronous(fd: c_int) -> bool {
    // SAFETY: no pointers are involved.
    unsafe { libc::fcntl(fd, libc::F_GETFL) & libc::O_DSYNC != 0 }
}

fn on_written(fd: c_int, offset: u64, bytes: &[u8], written: c_long) -> ssize_t {
    if let Some(bytes) = usize::try_from(written).ok().and_then(|length| bytes.get(..length)) {
        recorder::on_write(fd, offset, bytes, is_synchronous(fd));
    }
    written as ssize_t
}

/// Concatenates the contents of `count` buffers.
unsafe fn concat_buffers(buffers: *const iovec, count: c_int) -> Vec<u8> {
    let count = usize::try_from(count).unwrap_or(0);
    // SAFETY: the C caller guarantees `count` valid buffers of the stated lengths.
    let iovecs = unsafe { std::slice::from_raw_parts(buffers, count) };
    iovecs
        .iter()
        // SAFETY: as above.
        .flat_map(|buffer| unsafe { std::slice::from_raw_parts(buffer.iov_base.cast::<u8>(), buffer.iov_len) })
        .copied()
        .collect()
}

unsafe fn write_at(fd: c_int, bytes: *const c_void, length: size_t, offset: off_t) -> ssize_t {
    // SAFETY: the arguments are forwarded unchanged.
    let written = unsafe { libc::syscall(libc::SYS_pwrite64, fd, bytes, length, offset) };
    // SAFETY: the C caller guarantees `length` readable bytes.
    let bytes = unsafe { std::slice::from_raw_parts(bytes.cast::<u8>(), length) };
    on_written(fd, offset.unsigned_abs(), bytes, written)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite(fd: c_int, bytes: *const c_void, length: size_t, offset: off_t) -> ssize_t {
    // SAFETY: the arguments are forwarded unchanged.
    unsafe { write_at(fd, bytes, length, offset) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(fd: c_int, bytes: *const c_void, length: size_t, offset: off_t) -> ssize_t {
    // SAFETY: the arguments are forwarded unchanged.
    unsafe { write_at(fd, bytes, length, offset) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwritev(fd: c_int, buffers: *const iovec, count: c_int, offset: off_t) -> ssize_t {
    // SAFETY: the arguments are forwarded unchanged; the offset fits in the first of the two offset words.
    let written = unsafe { libc::syscall(libc::SYS_pwritev, fd, buffers, c_long::from(count), offset, 0) };
    // SAFETY: the arguments are forwarded unchanged.
    on_written(fd, offset.unsigned_abs(), &unsafe { concat_buffers(buffers, count) }, written)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn writev(fd: c_int, buffers: *const iovec, count: c_int) -> ssize_t {
    let offset = file_offset(fd);
    // SAFETY: the arguments are forwarded unchanged.
    let written = unsafe { libc::syscall(libc::SYS_writev, fd, buffers, c_long::from(count)) };
    // SAFETY: the arguments are forwarded unchanged.
    on_written(fd, offset, &unsafe { concat_buffers(buffers, count) }, written)
}

fn record_if_ok(fd: c_int, result: c_long, record: impl FnOnce(c_int)) -> c_int {
    if result == 0 {
        record(fd);
    }
    result as c_int
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(fd: c_int) -> c_int {
    // SAFETY: no pointers are involved.
    record_if_ok(fd, unsafe { libc::syscall(libc::SYS_fdatasync, fd) }, recorder::on_sync)
}

#[unsafe(no_mangle)]
extern "C" fn fsync(fd: c_int) -> c_int {
    // SAFETY: no pointers are involved.
    record_if_ok(fd, unsafe { libc::syscall(libc::SYS_fsync, fd) }, recorder::on_sync)
}

fn resize(fd: c_int, size: off_t) -> c_int {
    // SAFETY: no pointers are involved.
    record_if_ok(fd, unsafe { libc::syscall(libc::SYS_ftruncate, fd, size) }, |fd| {
        recorder::on_resize(fd, size.unsigned_abs())
    })
}

#[unsafe(no_mangle)]
extern "C" fn ftruncate(fd: c_int, size: off_t) -> c_int {
    resize(fd, size)
}

#[unsafe(no_mangle)]
extern "C" fn ftruncate64(fd: c_int, size: off_t) -> c_int {
    resize(fd, size)
}

fn allocate(fd: c_int, mode: c_int, offset: off_t, length: off_t) -> c_int {
    assert_eq!(mode, 0, "the images model only allocation that extends a file");
    // SAFETY: no pointers are involved.
    let result = unsafe { libc::syscall(libc::SYS_fallocate, fd, mode, offset, length) };
    record_if_ok(fd, result, |fd| recorder::on_allocate(fd, (offset + length).unsigned_abs()))
}

#[unsafe(no_mangle)]
extern "C" fn fallocate(fd: c_int, mode: c_int, offset: off_t, length: off_t) -> c_int {
    allocate(fd, mode, offset, length)
}

#[unsafe(no_mangle)]
extern "C" fn fallocate64(fd: c_int, mode: c_int, offset: off_t, length: off_t) -> c_int {
    allocate(fd, mode, offset, length)
}

unsafe fn path(text: *const c_char) -> PathBuf {
    // SAFETY: the C caller guarantees a NUL-terminated string.
    PathBuf::from(OsStr::from_bytes(unsafe { CStr::from_ptr(text) }.to_bytes()))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    let cwd = libc::AT_FDCWD;
    // SAFETY: the arguments are forwarded unchanged.
    let result = unsafe { libc::syscall(libc::SYS_renameat2, cwd, from, cwd, to, c_uint::MIN) };
    // SAFETY: the arguments are forwarded unchanged.
    record_if_ok(0, result, |_| recorder::on_rename(&unsafe { path(from) }, &unsafe { path(to) }))
}

unsafe fn remove(directory: c_int, name: *const c_char, flags: c_int) -> c_int {
    // SAFETY: the argument is forwarded unchanged.
    let name_path = unsafe { path(name) };
    let full_path = match directory {
        libc::AT_FDCWD => name_path,
        _ => recorder::path_of(directory).unwrap_or_default().join(name_path),
    };
    // SAFETY: the arguments are forwarded unchanged.
    let result = unsafe { libc::syscall(libc::SYS_unlinkat, directory, name, flags) };
    record_if_ok(0, result, |_| recorder::on_remove(Path::new(&full_path)))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn unlinkat(directory: c_int, name: *const c_char, flags: c_int) -> c_int {
    // SAFETY: the arguments are forwarded unchanged.
    unsafe { remove(directory, name, flags) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn unlink(name: *const c_char) -> c_int {
    // SAFETY: the arguments are forwarded unchanged.
    unsafe { remove(libc::AT_FDCWD, name, 0) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn rmdir(name: *const c_char) -> c_int {
    // SAFETY: the arguments are forwarded unchanged.
    unsafe { remove(libc::AT_FDCWD, name, libc::AT_REMOVEDIR) }
}
