//! Wrong settings with which a process runs all the same, because an earlier release did or a platform injects them.
//!
//! Like the log, the list belongs to the process. Each role serves the list in the status, `cairn doctor` repeats the
//! warnings, and `--check-config` fails unless the list is empty.

use std::fmt;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// At most one warning for each setting.
static WARNINGS: Mutex<Vec<ConfigWarning>> = Mutex::new(Vec::new());

/// A wrong setting that doesn't end the process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[must_use = "report it"]
pub struct ConfigWarning {
    /// Key in the configuration file, or environment variable.
    pub setting: String,
    /// What is wrong, and what the process does instead. Never has a secret.
    pub problem: String,
    /// What to change.
    pub remedy: String,
    /// Whether the wrong setting can cost requests or cache hits.
    pub costly: bool,
}

impl ConfigWarning {
    /// Target of the log lines. The log filter doesn't apply to this target, because the filter may be the wrong setting.
    pub const TARGET: &str = "cairn::config";

    /// A warning that costs neither requests nor cache hits.
    pub fn new(setting: impl Into<String>, problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            setting: setting.into(),
            problem: problem.into(),
            remedy: remedy.into(),
            costly: false,
        }
    }

    /// Marks the setting as able to cost requests or cache hits.
    pub fn costly(self) -> Self {
        Self { costly: true, ..self }
    }

    /// Records the setting's warning, and logs the warning if new. The start of logging repeats the warnings reported
    /// before it.
    pub fn report(self) {
        let mut warnings = WARNINGS.lock();
        if !warnings.contains(&self) {
            self.log();
            warnings.retain(|known| known.setting != self.setting);
            warnings.push(self);
        }
    }

    /// Removes the warning of a setting.
    pub fn withdraw(setting: &str) {
        WARNINGS.lock().retain(|known| known.setting != setting);
    }

    /// The warnings of this process.
    #[must_use]
    pub fn all() -> Vec<Self> {
        WARNINGS.lock().clone()
    }

    /// Writes the warning to the log.
    pub fn log(&self) {
        tracing::warn!(target: ConfigWarning::TARGET, "{self}");
    }
}

impl fmt::Display for ConfigWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}; {}", self.setting, self.problem, self.remedy)
    }
}
