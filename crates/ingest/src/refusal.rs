//! Reasons why an engine's event is rejected in whole or in part, and how often each occurred.

/// Why an event was rejected, in whole or in part.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum RefusalReason {
    /// The bytes aren't msgpack, or end too early.
    Malformed,
    /// The message isn't `[ts, [events], rank?]`.
    NotABatch,
    /// Values are nested more deeply than in any engine's messages.
    TooDeep,
    /// A message, string, list or chain exceeds its limit.
    TooLarge,
    /// An event type that Cairn doesn't know. Only that event is skipped.
    UnknownTag,
    /// A required field is missing.
    MissingField,
    /// A field has the wrong type, or a value out of range.
    BadField,
    /// A storage medium that Cairn doesn't know.
    UnknownMedium,
    /// The number of tokens isn't the block size times the number of hashes.
    Shape,
    /// An event contains a hash twice.
    DuplicateHash,
    /// The parent block is unknown. The event's blocks wait in the quarantine.
    UnknownParent,
    /// Several blocks have the parent's hash.
    AmbiguousParent,
    /// A block without tokens was dropped from the full quarantine before an event described it.
    Unresolved,
    /// A removal of an unknown hash.
    UnknownHash,
    /// A removal of a hash that several blocks have. Each such block loses a copy.
    AmbiguousRemoval,
    /// Another block of this worker already has the hash.
    Collision,
    /// The quarantine was full, so the oldest block with an unknown parent was dropped.
    QuarantineFull,
    /// The mirror is full, so blocks are left out.
    MirrorFull,
    /// The source is registered without this tier.
    NoHolder,
    /// The message was applied before.
    Duplicate,
    /// The buffer for live messages during a replay is full.
    BufferFull,
}

impl RefusalReason {
    /// All reasons, for metrics.
    pub const ALL: [Self; 21] = [
        Self::Malformed,
        Self::NotABatch,
        Self::TooDeep,
        Self::TooLarge,
        Self::UnknownTag,
        Self::MissingField,
        Self::BadField,
        Self::UnknownMedium,
        Self::Shape,
        Self::DuplicateHash,
        Self::UnknownParent,
        Self::AmbiguousParent,
        Self::Unresolved,
        Self::UnknownHash,
        Self::AmbiguousRemoval,
        Self::Collision,
        Self::QuarantineFull,
        Self::MirrorFull,
        Self::NoHolder,
        Self::Duplicate,
        Self::BufferFull,
    ];

    /// Label value for metrics and logs.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::NotABatch => "not_a_batch",
            Self::TooDeep => "too_deep",
            Self::TooLarge => "too_large",
            Self::UnknownTag => "unknown_tag",
            Self::MissingField => "missing_field",
            Self::BadField => "bad_field",
            Self::UnknownMedium => "unknown_medium",
            Self::Shape => "shape",
            Self::DuplicateHash => "duplicate_hash",
            Self::UnknownParent => "unknown_parent",
            Self::AmbiguousParent => "ambiguous_parent",
            Self::Unresolved => "unresolved",
            Self::UnknownHash => "unknown_hash",
            Self::AmbiguousRemoval => "ambiguous_removal",
            Self::Collision => "collision",
            Self::QuarantineFull => "quarantine_full",
            Self::MirrorFull => "mirror_full",
            Self::NoHolder => "no_holder",
            Self::Duplicate => "duplicate",
            Self::BufferFull => "buffer_full",
        }
    }

    /// Position in [`RefusalReason::ALL`].
    const fn index(self) -> usize {
        self as usize
    }
}

/// Number of rejections by reason.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RefusalCounts([u64; RefusalReason::ALL.len()]);

impl RefusalCounts {
    /// Adds one.
    pub fn add(&mut self, reason: RefusalReason) {
        self.add_many(reason, 1);
    }

    /// Adds `n`.
    pub fn add_many(&mut self, reason: RefusalReason, n: u64) {
        self.0[reason.index()] = self.0[reason.index()].saturating_add(n);
    }

    /// The count of one reason.
    #[must_use]
    pub fn get(&self, reason: RefusalReason) -> u64 {
        self.0[reason.index()]
    }

    /// Every reason with its count.
    pub fn iter(&self) -> impl Iterator<Item = (RefusalReason, u64)> + '_ {
        RefusalReason::ALL.iter().map(|r| (*r, self.get(*r)))
    }
}
