//! The kinds of configuration files: their schemas, and the checks that need only a file's text.

use std::path::Path;

use anyhow::{Context, ensure};
use cairn_cli::{config_file, settings};
use cairn_router::document::FleetConfig;
use cairn_telemetry::{ConfigWarning, config_text};
use clap::ValueEnum;
use serde_json::{Value, json};

use crate::role::{AgentRole, EngineRole, IndexRole, Role, RouterRole, TierRole, read_config};

/// What a configuration file is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FileKind {
    /// The file of `cairn apply`.
    Fleet,
    /// The file of `cairn index`.
    Index,
    /// The file of `cairn agent`.
    Agent,
    /// The file of `cairn router`.
    Router,
    /// The file of `cairn tier`.
    Tier,
    /// The file of `cairn engine`.
    Engine,
}

impl FileKind {
    /// The kind that a file is named after, as `router.toml` is.
    #[must_use]
    pub fn of_name(file: &Path) -> Option<Self> {
        Self::from_str(file.file_stem()?.to_str()?, true).ok()
    }

    /// The kind's name in options and file names.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Fleet => "fleet",
            Self::Index => IndexRole::NAME,
            Self::Agent => AgentRole::NAME,
            Self::Router => RouterRole::NAME,
            Self::Tier => TierRole::NAME,
            Self::Engine => EngineRole::NAME,
        }
    }

    /// The JSON Schema of such a file.
    #[must_use]
    pub fn schema(self) -> Value {
        let mut schema = match self {
            Self::Fleet => settings::schema::<FleetConfig>(),
            Self::Index => settings::schema::<cairn_index_node::Config>(),
            Self::Agent => agent_schema(),
            Self::Router => settings::schema::<cairn_router::Config>(),
            Self::Tier => settings::schema::<cairn_tier::Config>(),
            Self::Engine => settings::schema::<cairn_engine_sim::Config>(),
        };
        schema["title"] = format!("Cairn's {}.toml", self.name()).into();
        schema
    }

    /// Checks a file without needing any file that it names. Returns its warnings, and clears those of the process.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn check(self, file: &Path) -> anyhow::Result<Vec<ConfigWarning>> {
        let checked = match self {
            Self::Fleet => read_fleet(file).map(drop),
            Self::Index => check_role::<IndexRole>(file),
            Self::Agent => check_role::<AgentRole>(file),
            Self::Router => check_role::<RouterRole>(file),
            Self::Tier => check_role::<TierRole>(file),
            Self::Engine => check_role::<EngineRole>(file),
        };

        let mut warnings = ConfigWarning::all();
        for warning in &warnings {
            ConfigWarning::withdraw(&warning.setting);
        }
        // The role will run with other variables.
        warnings.retain(|warning| !warning.setting.starts_with("OTEL_"));
        checked.map(|()| warnings)
    }
}

/// Reads and validates the file of `cairn apply`. Also returns the keys that the file sets.
///
/// # Errors
/// The file is unreadable or invalid.
pub fn read_fleet(file: &Path) -> anyhow::Result<(FleetConfig, toml::Table)> {
    let text = config_file::text(file)?;
    // A failed generator leaves an empty file, which would delete all tenants.
    ensure!(
        !text.trim().is_empty(),
        "{} is empty; for a configuration without any section, leave a comment",
        file.display()
    );
    config_text::warnings(&text).into_iter().for_each(ConfigWarning::report);

    let config = parse_fleet(&text).with_context(|| format!("{} is invalid", file.display()))?;
    Ok((config, text.parse()?))
}

pub(crate) fn parse_fleet(text: &str) -> anyhow::Result<FleetConfig> {
    let config: FleetConfig = toml::from_str(text)
        .map_err(|error| anyhow::anyhow!(config_text::fault(&error, text, &settings::commented::<FleetConfig>())))
        .context("a fleet's file takes the sections [[tenant]], [[pool]] and [queue]")?;
    config.validate()?;
    Ok(config)
}

fn check_role<R: Role>(file: &Path) -> anyhow::Result<()> {
    let mut config = read_config::<R>(file)?;
    R::tolerate(&mut config);
    let check = || -> anyhow::Result<()> {
        R::check_settings(&config)?;
        cairn_cli::block_on(async { Ok(cairn_telemetry::check(R::telemetry(&config))?) })
    };
    check().with_context(|| format!("the configuration {} is invalid", file.display()))
}

/// The list of settings shows an engine's `events` as a section, but it may also be a word.
fn agent_schema() -> Value {
    let mut schema = settings::schema::<cairn_agent::Config>();
    if let Some(events) = schema.pointer_mut("/properties/engine/items/properties/events") {
        events["type"] = json!(["string", "object"]);
        events["pattern"] = "^(auto|off)$".into();
    }
    schema
}
