//! Checks the settings in the Helm chart's values, which Helm takes for plain text.

use std::path::Path;

use anyhow::Context;
use cairn_cli::{config_file, settings};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use yaml_rust2::{Yaml, YamlLoader};

use crate::file_kind::parse_fleet;

/// Checks each role's `config`, and `router.fleet`.
///
/// # Errors
/// The file is unreadable, or has an invalid setting.
pub fn check_chart_values(file: &Path) -> anyhow::Result<()> {
    let check = || -> anyhow::Result<()> {
        for values in YamlLoader::load_from_str(&config_file::text(file)?)? {
            check_values(&values)?;
            // Those of a chart that has Cairn's as a dependency.
            check_values(&values["cairn"])?;
        }
        Ok(())
    };
    check().with_context(|| format!("{} is invalid", file.display()))
}

fn check_values(values: &Yaml) -> anyhow::Result<()> {
    config_of::<cairn_index_node::Config>(values, "index")?;
    config_of::<cairn_agent::Config>(values, "agent")?;
    config_of::<cairn_tier::Config>(values, "tier")?;
    let router: cairn_router::Config = config_of(values, "router")?;
    router.validate().context("router.config")?;
    parse_fleet(values["router"]["fleet"].as_str().unwrap_or_default()).context("router.fleet")?;
    Ok(())
}

fn config_of<T>(values: &Yaml, role: &str) -> anyhow::Result<T>
where
    T: DeserializeOwned + JsonSchema,
{
    let text = values[role]["config"].as_str().unwrap_or_default();
    config_file::parse(text, &settings::commented::<T>()).with_context(|| format!("{role}.config"))
}
