//! The file of `cairn up --apply`, which `cairn apply` stores in the cluster's index.

use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use anyhow::{Context, ensure};
use cairn_cli::output;
use cairn_router::TenantConfig;
use cairn_router::document::FleetConfig;
use serde_json::Value;
use tokio::process::Command;

use super::plan::Plan;
use crate::file_kind::read_fleet;

/// The variables that describe another cluster, as after `source operator.env`. Options override all others.
const OF_OTHER_CLUSTERS: [&str; 6] = [
    "CAIRN_CONFIG",
    "CAIRN_APPLY_TOKEN_FILE",
    "CAIRN_METRICS_TOKEN_FILE",
    "CAIRN_TLS_CA_FILE",
    "CAIRN_TLS_CERT_FILE",
    "CAIRN_TLS_KEY_FILE",
];

/// The tenants, pools and queue of the cluster.
pub struct AppliedFile {
    /// The file's absolute path.
    pub path: PathBuf,
    config: FleetConfig,
    written: toml::Table,
    /// The tenants whose revoked keys the first apply admits again.
    readmitted: Vec<String>,
}

impl AppliedFile {
    /// Finds the faults of the file's text before any process starts.
    pub fn read(file: &Path, readmitted: &[String]) -> anyhow::Result<Self> {
        ensure!(
            file.is_file(),
            "{} is missing, or no regular file; name a file with [[tenant]], [[pool]] or [queue] sections",
            file.display()
        );
        let (config, written) = read_fleet(file)?;
        let path = std::path::absolute(file)?;
        Ok(Self {
            path,
            config,
            written,
            readmitted: readmitted.to_vec(),
        })
    }

    /// The tenants, with the absolute paths of their keys.
    pub fn tenants(&self) -> Vec<TenantConfig> {
        let directory = self.path.parent().unwrap_or(&self.path);
        let located = |tenant: &TenantConfig| TenantConfig {
            api_key_file: (tenant.key_file()).map_or_else(PathBuf::new, |file| directory.join(file)),
            ..tenant.clone()
        };
        self.config.tenant.iter().map(located).collect()
    }

    /// The TTFT and TPOT SLOs in ms that a trial measures: the file's, or else the defaults.
    ///
    /// Routers don't get the defaults, because the user's next apply would remove them. A note names the lines to add.
    pub fn slos_or(&self, ttft_ms: u32, tpot_ms: u32) -> [u64; 2] {
        let queue = &self.config.queue;
        let mut lacking = Vec::new();
        let slos = [
            ("target_ttft_ms", queue.target_ttft_ms, ttft_ms),
            ("target_tpot_ms", queue.target_tpot_ms, tpot_ms),
        ];
        let slos = slos.map(|(key, own, default)| {
            if self.written.get("queue").is_some_and(|queue| queue.get(key).is_some()) {
                return own;
            }
            lacking.push(format!("{key} = {default}"));
            default.into()
        });

        if !lacking.is_empty() {
            output::note(format!(
                "With --apply, the routers have only the SLOs of that file. For this load, write {} under [queue], and apply it again.",
                lacking.join(" and ")
            ));
        }
        slos
    }

    /// The arguments of the `cairn apply` for this cluster, after the program's name.
    pub fn arguments(&self, plan: &Plan) -> Vec<String> {
        let nodes = Vec::from_iter(plan.index.iter().map(|port| format!("127.0.0.1:{port}")));
        let mut arguments = vec!["apply".to_owned(), self.path.display().to_string()];
        arguments.extend(["--index".to_owned(), nodes.join(",")]);
        arguments.extend(["--router".to_owned(), plan.router_urls().join(",")]);
        if let Some(file) = &plan.operator_token_file {
            arguments.extend(["--operator-token-file".to_owned(), file.display().to_string()]);
        }
        if let Some(file) = &plan.tokens.all.cluster_token_file {
            arguments.extend(["--token-file".to_owned(), file.display().to_string()]);
        }
        arguments
    }

    /// Returns when all routers serve with the file. It replaces the version of an earlier run, whoever has applied that.
    pub async fn apply(&self, plan: &Plan) -> anyhow::Result<()> {
        let mut arguments = self.arguments(plan);
        arguments.extend(self.readmitted.iter().map(|tenant| format!("--readmit={tenant}")));
        let dry_run = [&arguments[..], &["--dry-run".to_owned(), "--json".to_owned()]].concat();
        let compared: Value = serde_json::from_slice(&run(&dry_run).await?.stdout)?;
        arguments.extend(["--replaces".to_owned(), compared["version"].to_string()]);

        let notes = String::from_utf8_lossy(&run(&arguments).await?.stderr).into_owned();
        notes.lines().for_each(output::note);
        Ok(())
    }
}

/// Runs `cairn apply`, which must succeed.
async fn run(arguments: &[String]) -> anyhow::Result<Output> {
    let mut command = Command::new(std::env::current_exe().context("cannot find this program's own file")?);
    command.args(arguments).stdin(Stdio::null());
    command.kill_on_drop(true).process_group(0);
    for variable in OF_OTHER_CLUSTERS {
        command.env_remove(variable);
    }

    let done = command.output().await.context("cannot start `cairn apply`")?;
    ensure!(
        done.status.success(),
        "cannot use --apply, because `cairn apply` has failed:\n{}",
        String::from_utf8_lossy(&done.stderr).trim_end()
    );
    Ok(done)
}
