//! The costs of the simulated hardware, and the ranks that step together.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use cairn_fleet::engine_model::{Profile, Timing, TimingFile};
use cairn_telemetry::ConfigWarning;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Config, ConfigError, RANKS_MAX, field};

/// Costs take a few hundred bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Speed of the simulated hardware.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct TimingConfig {
    /// Model and GPUs to simulate, such as `llama-70b-fp8-4xh100`. `cairn replay --list-profiles` lists all.
    #[schemars(with = "String")]
    pub profile: Profile,
    /// Speed relative to that hardware. 0: responses take no time.
    pub speed: f64,
    /// Costs in seconds that replace those of the profile.
    #[schemars(with = "serde_json::Value", example = Timing::llama_8b_h100())]
    pub custom: Option<Timing>,
    /// JSON file with costs that replace both, as for `cairn replay --timing`. Costs can also have `ranks`, `expert_token_s`, `stages`,
    /// `drafts` and `accepted`.
    #[schemars(example = &"costs.json")]
    pub file: Option<PathBuf>,
}

impl TimingConfig {
    /// The costs, once [`Config::with_file_read`] has loaded any costs file.
    pub(crate) fn costs(&self) -> Timing {
        // The default engine serves demos and tests, which slow it down to keep requests running, not to delay their arrival.
        let is_default = self.profile == Profile::default();
        let profile = if is_default { self.profile.bare() } else { self.profile };
        self.custom.unwrap_or(profile.timing)
    }
}

fn read(path: &Path) -> Result<TimingFile, Box<dyn std::error::Error + Send + Sync>> {
    let text = io::read_to_string(File::open(path)?.take(FILE_BYTES_MAX))?;
    Ok(serde_json::from_str::<serde_json::Value>(&text)?.try_into()?)
}

impl Config {
    /// The same configuration with the content of `timing.file` instead of the path, validated.
    pub(crate) fn with_file_read(mut self) -> Result<Self, ConfigError> {
        let origin = if self.timing.file.is_some() {
            "timing.file"
        } else {
            "timing.custom"
        };
        if let Some(path) = self.timing.file.take() {
            let file = read(&path).map_err(|source| ConfigError::CostsFile { path, source })?;
            self.timing.custom = Some(file.timing);
            self.cache.gpu_blocks = self.cache.gpu_blocks.or(self.blocks_for(file.capacity_tokens));
        }
        self.validate()?;
        for cost in self.timing.costs().implausible() {
            let (problem, remedy) = (
                format!("no engine takes {} seconds", cost.value),
                format!("give {}", cost.range),
            );
            ConfigWarning::new(format!("{origin}.{}", cost.field), problem, remedy).report();
        }
        Ok(self)
    }

    /// Number of data-parallel ranks.
    #[must_use]
    pub fn ranks(&self) -> u32 {
        self.ranks.unwrap_or(self.timing.costs().ranks)
    }

    /// Whether the engine has several ranks that make each step together.
    #[must_use]
    pub fn is_lockstep(&self) -> bool {
        let usual = self.timing.costs().ranks > 1 || self.events.event_format.is_sglang();
        self.ranks() > 1 && self.lockstep.unwrap_or(usual)
    }

    /// Checks the engine model.
    pub(super) fn check_model(&self) -> Result<(), ConfigError> {
        let speed = self.timing.speed;
        if !speed.is_finite() || !(0.0..=1e6).contains(&speed) {
            return Err(field("timing.speed", speed, "0 (no delays) or a factor up to 1000000"));
        }
        if self.timing.file.is_some() {
            // All further checks depend on the file's content.
            return Ok(());
        }
        self.timing.costs().validate()?;
        if !(1..=RANKS_MAX).contains(&self.ranks()) {
            return Err(field("ranks", self.ranks(), "1 to 64"));
        }
        if self.scheduler.prefill_hold && !self.is_lockstep() {
            return Err(field(
                "scheduler.prefill_hold",
                true,
                "false, or several ranks with lockstep = true",
            ));
        }
        Ok(self.model_config(1).validate()?)
    }
}
