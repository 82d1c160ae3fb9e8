//! Networking code that all roles share.
//!
//! [`security`] has tokens and TLS for all ports. [`http`] and [`redis`] are the clients for these protocols.
//! [`listeners`] has the limits of all HTTP and gRPC ports.
//! [`HeldPort`] reserves a port for a process that isn't running. [`IndexMembers`] lists the index nodes to call.
//! [`ConfigWarning`] has the wrong settings and files with which this process runs. [`own_file`] saves state.

mod cause;
mod config_warning;
pub mod http;
mod index_members;
pub mod kubernetes;
pub mod listeners;
pub mod own_file;
mod port;
pub mod redis;
pub mod security;
mod socket;
pub mod tls;

pub use cause::{cause_of, cause_text, innermost, is_from_http_server, why_not_listening};
pub use config_warning::ConfigWarning;
pub use index_members::{IndexMembers, NotSaved};
pub use port::HeldPort;
pub use socket::{Socket, within};
