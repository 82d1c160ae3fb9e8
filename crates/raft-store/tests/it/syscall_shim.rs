//! Intercepts this binary's file writes below one directory: records the writes in a journal, simulates a full disk, or
//! kills the process at a chosen call.
//!
//! Needs neither `LD_PRELOAD` nor privileges. This binary defines `write`, `pwrite64`, `ftruncate64`, `fsync`,
//! `fdatasync`, `rename` and `unlink` itself. The linker binds the calls of the standard library and of sled to these
//! definitions, which call the kernel with `syscall`. The definitions do nothing else before [`enable`]. Each journal
//! record is written with one appending `write`, so that the record survives SIGKILL. `simulated_disk` computes from
//! the journal what a disk holds after a power cut. `sync_file_range` isn't intercepted, because that call guarantees
//! no durability.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::io::Write;
use std::os::fd::IntoRawFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock};

use libc::{c_char, c_int, c_void, off64_t, size_t, ssize_t};

/// Environment variable with the path of a child's journal.
pub(crate) const JOURNAL: &str = "CAIRN_TEST_ENGINE_JOURNAL";
/// Environment variable with the free space of a child's simulated disk, in bytes.
pub(crate) const FREE_SPACE: &str = "CAIRN_TEST_ENGINE_FREE_SPACE";

/// Kinds of journal records.
pub(crate) const WRITE: u8 = 1;
pub(crate) const LENGTH: u8 = 2;
pub(crate) const SYNC: u8 = 3;
pub(crate) const RENAME: u8 = 4;
pub(crate) const UNLINK: u8 = 5;

static ROOT: OnceLock<Vec<u8>> = OnceLock::new();
static JOURNAL_FILE: AtomicI32 = AtomicI32::new(-1);
/// Free space of the simulated disk in bytes; `i64::MAX`: unlimited.
static FREE: AtomicI64 = AtomicI64::new(i64::MAX);
/// Calls until the process kills itself; negative: never.
static CALLS_LEFT: AtomicI64 = AtomicI64::new(-1);
/// Calls are counted only after the first call below this part of the directory.
static COUNTED_FROM: OnceLock<Vec<u8>> = OnceLock::new();
static COUNTING: AtomicBool = AtomicBool::new(false);
/// Held during each call, so that the journal has the order of the calls.
static ORDER: Mutex<()> = Mutex::new(());

/// Enables the shim for a directory if the environment variables are set.
pub(crate) fn enable_from_environment(dir: &Path) {
    let (journal, free) = (std::env::var(JOURNAL), std::env::var(FREE_SPACE));
    if journal.is_err() && free.is_err() {
        return;
    }
    if let Ok(free) = free {
        set_free_space(free.parse().unwrap());
    }
    if let Ok(journal) = journal {
        let file = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(journal)
            .unwrap();
        JOURNAL_FILE.store(file.into_raw_fd(), Ordering::SeqCst);
    }
    enable(dir);
}

/// Sets the free space of the simulated disk in bytes; `i64::MAX`: unlimited.
pub(crate) fn set_free_space(bytes: i64) {
    FREE.store(bytes, Ordering::SeqCst);
}

/// Makes the process kill itself with SIGKILL instead of the call after `calls` more calls. Counting starts with the
/// first call below the subdirectory `part`.
pub(crate) fn kill_after(calls: u32, part: &str) {
    COUNTED_FROM.set(part.as_bytes().to_vec()).unwrap();
    CALLS_LEFT.store(i64::from(calls), Ordering::SeqCst);
}

fn count_call(name: &[u8]) {
    let Some(part) = COUNTED_FROM.get() else { return };
    if !COUNTING.load(Ordering::SeqCst) && !name.starts_with(part) {
        return;
    }
    COUNTING.store(true, Ordering::SeqCst);
    if CALLS_LEFT.fetch_sub(1, Ordering::SeqCst) == 0 {
        // SAFETY: plain system calls.
        unsafe { libc::kill(libc::getpid(), libc::SIGKILL) };
    }
}

/// Enables the shim for a directory. Once per process.
pub(crate) fn enable(dir: &Path) {
    let mut root = std::fs::canonicalize(dir)
        .unwrap()
        .into_os_string()
        .into_encoded_bytes();
    root.push(b'/');
    ROOT.set(root).unwrap();
}

/// A path relative to the directory; `None` for a path outside.
fn below(path: &[u8]) -> Option<&[u8]> {
    path.strip_prefix(ROOT.get()?.as_slice())
}

/// The relative path of an open file; `None` for a file outside the directory.
fn name_of(fd: c_int) -> Option<Vec<u8>> {
    ROOT.get()?;
    let mut link = [0u8; 32];
    write!(link.as_mut_slice(), "/proc/self/fd/{fd}\0").ok()?;
    let mut path = [0u8; 4096];
    // SAFETY: the name ends with a zero byte, and the length is that of the buffer.
    let len = unsafe { libc::readlink(link.as_ptr().cast(), path.as_mut_ptr().cast(), path.len()) };
    let path = &path[..usize::try_from(len).ok()?];
    let whole = [path, b"/"].concat();
    if ROOT.get().is_some_and(|root| *root == whole) {
        return Some(Vec::new());
    }
    below(path).map(<[u8]>::to_vec)
}

/// Other files must not take the lock: a process that another test forks would inherit the held lock.
fn record_in_order(kind: u8, name: &[u8], at: u64, bytes: &[u8]) -> MutexGuard<'static, ()> {
    let order = ORDER.lock().unwrap();
    record(kind, name, at, bytes);
    order
}

fn record(kind: u8, name: &[u8], at: u64, bytes: &[u8]) {
    count_call(name);
    let journal = JOURNAL_FILE.load(Ordering::SeqCst);
    if journal < 0 {
        return;
    }
    let mut encoded = Vec::with_capacity(name.len() + bytes.len() + 25);
    encoded.push(kind);
    encoded.extend_from_slice(&(name.len() as u64).to_le_bytes());
    encoded.extend_from_slice(name);
    encoded.extend_from_slice(&at.to_le_bytes());
    encoded.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
    encoded.extend_from_slice(bytes);
    // SAFETY: the buffer outlives the call.
    let written = unsafe { libc::syscall(libc::SYS_write, journal, encoded.as_ptr(), encoded.len()) };
    assert_eq!(written, encoded.len() as i64, "can't write the journal");
}

/// How many of `bytes` the simulated disk accepts; `None` if full.
fn accept(bytes: usize) -> Option<usize> {
    let free = FREE.load(Ordering::SeqCst);
    let accepted = bytes.min(usize::try_from(free).unwrap_or(0));
    if free != i64::MAX {
        FREE.fetch_sub(accepted as i64, Ordering::SeqCst);
    }
    (accepted > 0 || bytes == 0).then_some(accepted)
}

fn full() -> ssize_t {
    // SAFETY: the pointer to the errno of this thread is always valid.
    unsafe { *libc::__errno_location() = libc::ENOSPC };
    -1
}

/// SAFETY for all functions below: callers fulfil the contract of the C library function with the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn write(fd: c_int, bytes: *const c_void, count: size_t) -> ssize_t {
    let call_kernel = |count: size_t| unsafe { libc::syscall(libc::SYS_write, fd, bytes, count) as ssize_t };
    let Some(name) = name_of(fd) else {
        return call_kernel(count);
    };
    let _order = ORDER.lock();
    let Some(count) = accept(count) else { return full() };
    // SAFETY: the caller gives `count` bytes.
    let (at, data) = unsafe {
        let at = libc::lseek64(fd, 0, libc::SEEK_CUR);
        (at, std::slice::from_raw_parts(bytes.cast::<u8>(), count))
    };
    record(WRITE, &name, at as u64, data);
    call_kernel(count)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(fd: c_int, bytes: *const c_void, count: size_t, at: off64_t) -> ssize_t {
    let call_kernel = |count: size_t| unsafe { libc::syscall(libc::SYS_pwrite64, fd, bytes, count, at) as ssize_t };
    let Some(name) = name_of(fd) else {
        return call_kernel(count);
    };
    let _order = ORDER.lock();
    let Some(count) = accept(count) else { return full() };
    // SAFETY: the caller gives `count` bytes.
    let data = unsafe { std::slice::from_raw_parts(bytes.cast::<u8>(), count) };
    record(WRITE, &name, at as u64, data);
    call_kernel(count)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ftruncate64(fd: c_int, len: off64_t) -> c_int {
    let _order = name_of(fd).map(|name| record_in_order(LENGTH, &name, len as u64, &[]));
    unsafe { libc::syscall(libc::SYS_ftruncate, fd, len) as c_int }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fsync(fd: c_int) -> c_int {
    unsafe { sync(fd, libc::SYS_fsync) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdatasync(fd: c_int) -> c_int {
    unsafe { sync(fd, libc::SYS_fdatasync) }
}

unsafe fn sync(fd: c_int, call: libc::c_long) -> c_int {
    match name_of(fd) {
        Some(name) => {
            // Only recorded: the journal decides what is durable.
            let _order = ORDER.lock();
            record(SYNC, &name, 0, &[]);
            0
        }
        None => unsafe { libc::syscall(call, fd) as c_int },
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    // SAFETY: both are C strings.
    let (old, new) = unsafe { (CStr::from_ptr(from).to_bytes(), CStr::from_ptr(to).to_bytes()) };
    let names = below(old).zip(below(new));
    let _order = names.map(|(old, new)| record_in_order(RENAME, old, 0, new));
    unsafe { libc::syscall(libc::SYS_renameat2, libc::AT_FDCWD, from, libc::AT_FDCWD, to, 0) as c_int }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn unlink(path: *const c_char) -> c_int {
    // SAFETY: `path` is a C string.
    let name = below(unsafe { CStr::from_ptr(path).to_bytes() });
    let _order = name.map(|name| record_in_order(UNLINK, name, 0, &[]));
    unsafe { libc::syscall(libc::SYS_unlinkat, libc::AT_FDCWD, path, 0) as c_int }
}
