//! Where TensorRT-LLM obeys `cache_salt`, and how the salt enters its block hashes.

use sha2::{Digest, Sha256};

use crate::dialect::{OtherSalt, SaltRules};
use crate::hashed_salts::HashedSalts;
use crate::salted_paths::SaltedPaths;

pub(super) const RULES: SaltRules = SaltRules {
    obeyed: &[],
    // `chat_harmony`, the handler for gpt-oss, drops the salt.
    obeyed_by_most_models: SaltedPaths::listed(&["/v1/chat/completions"]),
    of_rust_front: None,
    in_events_since: [0; 3],
    reload_keeps_blocks: true,
    assumed_release: [1, 4, 0],
    at_other_paths: OtherSalt::Unused,
    rejected_at: &["/v1/completions", "/v1/embeddings"],
    in_hashes: Some(&HASHES),
};

/// `tokenIdExt.h` has the width of a token.
const HASHES: HashedSalts = HashedSalts {
    root,
    token_bytes: 4,
    earlier_token_bytes: &[8],
};

/// The bit in the root's first byte that announces a salt (`blockRadixTree.cpp`).
const HAS_SALT: u8 = 2;

/// The root of a request without an adapter. The salt's id is the start of its digest (`kv_cache_hash.py`).
fn root(salt: &str) -> [u8; 32] {
    if salt.is_empty() {
        return Sha256::digest([0]).into();
    }
    let id = &Sha256::digest(salt)[..8];
    Sha256::new_with_prefix([HAS_SALT]).chain_update(id).finalize().into()
}
