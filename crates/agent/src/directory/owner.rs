//! The record of the revision whose files a folder has for a pool.
//!
//! File names don't identify the weights. So the agent of the first engine writes this record into the folder, and nobody changes it. It
//! outlives engines and agents, and lets an agent report the files of other hosts' engines. A second record has the pool's latest engines
//! that use the folder under a salt.

use std::io;

use cairn_blocks::FileHash;
use cairn_facts::{FileKind, dialect};
use cairn_index::Revision;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::names::{OWNER_PREFIX, SALTED_PREFIX};
use super::root::Handle;
use crate::discovery::EngineFacts;

/// The revision of files whose writer is unknown. No engine has it.
pub const UNKNOWN_REVISION: &str = "unknown";
const VERSION: u32 = 1;
const BYTES_MAX: u64 = 1 << 20;

/// The engines that write to a folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    version: u32,
    pub(super) pool: String,
    pub(super) revision: String,
    /// The served names.
    pub(super) models: Vec<String>,
    /// The value of `--model`.
    pub(super) model_root: Option<String>,
    /// `sglang`, or vLLM's `--prefix-caching-hash-algo`.
    pub(super) hash: String,
    pub(super) block_size: u32,
    /// Whether SGLang's hits need a state or a window at their end.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_states: bool,
}

impl Owner {
    /// The record for an engine of this pool; `None` if Cairn knows nothing of the engine's caches.
    pub(super) fn of(facts: &EngineFacts, pool: &str) -> Option<Self> {
        let hash = match dialect(facts.engine_type).files? {
            FileKind::BlockHashes => facts.settings.cache.hash_algorithm.as_deref().unwrap_or("sha256"),
            FileKind::PageHashes => "sglang",
        };
        Some(Self {
            version: VERSION,
            pool: pool.to_owned(),
            revision: facts.revision.to_string(),
            models: facts.models.clone(),
            model_root: facts.model_root.clone(),
            hash: hash.to_owned(),
            block_size: facts.block_size,
            has_states: facts.settings.cache.hides_states(),
        })
    }

    pub(super) fn read(root: &Handle, path: &str) -> io::Result<Self> {
        let owner: Self = serde_json::from_slice(&root.read(path, BYTES_MAX)?)?;
        if owner.version != VERSION {
            return Err(io::Error::other(format!("its version {} is unknown", owner.version)));
        }
        Ok(owner)
    }

    /// The name of the pool's record in a folder.
    pub(super) fn record_name(&self, is_salted: bool) -> String {
        let prefix = if is_salted { SALTED_PREFIX } else { OWNER_PREFIX };
        format!("{prefix}{:016x}", xxh3_64(self.pool.as_bytes()))
    }

    /// The salt that keeps the engines apart from all others.
    pub(super) fn salt(&self) -> u64 {
        Revision::parse(&self.revision).salt(&self.pool, None)
    }

    /// Whether both have the same weights, as far as Cairn knows.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        (&self.pool, &self.revision) == (&other.pool, &other.revision)
    }

    /// Whether the engines of both could load each other's files in one folder. vLLM's paths have only the model's path and shape, and
    /// SGLang's only the served name.
    pub(super) fn has_names_of(&self, other: &Self) -> bool {
        match (self.has_page_hashes(), other.has_page_hashes()) {
            (true, true) => self.models.iter().any(|name| other.serves(&name.replace('/', "-"))),
            (false, false) => match self.model_root.as_deref().zip(other.model_root.as_deref()) {
                Some((own, others)) => is_same_model(own, others) || is_same_model(others, own),
                None => true,
            },
            (true, false) | (false, true) => false,
        }
    }

    /// Whether the files are of [`FileKind::PageHashes`].
    pub(super) fn has_page_hashes(&self) -> bool {
        self.hash == "sglang"
    }

    /// Whether this is the model in the names of SGLang's files.
    pub(super) fn serves(&self, in_file: &str) -> bool {
        let in_name = |c| if c == '/' { '-' } else { c };
        self.models
            .iter()
            .any(|name| name.chars().map(in_name).eq(in_file.chars()))
    }

    /// The same pool, with a revision that no engine has.
    pub(super) fn without_revision(&self) -> Self {
        Self {
            revision: UNKNOWN_REVISION.to_owned(),
            ..self.clone()
        }
    }

    /// How the engines name files; `None` if routers can't compute the names.
    pub(super) fn file_hash(&self) -> Option<FileHash> {
        match self.hash.as_str() {
            "sha256" => Some(FileHash::VllmPickle),
            "sha256_cbor" => Some(FileHash::VllmCbor),
            "sglang" => Some(FileHash::Sglang),
            _ => None,
        }
    }

    /// Whether the `model_name` in vLLM's `config.json` is the engines' model. vLLM has its local copy there for a model in object storage.
    pub(super) fn is_vllm_of(&self, model: &str) -> bool {
        let is_copy = |root: &str| root.contains("://") && model.contains("/model_streamer/");
        let is_own = |root: &str| is_same_model(root, model) || is_copy(root);
        !self.has_page_hashes() && self.model_root.as_deref().is_some_and(is_own)
    }
}

/// Without network access, vLLM replaces a repository's name by its directory in Hugging Face's cache.
fn is_same_model(root: &str, model: &str) -> bool {
    model.trim_end_matches('/') == root.trim_end_matches('/')
        || model.contains(&format!("/models--{}/", root.replace('/', "--")))
}
