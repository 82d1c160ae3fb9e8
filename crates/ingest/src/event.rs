//! KV cache events, independent of the engine's wire format.

use cairn_blocks::Token;
use xxhash_rust::xxh3::xxh3_64;

use crate::RefusalReason;

/// The engine's own hash of a block. The hash is opaque and only connects the events of one engine: hashes of different
/// engines are never compared.
///
/// Integers keep their bits. Byte strings are hashed to 64 bits, the width that engines use by default.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, PartialOrd, Ord)]
pub struct EngineHash(pub u64);

impl EngineHash {
    /// The hash with the bits of a signed integer.
    #[must_use]
    pub fn from_signed(hash: i64) -> Self {
        Self(u64::from_ne_bytes(hash.to_ne_bytes()))
    }

    /// The hash of a byte string of any length.
    #[must_use]
    pub fn from_bytes(hash: &[u8]) -> Self {
        Self(xxh3_64(hash))
    }
}

/// Where a copy is stored, according to the engine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum Medium {
    /// GPU memory, which is also the default for events without a medium.
    #[default]
    Gpu,
    /// CPU memory of the engine's host.
    Cpu,
    /// Storage beyond CPU memory: disk, file system, object store, or an external cache.
    Shared,
}

impl Medium {
    /// Parses the names that vLLM and SGLang use. `None` for others.
    #[must_use]
    pub fn parse(name: &[u8]) -> Option<Self> {
        const NAMES: [(&[u8], Medium); 11] = [
            (b"GPU", Medium::Gpu),
            (b"DEVICE", Medium::Gpu),
            (b"CPU", Medium::Cpu),
            (b"CPU_PINNED", Medium::Cpu),
            (b"HOST", Medium::Cpu),
            (b"STORAGE", Medium::Shared),
            (b"FS", Medium::Shared),
            (b"OBJ", Medium::Shared),
            (b"DISK", Medium::Shared),
            (b"EXTERNAL", Medium::Shared),
            (b"NVME", Medium::Shared),
        ];
        NAMES
            .iter()
            .find(|(known, _)| known.eq_ignore_ascii_case(name))
            .map(|(_, medium)| *medium)
    }
}

/// Kind of an event's cache group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum SpecKind {
    /// Missing, as in events of engines without cache groups.
    #[default]
    Unsaid,
    /// Keeps every block of a prefix: full, MLA or sink attention. Cairn tracks such a group.
    Full,
    /// Needs only a window of the newest tokens.
    Window,
    /// Keeps a state at some positions, from which a prompt can continue: Mamba and linear attention.
    State,
    /// Has other rules, belongs to encoder or cross attention, or is unknown to Cairn.
    Other,
}

impl SpecKind {
    /// Parses vLLM's names.
    #[must_use]
    pub fn parse(name: &[u8]) -> Self {
        match name {
            b"full_attention" | b"mla_attention" | b"sink_full_attention" => Self::Full,
            b"sliding_window" | b"sliding_window_mla" => Self::Window,
            b"mamba" => Self::State,
            _ => Self::Other,
        }
    }
}

/// One entry of a block's `extra_keys`.
#[derive(Clone, PartialEq, Eq, Hash)]
pub enum ExtraValue {
    /// A bare value: a salt, an adapter name or a multimodal identity. The wire format doesn't distinguish the three.
    Bare(Box<str>),
    /// The value of a tuple: a multimodal identity with an offset.
    Tuple(Box<str>),
}

impl ExtraValue {
    /// The value's text.
    #[must_use]
    pub fn text(&self) -> &str {
        match self {
            Self::Bare(text) | Self::Tuple(text) => text,
        }
    }
}

impl std::fmt::Debug for ExtraValue {
    /// Omits the text, which may be a salt.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Bare(_) => "Bare(..)",
            Self::Tuple(_) => "Tuple(..)",
        })
    }
}

/// The `extra_keys` of one block.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BlockExtra {
    /// Position of the block in the event.
    pub block: u32,
    /// Values in the engine's order.
    pub values: Vec<ExtraValue>,
}

/// The engine stored blocks.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Stored {
    /// One hash per block, in the order of the chain.
    pub hashes: Vec<EngineHash>,
    /// The parent of the first block; `None` at the start of a prompt.
    pub parent: Option<EngineHash>,
    /// Tokens of all blocks; empty if the engine omits them.
    pub tokens: Vec<Token>,
    /// Tokens in one engine block; 0 if the engine omits the tokens.
    pub block_size: u32,
    /// Where the copies are stored.
    pub medium: Medium,
    /// Adapter name.
    pub adapter: Option<Box<str>>,
    /// Adapter number, from engines that don't send the name.
    pub lora_id: Option<i64>,
    /// Extra keys, by ascending position. Blocks without extra keys have no entry.
    pub extra_keys: Vec<BlockExtra>,
    /// Whether the event has the `extra_keys` field. Events of outer tiers lack the field, and thus the salt.
    pub has_extra_keys: bool,
    /// Whether each hash also covers the tokens after its block, as with EAGLE and MTP. Equal blocks can then have
    /// several hashes.
    pub has_lookahead: bool,
    /// Cache group.
    pub group: Option<u32>,
    /// Kind of that group.
    pub spec_kind: SpecKind,
    /// The engine's name of the group's kind, for [`SpecKind::Other`].
    pub spec_name: Option<Box<str>>,
    /// Window of the group in tokens.
    pub sliding_window: Option<u32>,
    /// Cache salt, from engines that have a separate field (SGLang).
    pub cache_salt: Option<Box<str>>,
    /// Copies of each block after this event, if the engine sends the counts.
    pub remaining_copies: Option<Vec<u32>>,
}

impl std::fmt::Debug for Stored {
    /// Omits tokens, salts and extra keys.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stored")
            .field("hashes", &self.hashes.len())
            .field("tokens", &self.tokens.len())
            .field("block_size", &self.block_size)
            .field("medium", &self.medium)
            .field("group", &self.group)
            .field("spec_kind", &self.spec_kind)
            .finish_non_exhaustive()
    }
}

/// The engine removed one copy of each block.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Removed {
    /// Hashes in the engine's order.
    pub hashes: Vec<EngineHash>,
    /// Where the copies were stored.
    pub medium: Medium,
    /// Cache group.
    pub group: Option<u32>,
    /// Cache salt, if the event has a salt. The salt distinguishes equal hashes of two namespaces.
    pub cache_salt: Option<Box<str>>,
    /// Copies of each block after this event, if the engine sends the counts.
    pub remaining_copies: Option<Vec<u32>>,
}

impl std::fmt::Debug for Removed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Removed")
            .field("hashes", &self.hashes.len())
            .field("medium", &self.medium)
            .field("group", &self.group)
            .finish_non_exhaustive()
    }
}

/// A change of an engine's cache.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EngineEvent {
    /// Blocks were stored.
    Stored(Stored),
    /// Copies were removed.
    Removed(Removed),
    /// All blocks of the rank were removed, in every tier.
    Cleared,
}

/// One message of an engine, with all changes of one scheduler step.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct EventBatch {
    /// The engine's sequence number.
    pub seq: u64,
    /// Hash of the message's bytes. Another hash for a known `seq` means that the engine restarted.
    pub content: u64,
    /// When the engine created the message, in Unix seconds.
    pub ts: f64,
    /// Data-parallel rank in the message. The events belong to the rank of the connection, even if this field differs.
    pub rank: Option<u32>,
    /// The changes, in order.
    pub events: Vec<EngineEvent>,
    /// Why events were left out while the message was decoded.
    pub refused: Vec<RefusalReason>,
}

impl EventBatch {
    /// Approximate memory use, in tokens of 4 bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        let of = |event: &EngineEvent| match event {
            EngineEvent::Stored(stored) => stored.tokens.len() + 2 * stored.hashes.len(),
            EngineEvent::Removed(removed) => 2 * removed.hashes.len(),
            EngineEvent::Cleared => 1,
        };
        16 + self.events.iter().map(of).sum::<usize>()
    }
}
