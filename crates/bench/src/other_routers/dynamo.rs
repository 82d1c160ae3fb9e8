//! What NVIDIA Dynamo needs beyond other routers: workers in Dynamo's runtime, a model's files, and a separate network
//! namespace.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail};
use cairn_fleet::engine_model::ModelConfig;
use serde_json::json;

use crate::router::MODEL;

/// Writes the script that starts Dynamo, and the simulated engines' model, into `dir`. Returns the arguments for Python.
pub(super) fn prepare(dir: &Path, mode: &str, model: &ModelConfig) -> anyhow::Result<Vec<String>> {
    // With the values of the embedded tokenizer.
    let config = json!({
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "vocab_size": 4096, "bos_token_id": 1, "eos_token_id": 3,
        "max_position_embeddings": model.max_model_len,
    });
    let (files, script) = (dir.join("model"), dir.join("dynamo_front.py"));
    let write = || {
        std::fs::create_dir(&files)?;
        for (name, text) in cairn_tokens::EMBEDDED_FILES {
            std::fs::write(files.join(name), text)?;
        }
        std::fs::write(files.join("config.json"), config.to_string())?;
        std::fs::write(&script, include_str!("dynamo_front.py"))
    };
    write().with_context(|| format!("cannot write Dynamo's files to {}", dir.display()))?;
    Ok(vec![
        script.display().to_string(),
        format!("--model={MODEL}"),
        format!("--block-size={}", model.block_size),
        format!("--blocks={}", model.gpu_blocks),
        format!("--max-num-seqs={}", model.max_num_seqs),
        format!("--max-batched-tokens={}", model.max_batched_tokens),
        format!("--router-mode={mode}"),
    ])
}

/// Dynamo's event sockets listen on all interfaces, without credentials. So unless loopback is the only network, this replaces
/// the process by the same command in a new network namespace.
pub fn leave_network() -> anyhow::Result<()> {
    let routes = std::fs::read_to_string("/proc/net/route").context("cannot read /proc/net/route")?;
    // The file is missing if IPv6 is turned off.
    let addresses = std::fs::read_to_string("/proc/net/if_inet6").unwrap_or_default();
    let mut entries = routes.lines().skip(1).chain(addresses.lines());
    if entries.all(|entry| entry.split_whitespace().any(|word| word == "lo")) {
        return Ok(());
    }
    let isolated = || {
        let mut command = Command::new("unshare");
        command.args([
            "--map-current-user",
            "--keep-caps",
            "--net",
            "sh",
            "-c",
            r#"ip link set lo up && exec "$@""#,
            "sh",
        ]);
        command
    };
    if !isolated().arg("true").status().is_ok_and(|status| status.success()) {
        bail!(
            "Dynamo listens on all interfaces, and no network namespace can be made for it; install `unshare` and `ip` and \
             allow user namespaces, or use a container without a network"
        );
    }
    let program = std::env::current_exe().context("cannot find this program's own file")?;
    Err(isolated().arg(program).args(std::env::args_os().skip(1)).exec()).context("cannot run `unshare`")
}
