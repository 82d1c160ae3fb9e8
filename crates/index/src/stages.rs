//! A worker's pipeline stages. The number is registered as a parameter, which the state machine and earlier releases
//! ignore.

use crate::WorkerSpec;

const PARAMETER: &str = "stages=";

impl WorkerSpec {
    /// The number of pipeline stages; 1 if the registration has none.
    #[must_use]
    pub fn stages(&self) -> u32 {
        self.parameter(PARAMETER).and_then(|n| n.parse().ok()).unwrap_or(1)
    }

    /// Adds the number of stages of a pipeline.
    pub fn set_stages(&mut self, stages: u32) {
        if stages > 1 {
            self.field_of_parameters().push_str(&format!("; {PARAMETER}{stages}"));
        }
    }
}
