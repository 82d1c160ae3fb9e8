//! Reads `aliases_file`, whose aliases replace those of the router's own file.

use std::path::Path;

use cairn_telemetry::ConfigWarning;

use super::list::parse_configuration;
use crate::config::{Config, PoolConfig};
use crate::live::{AliasMap, aliases_in};

/// The file's aliases, or its fault. `None` if the router has no such file.
pub(super) fn read(config: &Config) -> Option<Result<AliasMap, String>> {
    if config.aliases_file.is_empty() || config.aliases_file == config.source_file {
        return None;
    }
    let found = aliases_at(config.aliases_file.as_ref());
    Some(found.map_err(|problem| format!("{}: {problem}", config.aliases_file)))
}

/// An unusable file is only a warning, because a router may restart while the user edits it.
pub(super) fn warning(config: &Config, found: &Result<AliasMap, String>, own: &[PoolConfig]) -> Option<ConfigWarning> {
    let (problem, remedy) = match found {
        Err(problem) => (
            problem.clone(),
            "correct the file; the previous aliases stay until then",
        ),
        Ok(found) => {
            let lost = aliases_in(own).into_keys().find(|alias| !found.contains_key(alias))?;
            let problem = format!(
                "{} lacks the alias {lost}, which is therefore ignored",
                config.aliases_file
            );
            (problem, "write all aliases into that file")
        }
    };
    Some(ConfigWarning::new("aliases_file", problem, remedy).costly())
}

fn aliases_at(path: &Path) -> Result<AliasMap, String> {
    // Opening a pipe could block for ever.
    if !path.is_file() {
        return Err("is missing, or no regular file".into());
    }
    let content = std::fs::read(path).map_err(|error| format!("can't be read: {error}"))?;
    // Editors empty a file before they write it.
    if content.is_empty() {
        return Err("is empty; to remove all aliases, leave a comment".into());
    }
    let config = parse_configuration(&content)?;
    config.validate_pools().map_err(|error| error.to_string())?;
    Ok(aliases_in(&config.pool))
}
