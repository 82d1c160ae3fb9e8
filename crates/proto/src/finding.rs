//! Tells findings of routers apart.

use crate::v1::Finding;

impl Finding {
    /// Equal if several routers report the same fault.
    #[must_use]
    pub fn subject(&self) -> [&str; 5] {
        // Only the problem names the request, the file, the path or the field.
        let is_one_of_several = matches!(
            self.check.as_str(),
            "quarantined" | "credentials" | "salt_ignored" | "edit_refused"
        );
        let detail = if is_one_of_several { &self.problem } else { "" };
        [&self.pool, &self.worker, &self.check, detail, &self.router]
    }
}
