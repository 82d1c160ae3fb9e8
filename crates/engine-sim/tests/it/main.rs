//! Black-box tests of the simulated engine: HTTP, events and transfers over real sockets.
#![allow(clippy::unwrap_used, clippy::print_stderr, missing_docs)]

mod client;
mod events;
mod faults;
mod formats;
mod http;
mod shapes;
mod transfers;
