//! Errors of ZMTP connections.

use std::io;

/// Why a connection failed or couldn't be made.
#[derive(Debug, thiserror::Error)]
pub enum ZmtpError {
    /// The operating system reported an error.
    #[error("connection lost: {0}")]
    Io(#[from] io::Error),
    /// The peer closed the connection.
    #[error("the peer closed the connection")]
    Closed,
    /// The peer isn't a ZeroMQ socket.
    #[error("the peer does not speak ZMTP (first byte {0:#04x}); check that this is the event port of an engine")]
    NotZmtp(u8),
    /// The peer's protocol version is too old.
    #[error("the peer speaks ZMTP {0}; version 3 or newer is required (ZeroMQ 4)")]
    OldPeer(u8),
    /// The peer requires authentication, which isn't supported.
    #[error("the peer requires the security mechanism {0:?}; configure the engine's event socket without one (NULL)")]
    Mechanism(String),
    /// The peer's socket type doesn't match.
    #[error(
        "the peer is a {found} socket instead of {expected}; check that the event and replay endpoints aren't swapped"
    )]
    PeerType {
        /// The peer's socket type.
        found: String,
        /// The required socket type.
        expected: &'static str,
    },
    /// The peer rejected the handshake.
    #[error("the peer rejected the connection: {0}")]
    Rejected(String),
    /// The peer violated the protocol.
    #[error("the peer violated the ZMTP protocol: {0}")]
    Malformed(&'static str),
    /// A message is too large even to be skipped.
    #[error("a frame claims {claimed} bytes; the connection is closed at more than {limit} bytes per message")]
    FrameTooLong {
        /// Length in the frame's header, in bytes.
        claimed: u64,
        /// Maximum size of a message in bytes.
        limit: u64,
    },
    /// The peer didn't respond in time; the timeout is in milliseconds.
    #[error("no response within {0} ms")]
    Timeout(u64),
}
