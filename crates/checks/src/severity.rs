//! How bad a finding is.

/// How bad a finding is. The worst is first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    /// Requests fail, or will fail with the next fault.
    Error,
    /// Requests are slower than necessary, because cached prefixes aren't found or not used.
    Warning,
    /// Costs nothing at the moment.
    Note,
}

impl Severity {
    /// Name in the output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Note => "note",
        }
    }

    /// Whether the fault costs requests or cache hits.
    #[must_use]
    pub fn is_costly(self) -> bool {
        match self {
            Self::Error | Self::Warning => true,
            Self::Note => false,
        }
    }
}
