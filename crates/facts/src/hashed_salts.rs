//! Keeps the blocks of different salts apart on an engine whose KV events name no salt.
//!
//! The salt seeds the engine's block hashes, so the hash of a prompt's first block can stand for it. An agent reads that hash in the
//! event, and a router computes it from the request. So agents need no salts, and a replay of old events gives the same keys.

use sha2::{Digest, Sha256};

/// How an engine hashes a prompt's first block: SHA-256 of a root and of the tokens in little-endian order. Events have the first 8
/// bytes, in big-endian order.
#[derive(Debug)]
pub struct HashedSalts {
    /// The root of a salt, which is empty for a request without one.
    pub(crate) root: fn(&str) -> [u8; 32],
    /// The bytes that are hashed of each token.
    pub(crate) token_bytes: usize,
    /// The same in earlier releases. Only their unsalted blocks are found.
    pub(crate) earlier_token_bytes: &'static [usize],
}

impl HashedSalts {
    /// The salt in the block keys of a chain whose first `block` has this `hash`; `None` for an unsalted chain.
    #[must_use]
    pub fn of_event(&self, hash: u64, block: &[u32]) -> Option<String> {
        let mut widths = std::iter::once(&self.token_bytes).chain(self.earlier_token_bytes);
        let is_unsalted = widths.any(|width| self.hash("", block, *width) == hash);
        (!is_unsalted).then(|| stand_in(hash))
    }

    /// The salt in the block keys of a request with this `salt` and this first `block`; `None` for an unsalted request.
    #[must_use]
    pub fn of_request(&self, salt: &str, block: &[u32]) -> Option<String> {
        (!salt.is_empty()).then(|| stand_in(self.hash(salt, block, self.token_bytes)))
    }

    fn hash(&self, salt: &str, block: &[u32], token_bytes: usize) -> u64 {
        let mut hasher = Sha256::new_with_prefix((self.root)(salt));
        for token in block {
            hasher.update(&u64::from(*token).to_le_bytes()[..token_bytes]);
        }
        let first = hasher.finalize().into_iter().take(8);
        first.fold(0, |number, byte| number << 8 | u64::from(byte))
    }
}

/// Agents and routers of all releases must write this in the same way.
fn stand_in(hash: u64) -> String {
    format!("first-block:{hash:016x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULE: HashedSalts = HashedSalts {
        root: |salt| Sha256::digest(salt).into(),
        token_bytes: 4,
        earlier_token_bytes: &[8],
    };

    #[test]
    fn event_and_request_agree_only_on_the_same_salt() {
        let block = [1, 2, 70_000];
        let of_event = |salt, width| RULE.of_event(RULE.hash(salt, &block, width), &block);
        assert_eq!(of_event("a", 4), RULE.of_request("a", &block));
        assert_ne!(of_event("a", 4), RULE.of_request("b", &block));
        assert_eq!(
            [of_event("", 4), of_event("", 8), RULE.of_request("", &block)],
            [None, None, None]
        );
        assert_eq!(
            RULE.of_event(0xab, &block).as_deref(),
            Some("first-block:00000000000000ab")
        );
    }
}
