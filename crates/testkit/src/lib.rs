//! What the tests of all crates share.
#![allow(clippy::unwrap_used, missing_docs)]

pub mod computation;
pub mod damage;
pub mod heap;
pub mod slowdown;
pub mod watch;
