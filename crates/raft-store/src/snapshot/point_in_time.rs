//! Writes the state of one instant to a file while the state continues to change.

use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use cairn_index::IndexState;
use parking_lot::RwLock;

use crate::machine::Replica;

/// Size in bytes from which a forked process writes the state. Smaller states are copied under the lock, which takes a
/// few milliseconds, less than a fork.
pub(crate) const FORK_FROM_BYTES: u64 = 8 << 20;

/// Writes the replica as of one instant to `file`. Returns what `describe` read at that instant, and how long writes to
/// the replica were blocked.
///
/// From `fork_from` bytes on, a forked process writes the state without a copy. If the fork fails, the state is copied,
/// which takes longer and needs as much memory again.
pub(crate) fn write_point_in_time<T>(
    replica: &RwLock<Replica>,
    fork_from: u64,
    file: &mut File,
    describe: impl FnOnce(&Replica) -> T,
    write: impl Fn(&mut File, &T, &IndexState) -> io::Result<()>,
) -> io::Result<(T, Duration)> {
    let held = replica.read();
    let begun = Instant::now();
    let description = describe(&held);
    #[cfg(target_os = "linux")]
    if held.state.residency().weight() >= fork_from {
        match super::forked::spawn(file, |file| write(file, &description, &held.state)) {
            Ok(writer) => {
                drop(held);
                let stall = begun.elapsed();
                writer.wait()?;
                return Ok((description, stall));
            }
            Err(error) => tracing::warn!(%error, "fork failed; copying the state for the snapshot instead"),
        }
    }
    #[cfg(not(target_os = "linux"))]
    let _ = fork_from;
    let state = held.state.clone();
    drop(held);
    let stall = begun.elapsed();
    write(file, &description, &state)?;
    Ok((description, stall))
}
