//! Writes a file in a forked child process, which sees the memory of one instant while this process continues.
//!
//! The processes share pages until this process changes them. The cost is a copy of the page tables, and of the pages
//! that change until the file is written. The child has one thread, keeps only the written file open, blocks all
//! signals, and is killed when this process exits.
#![expect(
    unsafe_code,
    reason = "fork and the calls after it have no safe API. The child uses only its own memory and one file, and ends with \
              `_exit`. It may allocate, because glibc, musl and jemalloc reset their locks after a fork"
)]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

/// A child that takes longer is killed. A state of a hundred million block locations takes about 10 s on a slow disk.
const TIMEOUT: Duration = Duration::from_secs(300);
/// First and longest interval at which the child is polled.
const POLL_FIRST: Duration = Duration::from_millis(1);
const POLL_LAST: Duration = Duration::from_millis(20);
/// File descriptor of the written file in the child.
const FILE: libc::c_int = 3;
/// The child exits with the system error number, up to this value.
const ERRORS_MAX: i32 = 200;
/// Exit codes for an error without a system error number, and for a panic.
const OTHER: i32 = 201;
const PANICKED: i32 = 202;

/// A running child; killed if this is dropped before [`Writer::wait`] returned.
pub(super) struct Writer {
    pid: libc::pid_t,
    ended: bool,
}

/// Forks a child that runs `write` on `file`, with a copy-on-write view of the current memory.
pub(super) fn spawn(file: &File, write: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<Writer> {
    let parent = std::process::id();
    let number = file.as_raw_fd();
    // SAFETY: sigfillset and pthread_sigmask initialise the sets before they are read. All signals are blocked during
    // the fork, so that no signal handler of this process runs in the child.
    let before = unsafe {
        let (mut all, mut before) = (std::mem::zeroed(), std::mem::zeroed());
        libc::sigfillset(&raw mut all);
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const all, &raw mut before);
        before
    };
    // SAFETY: the child runs only `child`, which never returns.
    let pid = unsafe { libc::fork() };
    if pid == 0 {
        child(parent, number, write);
    }
    let failed = io::Error::last_os_error();
    // SAFETY: `before` is the signal mask that this thread had.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &raw const before, std::ptr::null_mut()) };
    match pid {
        -1 => Err(failed),
        pid => Ok(Writer { pid, ended: false }),
    }
}

fn child(parent: u32, number: libc::c_int, write: impl FnOnce(&mut File) -> io::Result<()>) -> ! {
    // SAFETY: plain system calls. The child neither uses nor drops any other object that owns a file, so it may close
    // all other descriptors and own FILE. File locks stay with the parent.
    let file = unsafe {
        libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
        if libc::getppid().unsigned_abs() != parent {
            libc::_exit(OTHER);
        }
        if number != FILE && libc::dup2(number, FILE) != FILE {
            libc::_exit(OTHER);
        }
        libc::syscall(libc::SYS_close_range, FILE + 1, libc::c_int::MAX, 0);
        File::from_raw_fd(FILE)
    };
    let mut file = std::mem::ManuallyDrop::new(file);
    let code = match catch_unwind(AssertUnwindSafe(|| write(&mut file))) {
        Ok(Ok(())) => 0,
        Ok(Err(error)) => match error.raw_os_error() {
            Some(code @ 1..=ERRORS_MAX) => code,
            Some(_) | None => OTHER,
        },
        Err(_) => PANICKED,
    };
    // SAFETY: exits without running destructors or exit handlers.
    unsafe { libc::_exit(code) }
}

impl Writer {
    /// Blocks until the file is written.
    pub(super) fn wait(mut self) -> io::Result<()> {
        let begun = Instant::now();
        let mut pause = POLL_FIRST;
        let status = loop {
            match self.poll(libc::WNOHANG)? {
                Some(status) => break status,
                None if begun.elapsed() > TIMEOUT => {
                    return Err(io::Error::new(
                        io::ErrorKind::TimedOut,
                        format!("the writing process wasn't done after {} s", TIMEOUT.as_secs()),
                    ));
                }
                None => {
                    std::thread::sleep(pause);
                    pause = (pause * 2).min(POLL_LAST);
                }
            }
        };
        if libc::WIFSIGNALED(status) {
            let signal = libc::WTERMSIG(status);
            return Err(io::Error::other(format!(
                "the writing process was killed by signal {signal}; signal 9 usually means that memory ran out"
            )));
        }
        match libc::WEXITSTATUS(status) {
            0 => Ok(()),
            code @ 1..=ERRORS_MAX => Err(io::Error::from_raw_os_error(code)),
            PANICKED => Err(io::Error::other("the writing process panicked")),
            code => Err(io::Error::other(format!("the writing process exited with code {code}"))),
        }
    }

    /// Exit status of the child; `None` while the child runs.
    fn poll(&mut self, options: libc::c_int) -> io::Result<Option<libc::c_int>> {
        let mut status = 0;
        loop {
            // SAFETY: `status` is a local variable, and only this object waits for the child.
            let found = unsafe { libc::waitpid(self.pid, &raw mut status, options) };
            if found == self.pid {
                self.ended = true;
                return Ok(Some(status));
            }
            if found == 0 {
                return Ok(None);
            }
            let error = io::Error::last_os_error();
            if error.kind() != io::ErrorKind::Interrupted {
                // The child doesn't exist, so it must not be killed either.
                self.ended = true;
                return Err(error);
            }
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if !self.ended {
            // SAFETY: the pid stays reserved until the child is waited for.
            unsafe { libc::kill(self.pid, libc::SIGKILL) };
            let _ = self.poll(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::spawn;

    #[test]
    fn killed_writer_is_an_error_that_names_the_signal() {
        let file = tempfile::tempfile().unwrap();
        let writer = spawn(&file, |_| std::process::abort()).unwrap();
        let error = writer.wait().unwrap_err().to_string();
        assert!(error.contains("killed by signal 6"), "{error}");
    }
}
