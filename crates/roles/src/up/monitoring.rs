//! The files with which Prometheus scrapes the cluster and evaluates Cairn's alert rules.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context;
use cairn_cli::output;
use serde_json::json;
use tempfile::NamedTempFile;

use super::secret_copy;

const ALERTS: &str = include_str!("../../../../deploy/prometheus/alerts.yml");
const TOKEN_FILE: &str = "router-token";
const CONFIG_FILE: &str = "prometheus.yml";
const ALERTS_FILE: &str = "alerts.yml";
/// The files go into the first of these folders in which they replace none of the user's.
const FOLDERS: [&str; 2] = ["prometheus", "prometheus-cairn"];
/// The start of each file that `cairn up` may replace.
const MARK: &str = "# `cairn up` writes this file at each start.";
const HEAD: &str = "\
Paths are relative to this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
";

/// The ports at which the roles serve their metrics.
pub struct MetricsPorts<'a> {
    pub routers: &'a [u16],
    pub agents: &'a [u16],
    pub index: &'a [u16],
}

/// The written files.
pub struct Monitoring {
    /// Prometheus' configuration.
    pub config: PathBuf,
    _token: Option<NamedTempFile>,
}

impl Monitoring {
    /// Writes the files below the data directory. `router_token` is the token that the routers' metrics need, if any.
    pub fn write(data: &Path, ports: &MetricsPorts<'_>, router_token: Option<&str>) -> anyhow::Result<Self> {
        let folder = choose_folder(data)?;
        std::fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
        let mut text = format!("{MARK} {HEAD}") + &job("router", ports.routers);
        if router_token.is_some() {
            text += &format!("    authorization: {{credentials_file: {TOKEN_FILE}}}\n");
        }
        text += &job("agent", ports.agents);
        text += &job("index", ports.index);
        let config = folder.join(CONFIG_FILE);
        for (path, text) in [
            (&config, text),
            (&folder.join(ALERTS_FILE), format!("{MARK}\n{ALERTS}")),
        ] {
            std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
        }
        let token = router_token.map(|token| secret_copy::write(&folder, TOKEN_FILE, token));
        Ok(Self {
            config,
            _token: token.transpose()?,
        })
    }
}

fn choose_folder(data: &Path) -> anyhow::Result<PathBuf> {
    let [usual, spare] = FOLDERS.map(|name| data.join(name));
    let Some(kept) = foreign_file(&usual) else {
        return Ok(usual);
    };
    if let Some(other) = foreign_file(&spare) {
        anyhow::bail!(
            "cannot write the files for Prometheus, because `cairn up` hasn't written {} and {}; move one of them",
            kept.display(),
            other.display()
        );
    }
    output::note(format!(
        "note: {} stays as it is, because `cairn up` hasn't written it. Cairn's files for Prometheus are in {}",
        kept.display(),
        spare.display()
    ));
    Ok(spare)
}

/// A file of the user's that writing to `folder` would replace, or that stands in the folder's place.
fn foreign_file(folder: &Path) -> Option<PathBuf> {
    let exists = |path: &Path| {
        !path
            .symlink_metadata()
            .is_err_and(|error| error.kind() == ErrorKind::NotFound)
    };
    if !folder.is_dir() {
        return exists(folder).then(|| folder.to_owned());
    }
    let is_own = |name: &str| {
        // The token has no room for a mark.
        let marked = if name == TOKEN_FILE { CONFIG_FILE } else { name };
        std::fs::read_to_string(folder.join(marked)).is_ok_and(|text| text.starts_with(MARK) || text == ALERTS)
    };
    let names = [CONFIG_FILE, ALERTS_FILE, TOKEN_FILE].into_iter();
    names
        .filter(|name| !is_own(name))
        .map(|name| folder.join(name))
        .find(|path| exists(path))
}

fn job(role: &str, ports: &[u16]) -> String {
    let targets: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let targets = json!(targets);
    format!("  - job_name: cairn-{role}\n    static_configs:\n      - targets: {targets}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_of_an_earlier_start_are_replaced() {
        for (users_file, folder) in [
            ("prometheus/prometheus.yml", "prometheus-cairn"),
            ("prometheus/alerts.yml", "prometheus-cairn"),
            ("prometheus/router-token", "prometheus-cairn"),
            ("prometheus", "prometheus-cairn"),
            ("prometheus/other.yml", "prometheus"),
        ] {
            let data = tempfile::tempdir().unwrap();
            let users_file = data.path().join(users_file);
            std::fs::create_dir_all(users_file.parent().unwrap()).unwrap();
            std::fs::write(&users_file, "mine").unwrap();
            for port in [1_111, 2_222] {
                let ports = MetricsPorts {
                    routers: &[port],
                    agents: &[],
                    index: &[],
                };
                let written = Monitoring::write(data.path(), &ports, Some("token")).unwrap();
                assert_eq!(written.config, data.path().join(folder).join(CONFIG_FILE));
                assert!(
                    std::fs::read_to_string(&written.config)
                        .unwrap()
                        .contains(&port.to_string())
                );
                // A cluster that is killed leaves its token.
                std::mem::forget(written);
            }
            assert_eq!(std::fs::read_to_string(&users_file).unwrap(), "mine");
        }
    }
}
