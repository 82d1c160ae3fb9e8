//! A router's finding, as pages and `cairn status --json` list it.

use cairn_proto::v1;
use serde::{Deserialize, Serialize};

/// Something that is wrong at the moment. Names that don't apply are empty.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Finding {
    /// Name of the check.
    pub check: String,
    /// `error`, `warning` or `note`.
    pub severity: String,
    /// The affected pool.
    pub pool: String,
    /// The affected worker, or another place.
    pub worker: String,
    /// What is wrong.
    pub problem: String,
    /// What to change.
    pub change: String,
    /// The affected router.
    pub router: String,
}

impl From<v1::Finding> for Finding {
    fn from(found: v1::Finding) -> Self {
        Self {
            check: found.check,
            severity: found.severity,
            pool: found.pool,
            worker: found.worker,
            problem: found.problem,
            change: found.change,
            router: found.router,
        }
    }
}

impl From<Finding> for v1::Finding {
    fn from(found: Finding) -> Self {
        Self {
            check: found.check,
            severity: found.severity,
            pool: found.pool,
            worker: found.worker,
            problem: found.problem,
            change: found.change,
            router: found.router,
        }
    }
}
