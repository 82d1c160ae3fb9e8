//! Runs a measurement in a forked process, so that every index starts with the same heap.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::FromRawFd;

use anyhow::{Context, bail};
use serde_json::Value;

/// Longest duration of one measurement, in seconds.
const TIMEOUT_S: u32 = 400;

/// Runs `measure` in a child process and returns the result.
pub fn run(measure: impl FnOnce() -> Value) -> anyhow::Result<Value> {
    let mut ends = [0; 2];
    // SAFETY: `ends` has room for the two descriptors.
    if unsafe { libc::pipe(ends.as_mut_ptr()) } != 0 {
        return Err(std::io::Error::last_os_error()).context("cannot create a pipe");
    }
    // SAFETY: this process has a single thread; only child processes start threads.
    let child = unsafe { libc::fork() };
    // SAFETY: this process owns both descriptors. Each process drops, and so closes, the unused end.
    let (mut from, mut to) = unsafe { (File::from_raw_fd(ends[0]), File::from_raw_fd(ends[1])) };
    match child {
        -1 => Err(std::io::Error::last_os_error()).context("cannot fork"),
        0 => {
            drop(from);
            // SAFETY: sets a timer that terminates this process.
            unsafe { libc::alarm(TIMEOUT_S) };
            let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(measure));
            let sent = outcome.is_ok_and(|value| to.write_all(value.to_string().as_bytes()).is_ok());
            // SAFETY: exits without running the exit handlers of the parent.
            unsafe { libc::_exit(i32::from(!sent)) }
        }
        _ => {
            drop(to);
            let mut text = String::new();
            let read = from.read_to_string(&mut text);
            let mut status = 0;
            // SAFETY: `child` is the process that was just forked.
            unsafe { libc::waitpid(child, &mut status, 0) };
            read.context("cannot read from the child process")?;
            if status != 0 {
                bail!("the child process exited with status {status:#x} (0xe: it took longer than {TIMEOUT_S} s)");
            }
            serde_json::from_str(&text).context("the result of the child process is invalid")
        }
    }
}
