//! Binary formats of commands (in the log and the feed) and of snapshots.
//!
//! Both formats start with a version. Numbers are LEB128 varints, keys are 8 little-endian bytes, and strings have a
//! length prefix. Decoders accept untrusted input: they check every length before allocating memory, and validate the
//! decoded values.

mod command;
mod events;
mod operations;
mod registry;
mod snapshot;
mod wire;

pub use command::{
    BATCHES_MAX, COMMAND_VERSION, KEYS_PER_STORE_MAX, OPS_PER_BATCH_MAX, check_supported, decode_command,
    encode_command, encode_command_into,
};
pub(crate) use registry::registry_digest;
pub use snapshot::{SNAPSHOT_VERSION, decode_snapshot, encode_snapshot};
pub use wire::DecodeError;
pub(crate) use wire::{Decoder, Encoder};
