//! Reads the namespace of a chain and the media of the blocks from an event's adapter, salt and extra keys.

use cairn_blocks::{BlockKey, Namespace, without_run};

use super::Mirror;
use crate::{ExtraValue, Stored};

/// Hexadecimal digits of a SHA-256 or BLAKE3 hash, by which engines identify media.
const CONTENT_HASH_DIGITS: usize = 64;

impl Mirror {
    /// Key of the root above an event's chain.
    pub(super) fn root_key(&self, stored: &Stored) -> BlockKey {
        let numbered = match (&stored.adapter, stored.lora_id) {
            (None, Some(id)) if id != 0 => Some(format!("#{id}")),
            (None | Some(_), _) => None,
        };
        let adapter = stored.adapter.as_deref().or(numbered.as_deref()).unwrap_or("");
        self.namespace_root(adapter, self.salt(stored).unwrap_or(""))
    }

    pub(super) fn namespace_root(&self, adapter: &str, salt: &str) -> BlockKey {
        Namespace {
            seed: self.config.seed,
            pool: &self.config.pool,
            block_size: self.config.block_size,
            adapter,
            salt: without_run(salt),
        }
        .root()
    }

    /// The salt of a chain, if the event has a salt.
    ///
    /// SGLang sends the salt in a separate field. vLLM sends the salt as the last extra key of a prompt's first block,
    /// where the salt looks like the identity of a medium that starts in that block. In a pool without media, such a
    /// key is the salt. In a pool with media, the key is the salt unless it looks like a content hash or appears in the
    /// next block as well.
    fn salt<'a>(&self, stored: &'a Stored) -> Option<&'a str> {
        if let Some(salt) = stored.cache_salt.as_deref() {
            return Some(salt);
        }
        if stored.parent.is_some() {
            return None;
        }
        let first = stored.extra_keys.first().filter(|e| e.block == 0)?;
        let last = first.values.iter().rev().find_map(|value| match value {
            ExtraValue::Bare(text) if stored.adapter.as_deref() != Some(text) => Some(text.as_ref()),
            ExtraValue::Bare(_) | ExtraValue::Tuple(_) => None,
        })?;
        if self.config.multimodal {
            let is_hash = last.len() == CONTENT_HASH_DIGITS && last.bytes().all(|b| b.is_ascii_hexdigit());
            let is_repeated = stored
                .extra_keys
                .get(1)
                .is_some_and(|e| e.block == 1 && e.values.iter().any(|v| v.text() == last));
            if is_hash || is_repeated {
                return None;
            }
        }
        Some(last)
    }

    /// Multimodal identities of one block of an event: the extra keys without adapter and salt.
    pub(super) fn identities<'a>(&self, stored: &'a Stored, block: usize) -> Vec<&'a str> {
        let Ok(at) = stored.extra_keys.binary_search_by_key(&block, |e| e.block as usize) else {
            return Vec::new();
        };
        let extra = &stored.extra_keys[at];
        let salt = if block == 0 { self.salt(stored) } else { None };
        extra
            .values
            .iter()
            .filter(|value| match value {
                ExtraValue::Bare(text) => stored.adapter.as_deref() != Some(text) && salt != Some(text.as_ref()),
                ExtraValue::Tuple(_) => true,
            })
            .map(ExtraValue::text)
            .collect()
    }
}
