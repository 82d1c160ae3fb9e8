//! The record of the revision whose files a folder has for a pool.
//!
//! File names don't identify the weights. So the agent of the first engine writes this record into the folder, and nobody changes it. It
//! outlives engines and agents, and lets an agent report the files of other hosts' engines.

use std::io::{self, ErrorKind};

use cairn_blocks::FileHash;
use cairn_index::{EngineType, Revision};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::names::{self, OWNER_PREFIX};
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
}

impl Owner {
    /// The record for an engine of this pool; `None` if Cairn knows nothing of the engine's caches.
    pub(crate) fn of(facts: &EngineFacts, pool: &str) -> Option<Self> {
        let hash = match facts.engine_type {
            EngineType::Vllm => facts.settings.cache.hash_algorithm.as_deref().unwrap_or("sha256"),
            EngineType::Sglang => "sglang",
        };
        (!facts.is_generic).then(|| Self {
            version: VERSION,
            pool: pool.to_owned(),
            revision: facts.revision.to_string(),
            models: facts.models.clone(),
            model_root: facts.model_root.clone(),
            hash: hash.to_owned(),
            block_size: facts.block_size,
        })
    }

    pub(super) fn read(root: &Handle, path: &str) -> io::Result<Self> {
        let owner: Self = serde_json::from_slice(&root.read(path, BYTES_MAX)?)?;
        if owner.version != VERSION {
            return Err(io::Error::other(format!("its version {} is unknown", owner.version)));
        }
        Ok(owner)
    }

    /// Records the engines as the owner of their folder, unless it has one. Engines create that folder when they start. Those without
    /// a folder of their revision's name are taken to write to the root.
    pub(super) fn claim(&self, root: &Handle) -> io::Result<()> {
        let exists = |name: &&str| names::is_folder(name) && root.directory(name).is_ok();
        let folder = Revision::name_in(&self.revision).filter(exists).unwrap_or_default();
        let name = format!("{OWNER_PREFIX}{:016x}", xxh3_64(self.pool.as_bytes()));
        match root.directory(folder)?.create(&name, &serde_json::to_vec(self)?) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            result => result,
        }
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

    /// Whether the `model_name` in vLLM's `config.json` is the engines' model. Without network access, vLLM replaces a repository's name
    /// by its directory in Hugging Face's cache.
    pub(super) fn is_vllm_of(&self, model: &str) -> bool {
        let is_same = |root: &str| {
            model.trim_end_matches('/') == root.trim_end_matches('/')
                || model.contains(&format!("/models--{}/", root.replace('/', "--")))
        };
        self.hash != "sglang" && self.model_root.as_deref().is_some_and(is_same)
    }
}
