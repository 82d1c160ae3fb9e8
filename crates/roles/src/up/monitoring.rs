//! The files with which Prometheus scrapes the cluster and evaluates Cairn's alert rules.

use std::path::{Path, PathBuf};

use anyhow::Context;
use serde_json::json;
use tempfile::NamedTempFile;

use super::secret_copy;

const ALERTS: &str = include_str!("../../../../deploy/prometheus/alerts.yml");
const TOKEN_FILE: &str = "router-token";
const HEAD: &str = "\
# `cairn up` writes this file at each start. Paths are relative to this file.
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
        let folder = data.join("prometheus");
        std::fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
        let mut text = HEAD.to_owned() + &job("router", ports.routers);
        if router_token.is_some() {
            text += &format!("    authorization: {{credentials_file: {TOKEN_FILE}}}\n");
        }
        text += &job("agent", ports.agents);
        text += &job("index", ports.index);
        let config = folder.join("prometheus.yml");
        for (path, text) in [(&config, text.as_str()), (&folder.join("alerts.yml"), ALERTS)] {
            std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
        }
        let token = router_token.map(|token| secret_copy::write(&folder, TOKEN_FILE, token));
        Ok(Self {
            config,
            _token: token.transpose()?,
        })
    }
}

fn job(role: &str, ports: &[u16]) -> String {
    let targets: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let targets = json!(targets);
    format!("  - job_name: cairn-{role}\n    static_configs:\n      - targets: {targets}\n")
}
