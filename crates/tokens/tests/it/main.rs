//! The integration tests of the crate, in one program.
#![allow(clippy::unwrap_used, missing_docs)]

mod chat;
mod damaged;
mod embedded;
mod exact;
mod growth;
mod harmony;
mod plain;
mod rendered;
mod sglang;
mod tenants;
