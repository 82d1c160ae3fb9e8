//! Decides which KV blocks a store or a directory keeps.
//!
//! [`Retention`] is for a store that sees each lookup and each write. [`FileRetention`] adapts it to a directory, which engines write
//! to by themselves.

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod files;
mod retention;

pub use files::FileRetention;
pub use retention::Retention;
