//! Tells findings of routers apart.

use crate::v1::Finding;

impl Finding {
    /// Equal if several routers report the same fault.
    #[must_use]
    pub fn subject(&self) -> [&str; 4] {
        // Only the problem names the request.
        let request = if self.check == "quarantined" { &self.problem } else { "" };
        [&self.pool, &self.worker, &self.check, request]
    }
}
