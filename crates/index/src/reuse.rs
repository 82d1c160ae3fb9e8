//! Rules for engines that don't simply reuse the longest cached prefix.

/// Which part of a cached prefix an engine reuses.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReuseRule {
    /// Tokens at the end of a cached prefix that the engine computes again: one block if vLLM speculates with EAGLE or
    /// MTP, else 0.
    pub recomputed_tokens: u32,
    /// The GPU holder has only the blocks at which a hit can end, and each such block stands for its whole prefix.
    /// Applies to models with window or state layers.
    pub sparse: bool,
    /// Like `sparse`, for the worker's own holders outside of the GPU.
    pub sparse_tiers: bool,
    /// Granularity of GPU hits, in tokens; 0 if the holder's fetch unit applies.
    pub unit: u32,
    /// Length in tokens of the prompt suffix whose keys the agent needs; 0 for none.
    pub end_tokens: u32,
    /// Whether the agent needs the suffix keys together with the response's cached token count, rather than when the
    /// request is sent.
    pub checks_hits: bool,
}

/// Why the hits of a worker with several cache groups aren't known exactly.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Inexact {
    /// The engine has a group of this kind, whose rule Cairn doesn't know.
    UnknownGroup(Box<str>),
    /// The engine's events don't say what a group needs.
    UndescribedGroup,
    /// No group keeps all blocks of a prompt.
    NoFullAttention,
    /// The engine computes the last block of each hit again, and the groups differ in what that means.
    DroppedBlock,
    /// The engine's events omit states or windows.
    HiddenStates,
    /// A KV connector doesn't say which groups are stored.
    Connector,
    /// The engine's hits can end inside of the pool's blocks.
    BlockSize,
    /// Whether a hit needs the blocks of a window group depends on the request, as with a DFlash or DSpark drafter.
    OptionalWindow,
}

/// Longest name of a kind of group that is shown.
const KIND_BYTES_MAX: usize = 48;
const UNKNOWN_GROUP: &str = "unknown_group:";

impl Inexact {
    pub(crate) const NAMED: [(&str, Self); 7] = [
        ("undescribed_group", Self::UndescribedGroup),
        ("no_full_attention", Self::NoFullAttention),
        ("dropped_block", Self::DroppedBlock),
        ("hidden_states", Self::HiddenStates),
        ("connector", Self::Connector),
        ("block_size", Self::BlockSize),
        ("optional_window", Self::OptionalWindow),
    ];

    /// The cause for an unknown `kind` of group, as named by the engine. Keeps only characters that are safe in a
    /// parameter and on a terminal.
    #[must_use]
    pub fn unknown_group(kind: &str) -> Self {
        let safe = kind.chars().filter(|c| c.is_ascii_alphanumeric() || *c == '_');
        Self::UnknownGroup(safe.take(KIND_BYTES_MAX).collect::<String>().into())
    }

    /// Reads what [`Inexact::name`] gives. `None` for the names of later releases.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        let named = Self::NAMED.into_iter().find(|(known, _)| *known == name);
        let unknown = || name.strip_prefix(UNKNOWN_GROUP).map(Self::unknown_group);
        named.map(|(_, cause)| cause).or_else(unknown)
    }

    /// The name in the status and in a registration.
    #[must_use]
    pub fn name(&self) -> String {
        if let Self::UnknownGroup(kind) = self {
            return format!("{UNKNOWN_GROUP}{kind}");
        }
        let named = Self::NAMED.into_iter().find(|(_, cause)| cause == self);
        named.map_or("", |(name, _)| name).to_owned()
    }
}

/// What operators should know about an engine's cache.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CacheNotes {
    /// Why the worker is [`crate::DegradedReason::Hybrid`].
    pub inexact: Option<Inexact>,
    /// The GPU cache size that the engine reports, in tokens. Set only if the agent has corrected that size.
    pub named_tokens: Option<u64>,
}
