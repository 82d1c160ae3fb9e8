//! A client for ZMTP 3.0, the protocol of ZeroMQ, over which engines publish events.
//!
//! The agent needs only a small part of the protocol: the NULL handshake, subscribing, reading messages and requesting
//! a replay from a ROUTER socket. A ZeroMQ library isn't used because of three requirements. A frame's length must be
//! checked before memory is allocated. The connection over which a message came must be known. A lost connection must
//! be reported immediately, because after an engine restart the old blocks must leave the index within a second.

mod codec;
mod connection;
mod endpoint;
mod error;

pub use codec::{Decoder, Item, SKIPPED_FRAME, encode_command, encode_message};
pub use connection::{Connection, SocketType, set_tcp_options};
pub use endpoint::{Endpoint, InvalidEndpoint};
pub use error::ZmtpError;
