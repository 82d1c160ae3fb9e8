//! What the connections of all roles share.
//!
//! [`security`] has tokens and TLS for all ports. [`HeldPort`] reserves a port for a process that isn't running.

mod cause;
mod port;
pub mod security;

pub use cause::{cause_of, cause_text, innermost, is_from_http_server, why_not_listening};
pub use port::HeldPort;
