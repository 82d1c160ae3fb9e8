//! Size limits of messages. Senders split data to stay within the limits, and receivers reject larger messages.

/// Longest name, URL or path in bytes.
pub const NAME_BYTES_MAX: usize = 1024;
/// Maximum number of model names and aliases of a pool.
pub const MODELS_MAX: usize = 64;
/// Maximum number of adapters of a worker.
pub const ADAPTERS_MAX: usize = 1024;
/// Maximum number of holders of a source: allows several caches of each tier.
pub const HOLDERS_MAX: usize = 16;
/// Maximum number of operations of a batch. Together with [`BATCH_KEYS_MAX`], this keeps an encoded batch below 256
/// KiB, the largest log entry.
pub const BATCH_OPS_MAX: usize = 2048;
/// Maximum number of block keys of a batch, over all stores. The keys take up to half of the largest log entry.
pub const BATCH_KEYS_MAX: usize = 16_384;
/// Maximum number of batches in a push message.
pub const PUSH_BATCHES_MAX: usize = 256;
/// Maximum number of lease renewals in a push message. An agent renews the leases of all ranks on its host.
pub const PUSH_RENEWALS_MAX: usize = 4096;
/// Maximum number of sources in an audit request.
pub const AUDIT_SOURCES_MAX: usize = 4096;
/// Maximum number of keys in an overlap request: two million tokens in blocks of 16.
pub const OVERLAP_KEYS_MAX: usize = 131_072;
/// Maximum number of load reports and reservations in a message.
pub const SOFT_FRAMES_MAX: usize = 4096;
/// Maximum number of workers in a router's frame.
pub const RESERVATIONS_MAX: usize = 16_384;
/// Maximum number of speculative prefixes in a router's frame.
pub const PREFIXES_MAX: usize = 4096;
/// Hand-overs in one router frame.
pub const HAND_OVERS_MAX: usize = 4096;
/// Pools with waiting requests in one router frame.
pub const QUEUES_MAX: usize = 1024;
/// Loads of priority classes in one router frame.
pub const CLASS_LOADS_MAX: usize = 4096;
/// Turns in one router frame.
pub const TURNS_MAX: usize = 4096;
/// Numbers in the harm of one reservation.
pub const HARMS_MAX: usize = 32;
/// Classes in the slack of one reservation.
pub const SLACK_CLASSES_MAX: usize = 64;
/// Sizes of media in one router frame.
pub const MEDIA_SIZES_MAX: usize = 4096;
/// Deaths in one router frame.
pub const DEATHS_MAX: usize = 4096;
/// Adapters in one load report.
pub const RUNNING_ADAPTERS_MAX: usize = 256;
/// Bytes of a router's notes.
pub const NOTES_BYTES_MAX: usize = 1 << 20;
/// Maximum number of keys in a router's frame, over all speculative prefixes.
pub const PREFIX_KEYS_MAX: usize = 65_536;
/// Maximum number of keys in a report of reused blocks: 262,144 tokens in blocks of 16.
pub const REUSED_KEYS_MAX: usize = 16_384;
/// Longest time to live of a speculative prefix, in milliseconds.
pub const PREFIX_TTL_MS_MAX: u32 = 60_000;
/// Largest gRPC message that is decoded, in bytes. Push messages and feed frames are much smaller.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// Size of a chunk in a snapshot stream, in bytes.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;
