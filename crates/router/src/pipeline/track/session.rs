//! The session of a request, as operators see it.

use std::fmt;

use sha2::{Digest, Sha256};

/// The first 64 bits of the SHA-256 of a session's id. The id itself may be anything, and is never kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SessionHash([u8; 8]);

impl SessionHash {
    pub(crate) fn of(id: &[u8]) -> Self {
        let digest = Sha256::digest(id);
        Self(std::array::from_fn(|at| digest[at]))
    }

    /// The hash that was written as `text`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        hex::FromHex::from_hex(text).ok().map(Self)
    }
}

impl fmt::Display for SessionHash {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", u64::from_be_bytes(self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_is_the_start_of_what_sha256sum_prints() {
        let hash = SessionHash::of(b"abc");
        assert_eq!(hash.to_string(), "ba7816bf8f01cfea");
        assert_eq!(SessionHash::parse("ba7816bf8f01cfea"), Some(hash));
        assert_eq!(SessionHash::parse("abc"), None);
    }
}
