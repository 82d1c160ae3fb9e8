//! Random numbers and hashes as pure functions of a seed, so that a recorded decision can be repeated.

pub(crate) use cairn_numbers::mix;

/// A random number for the pair (`seed`, `item`), practically independent of those for other pairs.
#[must_use]
pub(crate) const fn hash_pair(seed: u64, item: u64) -> u64 {
    mix(mix(seed) ^ item)
}

/// Hash of `data` under a seed: FNV-1a in steps of 8 bytes, finished with [`mix`]. The hash must never change, because
/// affinity keys would then map to other workers.
#[must_use]
pub(crate) fn hash_bytes(seed: u64, data: &[u8]) -> u64 {
    let mut state = mix(seed ^ data.len() as u64);
    let (words, rest) = data.as_chunks();
    for word in words {
        state = (state ^ u64::from_le_bytes(*word)).wrapping_mul(0x9fb2_1c65_1e98_df25);
        state ^= state >> 29;
    }
    let mut word = [0u8; 8];
    word[..rest.len()].copy_from_slice(rest);
    mix(state ^ u64::from_le_bytes(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_depends_on_seed_and_every_byte() {
        let text = b"a system prompt that many requests share";
        assert_eq!(hash_bytes(7, text), hash_bytes(7, text));
        assert_ne!(hash_bytes(7, text), hash_bytes(8, text));
        for i in 0..text.len() {
            let mut other = text.to_vec();
            other[i] ^= 1;
            assert_ne!(hash_bytes(7, text), hash_bytes(7, &other));
            assert_ne!(hash_bytes(7, text), hash_bytes(7, &text[..i]));
        }
    }
}
