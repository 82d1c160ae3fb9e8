//! `cairn up --load`: engines, SLOs and traffic with which a trial has something to show within minutes.
//!
//! The numbers belong together, and to the conversations of `cairn bench chat`. Round-robin then misses some SLOs, and
//! `kv` meets the SLOs with a third fewer engines. `crates/cairn/tests/it/built_in_load.rs` checks that in a replay.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::Context;
use cairn_cli::output;
use cairn_cli::role_process::log_tail;
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use super::applied_file::AppliedFile;
use super::router_settings::RouterSettings;

/// Requests per second for each engine.
const RATE_PER_ENGINE: f64 = 1.25;
const SLO_TTFT_MS: u32 = 2_000;
const SLO_TPOT_MS: u32 = 70;

/// An 8B model in 16 bits on an A10G-class GPU with 24 GB, estimated from 600 GB/s and 67 TFLOP/s. Faster engines would need more
/// traffic than a laptop can tokenize. These lines continue the engines' `[timing]`, and end in `[cache]`.
pub const ENGINE_SETTINGS: &str = "custom = { step_base_s = 0.03, prefill_token_s = 2.4e-4, prefill_pair_s = 7.6e-9, \
    decode_sequence_s = 4e-5, decode_context_s = 2.2e-7, host_load_base_s = 0.001, host_load_token_s = 6.6e-6, \
    transfer_base_s = 0.003, transfer_token_s = 1.05e-5 }\n\n[cache]\ngpu_blocks = 3001\n";

/// The traffic of one cluster.
pub struct Load {
    engines: usize,
    /// The TTFT and TPOT SLOs for a trial; 0: none.
    slos_ms: [u64; 2],
    log: PathBuf,
}

/// The process that sends the traffic, killed on drop.
pub struct Running {
    process: Child,
    log: PathBuf,
}

impl Load {
    /// Adds the SLOs to the routers' `settings`, unless already set there. An `applied` file is the routers' only source.
    pub fn new(engines: usize, settings: &mut RouterSettings, applied: Option<&AppliedFile>, data: &Path) -> Self {
        let slos_ms = match applied {
            Some(file) => file.slos_or(SLO_TTFT_MS, SLO_TPOT_MS),
            None => settings.default_slos(SLO_TTFT_MS, SLO_TPOT_MS),
        };
        Self {
            engines,
            slos_ms,
            log: data.join("log").join("load.log"),
        }
    }

    /// Requests per second.
    pub fn rate(&self) -> f64 {
        RATE_PER_ENGINE * self.engines as f64
    }

    /// The arguments of the trial to try, after the program's name.
    pub fn trial(&self, routers: &[String]) -> String {
        let mut text = "trial".to_owned();
        text.extend(routers.iter().map(|url| format!(" --router {url}")));
        text += &format!(" --against round-robin --spare {} --duration 8m", self.engines / 3);
        for (option, ms) in ["--slo-ttft", "--slo-tpot"].into_iter().zip(self.slos_ms) {
            match ms {
                0 => {}
                ms if ms % 1_000 == 0 => text += &format!(" {option} {}s", ms / 1_000),
                ms => text += &format!(" {option} {ms}ms"),
            }
        }
        text + " --html trial.html"
    }

    /// The load's part of the ready line.
    pub fn to_json(&self, routers: &[String]) -> Value {
        json!({"rate": self.rate(), "trial": self.trial(routers)})
    }

    /// Starts `cairn bench chat`, as the tenant with the key in `key_file` if there is one.
    pub fn start(&self, routers: &[String], model: &str, key_file: Option<&Path>) -> anyhow::Result<Running> {
        let program = std::env::current_exe().context("cannot find this program's own file")?;
        let log = std::fs::File::create(&self.log).with_context(|| format!("cannot write {}", self.log.display()))?;
        let process = Command::new(program)
            .args(["bench", "chat", "--end-with-stdin", "--model", model])
            .args(["--rate", &self.rate().to_string()])
            .args(routers.iter().flat_map(|url| ["--url", url]))
            .args(
                key_file
                    .into_iter()
                    .flat_map(|file| [Path::new("--api-key-file"), file]),
            )
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            .kill_on_drop(true)
            .process_group(0)
            .spawn()
            .context("cannot start the load")?;
        let log = self.log.clone();
        Ok(Running { process, log })
    }
}

impl Running {
    /// Tells the user if the process exits.
    pub async fn watch(mut self) {
        // Waiting would close the pipe, and so end the process.
        let _stdin = self.process.stdin.take();
        let status = self.process.wait().await;
        let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
        output::note(format!(
            "the load has ended ({status}); the cluster goes on without it:\n{}",
            log_tail(&self.log)
        ));
    }
}
