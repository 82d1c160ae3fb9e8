//! The integration tests of the crate, in one program.
#![allow(clippy::unwrap_used, missing_docs)]

mod apis;
mod commit;
mod families;
mod layers;
mod profiles;
mod unit_tests;
