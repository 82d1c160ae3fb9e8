//! What the tests of all crates share.
//!
//! - No test limits a measured time. Tests wait with [`eventually`], test timeouts on an injected or paused clock, and test
//!   complexity with [`instructions`] and [`heap`].
//! - A test that needs a program or data has `#[ignore = "needs X"]`, and `needs_x` in its name. `cargo xtask verify` runs it if X
//!   is present; otherwise it is reported as skipped.
//! - A program that uses this crate starts without the variables in `tests/environment.txt`.
#![allow(clippy::unwrap_used, clippy::print_stderr, missing_docs)]

pub mod damage;
#[cfg(feature = "mocks")]
pub mod engine;
pub mod heap;
#[cfg(feature = "mocks")]
pub mod http;
#[cfg(feature = "mocks")]
pub mod index;
mod inputs;
pub mod instructions;
mod isolation;
pub mod metrics;
pub mod modules;
pub mod ops;
#[cfg(feature = "mocks")]
pub mod otlp;
mod process;
pub mod resp;
pub mod rig;
mod search;
pub mod sources;
mod tally;
pub mod tls;
mod wait;

pub use cairn_numbers::SplitMix;
pub use inputs::{copy_dir, env_or, fixture, golden, write_file};
pub use metrics::metric;
pub use process::{Process, child_process, free_port};
pub use rustix::process::Signal;
pub use search::{SeedSearch, seeds};
pub use tally::Tally;
pub use wait::{Check, HANG, bounded, eventually, eventually_blocking, with_frozen_clock};

/// Asserts that a text contains each of the parts.
#[macro_export]
macro_rules! assert_contains {
    ($text:expr, $($part:expr),+ $(,)?) => {{
        let text = ToString::to_string(&$text);
        for part in [$(ToString::to_string(&$part)),+] {
            assert!(text.contains(&part), "expected {part:?} in: {text}");
        }
    }};
}
