//! The integration tests of the crate, in one program.
#![allow(clippy::unwrap_used, clippy::print_stderr, missing_docs)]

mod commands;
mod crash;
mod engine;
mod force_new_cluster;
mod full_disk;
mod group;
mod harness;
mod messages;
mod suite;
#[cfg(target_os = "linux")]
mod syscall_shim;
