//! The only reader and writer of a registration's two strings, `engine_kind` and `bootstrap`.
//!
//! Each string has a head, and then parameters: `vllm; recomputes=16; sparse`. `docs/formats.md` lists them.

use std::fmt::Display;
use std::ops::Deref;
use std::sync::Arc;

use cairn_blocks::{ChunkRule, FileRule, InvalidChunkRule};

use super::{Caching, Description, PeerTier};
use crate::revision::plain;
use crate::{CacheNotes, Directory, EngineType, Inexact, Lockstep, ReuseRule};

const RECOMPUTES: &str = "recomputes";
const UNIT: &str = "unit";
const END_TOKENS: &str = "end_tokens";
const SPARSE: &str = "sparse";
const SPARSE_TIERS: &str = "sparse_tiers";
const CHECKS_HITS: &str = "checks_hits";
const INEXACT: &str = "inexact";
const NAMED_TOKENS: &str = "named_tokens";
const REVISION: &str = "revision";
const TRANSFER_DOMAIN: &str = "transfer_domain";
const SALT: &str = "salt";
const UNCACHED: &str = "uncached";
const STORE: &str = "store";
const MAY_STORE: &str = "may_store";
const HAS_DIRECTORY: &str = "directory";
const LAYOUT: &str = "layout";
const RUST_FRONT: &str = "rust_front";
const IGNORES_SALT: &str = "ignores_salt";
const UNINDEXED_STORE: &str = "unindexed_store";
const LOCKSTEP: &str = "lockstep";
const GROUP: &str = "group";
const FIRST_RANK: &str = "first_rank";
const STAGES: &str = "stages";
const FOLLOWERS: &str = "followers";
const PEER: &str = "peer";
const PEER_TIER: &str = "peer_tier";
const PEER_CHUNK: &str = "peer_chunk";
const POD: &str = "pod";
const LEAVING: &str = "leaving";
const LISTS_ENDS: &str = "lists_ends";

/// Begins the head of a directory's kind. The revision and the rule follow.
const DIRECTORY: &str = "directory of revision ";
/// The index accepts 1,024 bytes in a string. The rest is for the reuse rule, the notes and `leaving`.
const FOLLOWERS_END_MAX: usize = 896;

/// A [`Description`] together with its two strings. It is equal to another if the strings are.
///
/// Index nodes store and pass on the strings as they received them. The state's digest covers those bytes, so releases would
/// disagree if one dropped or reordered a parameter.
#[derive(Clone, Debug)]
pub struct Packed(Arc<Contents>);

#[derive(Debug)]
struct Contents {
    kind: String,
    bootstrap: Option<String>,
    description: Description,
    /// What the strings mean if the worker is a store.
    chunk_rule: Result<ChunkRule, InvalidChunkRule>,
    directory: Option<Directory>,
    lists_ends: bool,
}

impl Packed {
    /// Reads the strings of a registration. Unknown parameters and invalid values count as absent.
    #[must_use]
    pub fn parse(kind: impl Into<String>, bootstrap: Option<String>) -> Self {
        let kind = kind.into();
        let description = read(&kind, bootstrap.as_deref().unwrap_or_default());
        Self::new(kind, bootstrap, description)
    }

    /// A store of LMCache's chunks.
    #[must_use]
    pub fn of_chunks(rule: ChunkRule) -> Self {
        Self::parse(format!("lmcache; {rule}"), None)
    }

    /// The same for chunks that LMCache in an engine's process has written, whose names have no salt.
    #[must_use]
    pub fn of_unsalted_chunks(rule: ChunkRule) -> Self {
        Self::parse(format!("lmcache; {rule}"), Some(format!("; {IGNORES_SALT}")))
    }

    /// A directory of KV files. See [`crate::WorkerSpec::lists_ends`].
    #[must_use]
    pub fn of_directory(directory: Directory, lists_ends: bool) -> Self {
        let Directory { rule, revision } = directory;
        // Stored registrations have this form: a chunk rule of LMCache comes last.
        let kind = format!(
            "{DIRECTORY}{revision:016x}, {rule}; chunk={}; hash=blake3",
            rule.tokens()
        );
        Self::parse(kind, lists_ends.then(|| format!("; {LISTS_ENDS}")))
    }

    /// The string `engine_kind`.
    #[must_use]
    pub fn kind_text(&self) -> &str {
        &self.0.kind
    }

    /// The string `bootstrap`, which may hold parameters. The address is [`Description::bootstrap`].
    #[must_use]
    pub fn bootstrap_text(&self) -> Option<&str> {
        self.0.bootstrap.as_deref()
    }

    /// The directory that a store with these strings is.
    #[must_use]
    pub fn directory(&self) -> Option<Directory> {
        self.0.directory
    }

    pub(crate) fn chunk_rule(&self) -> Result<ChunkRule, InvalidChunkRule> {
        self.0.chunk_rule.clone()
    }

    pub(crate) fn lists_ends(&self) -> bool {
        self.0.lists_ends
    }

    fn new(kind: String, bootstrap: Option<String>, description: Description) -> Self {
        let (head, parameters) = split(&kind);
        let lists_ends = Parameters::of(bootstrap.as_deref().unwrap_or_default()).has(LISTS_ENDS);
        Self(Arc::new(Contents {
            chunk_rule: parameters.parse(),
            directory: read_directory(head),
            lists_ends,
            kind,
            bootstrap,
            description,
        }))
    }
}

impl Default for Packed {
    /// An engine of which nothing is known.
    fn default() -> Self {
        Description::new(EngineType::FALLBACK).pack()
    }
}

impl Deref for Packed {
    type Target = Description;

    fn deref(&self) -> &Description {
        &self.0.description
    }
}

impl PartialEq for Packed {
    fn eq(&self, other: &Self) -> bool {
        self.0.kind == other.0.kind && self.0.bootstrap == other.0.bootstrap
    }
}

impl Eq for Packed {}

impl Description {
    /// Writes the strings of an engine's worker.
    #[must_use]
    pub fn pack(self) -> Packed {
        let name = self.engine.registered_as().as_str();
        let cache = write_cache(self.reuse, &self.notes);
        let mut leaving = Writer::default();
        leaving.flag(LEAVING, self.is_leaving);
        let kind = format!("{name}{cache}{}{}", write_setup(&self, name.len()), leaving.0);
        Packed::new(kind, self.bootstrap.clone(), self)
    }
}

/// Parameters in the order of their writing.
#[derive(Default)]
struct Writer(String);

impl Writer {
    fn flag(&mut self, name: &str, is_set: bool) {
        if is_set {
            self.0.extend(["; ", name]);
        }
    }

    fn value(&mut self, name: &str, value: Option<impl Display>) {
        if let Some(value) = value {
            self.0.extend(["; ", name, "=", &value.to_string()]);
        }
    }
}

fn write_cache(reuse: ReuseRule, notes: &CacheNotes) -> String {
    let positive = |tokens: u32| (tokens > 0).then_some(tokens);
    let mut out = Writer::default();
    out.value(RECOMPUTES, positive(reuse.recomputed_tokens));
    out.value(UNIT, positive(reuse.unit));
    out.value(END_TOKENS, positive(reuse.end_tokens));
    out.flag(SPARSE, reuse.sparse);
    out.flag(SPARSE_TIERS, reuse.sparse_tiers);
    out.flag(CHECKS_HITS, reuse.checks_hits);
    out.value(INEXACT, notes.inexact.as_ref().map(Inexact::name));
    out.value(NAMED_TOKENS, notes.named_tokens);
    out.0
}

/// The parameters that follow a head of `head_bytes`.
fn write_setup(of: &Description, head_bytes: usize) -> String {
    let lockstep = &of.lockstep;
    let has_group = !lockstep.group.is_empty();
    let has_first_rank = lockstep.first_rank > 0 || (lockstep.is_numbered && has_group);
    let mut out = Writer::default();
    out.flag(EngineType::Generic.as_str(), of.engine == EngineType::Generic);
    out.value(REVISION, of.revision.as_ref());
    out.value(TRANSFER_DOMAIN, of.transfer_domain.as_ref());
    out.value(SALT, of.salt.map(|salt| format!("{salt:016x}")));
    out.value(POD, of.pod.map(|pod| format!("{pod:016x}")));
    out.flag(UNCACHED, of.caching.is_off);
    out.value(STORE, of.caching.store.map(|store| format!("{store:016x}")));
    out.flag(MAY_STORE, of.caching.may_have_store);
    out.flag(HAS_DIRECTORY, of.caching.has_directory);
    out.value(LAYOUT, of.caching.layout.map(|layout| format!("{layout:016x}")));
    out.flag(RUST_FRONT, of.has_rust_front);
    out.flag(IGNORES_SALT, of.caching.ignores_salt);
    out.flag(UNINDEXED_STORE, of.has_unindexed_store);
    out.value(LOCKSTEP, lockstep.is_on);
    out.value(GROUP, has_group.then(|| plain(&lockstep.group)));
    out.value(FIRST_RANK, has_first_rank.then_some(lockstep.first_rank));
    out.value(STAGES, (of.stages > 1).then_some(of.stages));
    out.value(PEER, of.peer_tier.address.as_ref());
    out.value(PEER_TIER, of.peer_tier.exists);
    out.value(PEER_CHUNK, of.peer_tier.chunk_tokens);
    for (at, address) in of.followers.iter().enumerate() {
        let part = match at {
            0 => format!("; {FOLLOWERS}={address}"),
            _ => format!(",{address}"),
        };
        if head_bytes + out.0.len() + part.len() > FOLLOWERS_END_MAX {
            break;
        }
        out.0 += &part;
    }
    out.0
}

/// The head of a string, and its parameters.
fn split(text: &str) -> (&str, &str) {
    text.split_once(';').unwrap_or((text, ""))
}

/// Names, and the values of those that have one.
struct Parameters<'a>(Vec<(&'a str, Option<&'a str>)>);

impl<'a> Parameters<'a> {
    fn of(text: &'a str) -> Self {
        let parts = text.split(';').skip(1).map(str::trim);
        let named = parts.map(|part| {
            part.split_once('=')
                .map_or((part, None), |(name, value)| (name, Some(value)))
        });
        Self(named.collect())
    }

    fn has(&self, flag: &str) -> bool {
        self.0.contains(&(flag, None))
    }

    fn values(&self, wanted: &'static str) -> impl Iterator<Item = &'a str> {
        self.0
            .iter()
            .filter(move |(name, _)| *name == wanted)
            .filter_map(|(_, value)| *value)
    }

    fn value(&self, name: &'static str) -> Option<&'a str> {
        self.values(name).next()
    }

    fn hexadecimal(&self, name: &'static str) -> Option<u64> {
        u64::from_str_radix(self.value(name)?, 16).ok()
    }

    fn parsed<T: std::str::FromStr>(&self, name: &'static str) -> Option<T> {
        self.value(name)?.parse().ok()
    }
}

fn read(kind: &str, bootstrap: &str) -> Description {
    let of_kind = Parameters::of(kind);
    let mut all = Parameters::of(kind);
    all.0.extend(Parameters::of(bootstrap).0);
    let first_rank = all.parsed(FIRST_RANK);
    let followers = all.values(FOLLOWERS).flat_map(|list| list.split(','));
    Description {
        engine: match EngineType::from_name(split(kind).0).unwrap_or(EngineType::FALLBACK) {
            EngineType::FALLBACK if of_kind.has(EngineType::Generic.as_str()) => EngineType::Generic,
            named => named,
        },
        has_rust_front: all.has(RUST_FRONT),
        bootstrap: Some(split(bootstrap).0.to_owned()).filter(|address| !address.is_empty()),
        peer_tier: PeerTier {
            address: all.parsed(PEER),
            exists: all.parsed(PEER_TIER),
            chunk_tokens: all.parsed(PEER_CHUNK),
        },
        reuse: read_reuse(&of_kind),
        notes: CacheNotes {
            inexact: of_kind.value(INEXACT).and_then(Inexact::from_name),
            named_tokens: of_kind.parsed(NAMED_TOKENS),
        },
        revision: all.parsed(REVISION),
        transfer_domain: all.parsed(TRANSFER_DOMAIN),
        salt: all.hexadecimal(SALT),
        caching: Caching {
            is_off: all.has(UNCACHED),
            store: all.hexadecimal(STORE),
            may_have_store: all.has(MAY_STORE),
            has_directory: all.has(HAS_DIRECTORY),
            layout: all.hexadecimal(LAYOUT),
            ignores_salt: all.has(IGNORES_SALT),
        },
        has_unindexed_store: all.has(UNINDEXED_STORE),
        lockstep: Lockstep {
            is_on: all.parsed(LOCKSTEP),
            group: all.parsed(GROUP).unwrap_or_default(),
            first_rank: first_rank.unwrap_or(0),
            is_numbered: first_rank.is_some(),
        },
        stages: all.parsed(STAGES).unwrap_or(1),
        followers: followers.filter_map(|address| address.parse().ok()).collect(),
        pod: all.hexadecimal(POD),
        is_leaving: of_kind.has(LEAVING),
    }
}

fn read_reuse(parameters: &Parameters<'_>) -> ReuseRule {
    let mut rule = ReuseRule::default();
    for (name, value) in &parameters.0 {
        let tokens = value.and_then(|value| value.parse().ok()).unwrap_or(0);
        match *name {
            SPARSE => rule.sparse = true,
            SPARSE_TIERS => rule.sparse_tiers = true,
            CHECKS_HITS => rule.checks_hits = true,
            RECOMPUTES => rule.recomputed_tokens = tokens,
            UNIT => rule.unit = tokens,
            END_TOKENS => rule.end_tokens = tokens,
            _ => {}
        }
    }
    rule
}

fn read_directory(head: &str) -> Option<Directory> {
    let (revision, rule) = head.strip_prefix(DIRECTORY)?.split_once(", ")?;
    Some(Directory {
        rule: FileRule::parse(rule)?,
        revision: u64::from_str_radix(revision, 16).ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_back(description: &Description) -> Description {
        let packed = description.clone().pack();
        read(packed.kind_text(), packed.bootstrap_text().unwrap_or_default())
    }

    #[test]
    fn every_family_and_rule_is_read_back() {
        for (engine, bits) in EngineType::ALL
            .into_iter()
            .flat_map(|engine| (0..64).map(move |bits| (engine, bits)))
        {
            let bit = |at: u32| bits >> at & 1;
            let mut description = Description::new(engine);
            description.reuse = ReuseRule {
                recomputed_tokens: 16 * bit(0),
                sparse: bit(1) > 0,
                sparse_tiers: bit(2) > 0,
                unit: 32 * bit(3),
                end_tokens: 64 * bit(4),
                checks_hits: bit(5) > 0,
            };
            description.caching = Caching {
                is_off: bit(0) > 0,
                store: (bit(1) > 0).then_some(0xab),
                may_have_store: bit(2) > 0,
                has_directory: bit(4) > 0,
                layout: (bit(5) > 0).then_some(0xcd),
                ignores_salt: bit(3) > 0,
            };
            description.has_unindexed_store = bit(4) > 0;
            description.has_rust_front = bit(5) > 0;
            description.stages = 2;
            assert_eq!(read_back(&description), description);
        }
    }

    #[test]
    fn notes_are_read_back_and_kinds_add_no_parameters() {
        let hostile = Inexact::unknown_group("new; leaving\u{1b}");
        assert_eq!(hostile.name(), "unknown_group:newleaving");
        for cause in Inexact::NAMED.map(|(_, cause)| cause).into_iter().chain([hostile]) {
            let mut description = Description::new(EngineType::Vllm);
            description.notes = CacheNotes {
                inexact: Some(cause),
                named_tokens: Some(32_000),
            };
            assert_eq!(read_back(&description), description);
        }
    }

    #[test]
    fn peer_address_is_a_parameter_besides_bootstrap() {
        let mut description = Description::new(EngineType::Vllm);
        description.bootstrap = Some("h:8998".into());
        description.peer_tier = PeerTier {
            address: Some("h:5710".into()),
            exists: Some(true),
            chunk_tokens: Some(256),
        };
        assert_eq!(read_back(&description), description);
        let packed = description.pack();
        assert_eq!(packed.kind_text(), "vllm; peer=h:5710; peer_tier=true; peer_chunk=256");
        assert_eq!(packed.bootstrap_text(), Some("h:8998"));
    }

    #[test]
    fn address_never_holds_parameters() {
        assert_eq!(read("sglang", "; lockstep=true").bootstrap, None);
        assert_eq!(read("sglang", "h:1; later").bootstrap.as_deref(), Some("h:1"));
    }
}
