//! Rules for engines that don't simply reuse the longest cached prefix.

use std::fmt;

/// Which part of a cached prefix an engine reuses.
///
/// The rule is registered as parameters of the engine's type, such as `vllm; recomputes=16; sparse`. Releases ignore
/// unknown parameters, so that nodes of two releases can run side by side.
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

const RECOMPUTES: &str = "recomputes";
const SPARSE: &str = "sparse";
const SPARSE_TIERS: &str = "sparse_tiers";
const UNIT: &str = "unit";
const END_TOKENS: &str = "end_tokens";
const CHECKS_HITS: &str = "checks_hits";
const INEXACT: &str = "inexact";
const NAMED_TOKENS: &str = "named_tokens";

/// Names and values of the parameters of an engine's type.
fn parameters(kind: &str) -> impl Iterator<Item = (&str, &str)> {
    let parts = kind.split(';').skip(1).map(str::trim);
    parts.map(|part| part.split_once('=').unwrap_or((part, "")))
}

impl ReuseRule {
    /// Reads the parameters of an engine's type. Ignores unknown parameters.
    #[must_use]
    pub fn from_engine_kind(kind: &str) -> Self {
        let mut rule = Self::default();
        for (name, value) in parameters(kind) {
            match name {
                SPARSE => rule.sparse = true,
                SPARSE_TIERS => rule.sparse_tiers = true,
                CHECKS_HITS => rule.checks_hits = true,
                RECOMPUTES => rule.recomputed_tokens = value.parse().unwrap_or(0),
                UNIT => rule.unit = value.parse().unwrap_or(0),
                END_TOKENS => rule.end_tokens = value.parse().unwrap_or(0),
                _ => {}
            }
        }
        rule
    }
}

impl fmt::Display for ReuseRule {
    /// Writes the parameters as a suffix of an engine's type.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let numbers = [
            (RECOMPUTES, self.recomputed_tokens),
            (UNIT, self.unit),
            (END_TOKENS, self.end_tokens),
        ];
        for (name, tokens) in numbers.into_iter().filter(|(_, tokens)| *tokens > 0) {
            write!(f, "; {name}={tokens}")?;
        }
        let flags = [
            (SPARSE, self.sparse),
            (SPARSE_TIERS, self.sparse_tiers),
            (CHECKS_HITS, self.checks_hits),
        ];
        let mut set = flags.into_iter().filter(|(_, is_set)| *is_set);
        set.try_for_each(|(name, _)| write!(f, "; {name}"))
    }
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
    const NAMED: [(&str, Self); 7] = [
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

/// What operators should know about an engine's cache. The notes are registered like a [`ReuseRule`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CacheNotes {
    /// Why the worker is [`crate::DegradedReason::Hybrid`].
    pub inexact: Option<Inexact>,
    /// The GPU cache size that the engine reports, in tokens. Set only if the agent has corrected that size.
    pub named_tokens: Option<u64>,
}

impl CacheNotes {
    /// Reads the parameters of an engine's type.
    #[must_use]
    pub fn from_engine_kind(kind: &str) -> Self {
        let value = |wanted| parameters(kind).find_map(|(name, value)| (name == wanted).then_some(value));
        Self {
            inexact: value(INEXACT).and_then(Inexact::from_name),
            named_tokens: value(NAMED_TOKENS).and_then(|tokens| tokens.parse().ok()),
        }
    }
}

impl fmt::Display for CacheNotes {
    /// Writes the parameters as a suffix of an engine's type.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(cause) = &self.inexact {
            write!(f, "; {INEXACT}={}", cause.name())?;
        }
        match self.named_tokens {
            Some(tokens) => write!(f, "; {NAMED_TOKENS}={tokens}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::EngineType;

    #[test]
    fn rule_is_read_from_the_type_that_it_was_written_to() {
        for bits in 0..64 {
            let bit = |at: u32| bits >> at & 1;
            let rule = ReuseRule {
                recomputed_tokens: 16 * bit(0),
                sparse: bit(1) > 0,
                sparse_tiers: bit(2) > 0,
                unit: 32 * bit(3),
                end_tokens: 64 * bit(4),
                checks_hits: bit(5) > 0,
            };
            let kind = format!("sglang{rule}");
            assert_eq!(ReuseRule::from_engine_kind(&kind), rule, "{kind}");
            assert_eq!(EngineType::from_name(&kind), EngineType::Sglang, "{kind}");
        }
        let odd = "vllm; later=1; recomputes=many;;sparse";
        assert!(ReuseRule::from_engine_kind(odd).sparse);
        assert_eq!(ReuseRule::from_engine_kind(odd).recomputed_tokens, 0);
    }

    #[test]
    fn notes_are_read_back_and_kinds_add_no_parameters() {
        let hostile = Inexact::unknown_group("new; leaving\u{1b}");
        assert_eq!(hostile.name(), "unknown_group:newleaving");
        for cause in Inexact::NAMED.map(|(_, cause)| cause).into_iter().chain([hostile]) {
            let notes = CacheNotes {
                inexact: Some(cause),
                named_tokens: Some(32_000),
            };
            assert_eq!(CacheNotes::from_engine_kind(&format!("vllm{notes}; sparse")), notes);
        }
        let later = CacheNotes::from_engine_kind("vllm; inexact=later");
        assert_eq!(later, CacheNotes::default());
    }
}
