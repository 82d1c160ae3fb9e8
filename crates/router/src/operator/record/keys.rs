//! Turns hashes into ids that reveal nothing without the recording's key.

use siphasher::sip::SipHasher24;

/// Ids have 53 bits, which every JSON reader keeps.
const ID_MASK: u64 = (1 << 53) - 1;

pub(super) fn keyed(key: &SipHasher24, value: u64, position: usize) -> u64 {
    key.hash([value.to_le_bytes(), (position as u64).to_le_bytes()].as_flattened()) & ID_MASK
}
