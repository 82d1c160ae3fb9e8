//! Checks the settings in the Helm chart's values, which Helm takes for plain text.

use std::collections::HashMap;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use cairn_cli::{config_file, settings};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use yaml_rust2::parser::{Event, Parser};
use yaml_rust2::{Yaml, YamlLoader};

use crate::file_kind::parse_fleet;

const MAX_DEPTH: usize = 100;
/// Of the copies that the loader makes for anchors and aliases.
const MAX_COPIED_MIB: usize = 64;

/// Checks each role's `config`, and `router.fleet`.
///
/// # Errors
/// The file is unreadable, or has an invalid setting.
pub fn check_chart_values(file: &Path) -> anyhow::Result<()> {
    let check = || -> anyhow::Result<()> {
        let text = config_file::text(file)?;
        check_size(&text)?;
        for values in YamlLoader::load_from_str(&text)? {
            ensure!(
                values["apiVersion"].is_badvalue(),
                "it has a Kubernetes object instead of the chart's values; check only the values"
            );
            // A chart that has Cairn's as a dependency keeps its values under `cairn`, and may have a `router` of its own.
            check_values(if values["cairn"].is_hash() {
                &values["cairn"]
            } else {
                &values
            })?;
        }
        Ok(())
    };
    check().with_context(|| format!("{} is invalid", file.display()))
}

/// The loader has no limits of its own, and a few lines of nested aliases would fill the memory.
fn check_size(text: &str) -> anyhow::Result<()> {
    let mut parser = Parser::new_from_str(text);
    let (mut open, mut anchored) = (Vec::new(), HashMap::new());
    let (mut loaded, mut copied) = (0, 0);
    loop {
        let before = loaded;
        loaded += size_of::<Yaml>();
        // The node that ends here: its anchor, which is 0 for none, and the bytes loaded before it.
        let (anchor, start) = match parser.next_token()?.0 {
            Event::StreamEnd => return Ok(()),
            Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                open.push((anchor, before));
                ensure!(open.len() <= MAX_DEPTH, "values are nested more than {MAX_DEPTH} deep");
                continue;
            }
            Event::SequenceEnd | Event::MappingEnd => open.pop().unwrap_or_default(),
            Event::Scalar(value, _, anchor, _) => {
                loaded += value.len();
                (anchor, before)
            }
            Event::Alias(anchor) => {
                let size = anchored.get(&anchor).unwrap_or(&0);
                loaded += size;
                copied += size;
                (0, before)
            }
            _ => continue,
        };
        if anchor != 0 {
            anchored.insert(anchor, loaded - start);
            copied += loaded - start;
        }
        ensure!(
            copied <= MAX_COPIED_MIB << 20,
            "anchors and aliases expand to more than {MAX_COPIED_MIB} MiB"
        );
    }
}

fn check_values(values: &Yaml) -> anyhow::Result<()> {
    config_of::<cairn_index_node::Config>(values, "index")?;
    config_of::<cairn_agent::Config>(values, "agent")?;
    config_of::<cairn_tier::Config>(values, "tier")?;
    let router: cairn_router::Config = config_of(values, "router")?;
    router.validate().context("router.config")?;
    let fleet = parse_fleet(text_of(values, "router", "fleet")?).with_context(|| place("router", "fleet"))?;
    let paths = fleet.check_absolute_paths();
    paths.map_err(anyhow::Error::msg).context("router.fleet")
}

fn config_of<T>(values: &Yaml, role: &str) -> anyhow::Result<T>
where
    T: DeserializeOwned + JsonSchema,
{
    let text = text_of(values, role, "config")?;
    config_file::parse(text, &settings::commented::<T>()).with_context(|| place(role, "config"))
}

fn place(role: &str, key: &str) -> String {
    format!("{role}.{key}, whose lines count from its start")
}

fn text_of<'a>(values: &'a Yaml, role: &str, key: &str) -> anyhow::Result<&'a str> {
    match &values[role][key] {
        Yaml::String(text) => Ok(text),
        // `BadValue` stands for a missing key.
        Yaml::Null | Yaml::BadValue => Ok(""),
        _ => bail!("{role}.{key} must be TOML as text: write `{key}: |`, and the settings on the lines below"),
    }
}
