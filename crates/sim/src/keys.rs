//! The keys of a version, as sets of bits.

/// The keys that a version admits, and those that it remembers as revoked.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct Keys {
    pub(crate) valid: u128,
    pub(crate) revoked: u128,
}

impl Keys {
    pub(crate) fn encode(self) -> Vec<u8> {
        [self.valid.to_le_bytes(), self.revoked.to_le_bytes()].concat()
    }

    /// `None` for bytes that no apply has made.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let ([valid, revoked], []) = bytes.as_chunks() else {
            return None;
        };
        Some(Self {
            valid: u128::from_le_bytes(*valid),
            revoked: u128::from_le_bytes(*revoked),
        })
    }

    /// The keys after an apply of a `file`; `None` if the file has a revoked key.
    pub(crate) fn after(self, file: u128) -> Option<Self> {
        (file & self.revoked == 0).then_some(Self {
            valid: file,
            revoked: self.revoked | (self.valid & !file),
        })
    }
}
