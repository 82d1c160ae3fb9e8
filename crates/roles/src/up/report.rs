//! Waits until the routers can serve requests, then prints the addresses and commands to try.

use std::time::Duration;

use ::http::Method;
use anyhow::bail;
use bytes::Bytes;
use cairn_cli::role_process::{RoleProcess, log_tail};
use cairn_cli::{http, output};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::agents;
use super::hints::Hints;
use super::plan::Plan;

/// Longest wait until every router can reach every simulated engine, counted from the last ready line.
const SIMULATED_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for running engines. Most models load in one to three minutes, and large models take much longer.
const LOADING_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Time after which a message explains what the cluster still waits for, and between two such messages.
const NOTE_INTERVAL: Duration = Duration::from_secs(8);
const NOTE_INTERVAL_MAX: Duration = Duration::from_secs(120);
/// Interval between two status requests.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until every router has a healthy worker for every engine.
pub async fn wait_until_serving(plan: &Plan, processes: &[RoleProcess]) -> anyhow::Result<()> {
    let begun = Instant::now();
    let timeout = if plan.simulated {
        SIMULATED_TIMEOUT
    } else {
        LOADING_TIMEOUT
    };
    let deadline = begun + timeout;
    let (mut note_at, mut interval) = (begun + NOTE_INTERVAL, NOTE_INTERVAL);
    for port in &plan.routers {
        loop {
            let status = status_of(plan, *port).await;
            let waiting_for = match &status {
                Ok(status) => match missing(plan, status) {
                    None => break warn_of_roles(plan, *port, status),
                    Some(reason) => reason,
                },
                Err(error) => error.to_string(),
            };
            if Instant::now() > note_at {
                let problem = if plan.simulated {
                    None
                } else {
                    engine_problem(plan).await?
                };
                interval = (interval * 2).min(NOTE_INTERVAL_MAX);
                note_at = Instant::now() + interval;
                output::note(format!(
                    "waiting up to {} s longer: {} (logs: {})",
                    deadline.saturating_duration_since(Instant::now()).as_secs(),
                    problem.unwrap_or(waiting_for.clone()),
                    plan.data.join("log").display()
                ));
            }
            if Instant::now() > deadline {
                let agents = processes
                    .iter()
                    .filter(|p| p.spec.role == "agent")
                    .map(|p| log_tail(&p.spec.log));
                let logs: Vec<String> = agents.collect();
                bail!(
                    "the router on port {port} can't reach all engines after {timeout:?}: {waiting_for}\nlogs of the agents:\n{}",
                    logs.join("\n")
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

async fn status_of(plan: &Plan, port: u16) -> anyhow::Result<Value> {
    let url = format!("http://127.0.0.1:{port}/cairn/status");
    http::request_json(Method::GET, &url, plan.operator_access(), Bytes::new()).await
}

/// The problem of the first engine that doesn't list models, from this process's own request.
///
/// # Errors
/// The engine rejects the API key: waiting longer doesn't help.
async fn engine_problem(plan: &Plan) -> anyhow::Result<Option<String>> {
    for (engine, key) in plan.engines.iter().zip(&plan.engine_keys) {
        let access = http::Access {
            token: key.as_deref(),
            ..http::Access::default()
        };
        let url = format!("{engine}/v1/models");
        let Err(error) = http::request_json(Method::GET, &url, access, Bytes::new()).await else {
            continue;
        };
        let cause = error.root_cause().to_string();
        let error = error.to_string();
        if ["returned 401", "returned 403"]
            .iter()
            .any(|status| error.contains(status))
        {
            let remedy = match key {
                None => "it requires an API key; add --engine-api-key-file FILE",
                Some(_) => "it has another API key than the one in --engine-api-key-file or --router-config",
            };
            bail!("{engine} rejects requests: {remedy}");
        }
        return Ok(Some(format!(
            "{engine} doesn't list its models yet ({cause}); it may still be loading"
        )));
    }
    Ok(None)
}

/// The first engine that a router can't use yet, and why; none if all are usable.
fn missing(plan: &Plan, status: &Value) -> Option<String> {
    let workers = status
        .get("workers")
        .and_then(Value::as_array)
        .cloned()
        .unwrap_or_default();
    for engine in &plan.engines {
        let rank_of = |w: &&Value| {
            w["worker"]
                .as_str()
                .is_some_and(|name| name.strip_prefix(engine.as_str()).is_some_and(|r| r.starts_with('#')))
        };
        let ranks: Vec<&Value> = workers.iter().filter(rank_of).collect();
        if ranks.is_empty() {
            return Some(format!(
                "the router has no worker for {engine}; check that {engine}/v1/models responds on this host"
            ));
        }
        if let Some(unfit) = ranks.iter().find(|w| w["health"] != "healthy") {
            return Some(format!("{engine} is not healthy: its state is {}", unfit["health"]));
        }
    }
    None
}

/// An engine that reports its own role can overrule the given role.
fn warn_of_roles(plan: &Plan, port: u16, status: &Value) {
    let workers = status["workers"].as_array().filter(|_| port == plan.routers[0]);
    for (url, settings) in plan.engines.iter().zip(&plan.engine_settings) {
        let worker = workers
            .into_iter()
            .flatten()
            .find(|worker| worker["engine_url"] == **url);
        if let Some((given, role)) = agents::role(settings).zip(worker.and_then(|worker| worker["role"].as_str()))
            && given != role
        {
            output::note(format!(
                "warning: {url} has the role {role}, and not {given}; start the engine in that mode"
            ));
        }
    }
}

/// The first model name that the first router serves.
pub async fn served_model(plan: &Plan) -> String {
    // `/v1/models` may pass through to a router that requires a key.
    let status = status_of(plan, plan.routers[0]).await;
    let first = status
        .ok()
        .and_then(|status| Some(status.pointer("/pools/0/models/0")?.as_str()?.to_owned()));
    // A placeholder if the engine has just become unavailable.
    first.unwrap_or_else(|| "MODEL".to_owned())
}

/// Prints the addresses of the cluster, as text or as one line of JSON.
pub fn print(plan: &Plan, processes: &[RoleProcess], hints: &Hints, took: Duration, as_json: bool) {
    let routers = plan.router_urls();
    let index: Vec<String> = plan.index.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    if as_json {
        let pids: Value = processes
            .iter()
            .map(|p| (p.spec.name.clone(), json!(p.pid())))
            .collect::<serde_json::Map<_, _>>()
            .into();
        let agents: Vec<Value> = processes
            .iter()
            .filter(|p| p.spec.role == "agent")
            .map(|p| p.ready.get("ops").cloned().unwrap_or_else(|| json!(p.spec.name)))
            .collect();
        let mut line = json!({
            "ready": true, "routers": routers, "index": index, "engines": plan.engines, "agents": agents,
            "pids": pids, "data": plan.data.display().to_string(), "operator_token_file": plan.operator_token_file,
            "apply_token_file": plan.tokens.all.cluster_token_file,
        });
        if let Some(load) = &plan.load {
            line["load"] = load.to_json(&routers);
        }
        if let Some(file) = &plan.applied {
            line["apply"] = json!(file.arguments(plan));
        }
        output::line(line.to_string());
        return;
    }
    let engines = match (plan.simulated, plan.engines.len()) {
        (true, 1) => "simulated engine",
        (true, _) => "simulated engines",
        (false, 1) => "engine",
        (false, _) => "engines",
    };
    output::line(format!(
        "Cairn is up after {:.1} s (state and logs: {})",
        took.as_secs_f64(),
        plan.data.display()
    ));
    output::line(format!("  routers  {}", routers.join("  ")));
    output::line(format!("  console  {}/cairn/console", routers[0]));
    output::line(format!("  index    {}", index.join("  ")));
    output::line(format!(
        "  {} {engines}  {}",
        plan.engines.len(),
        plan.engines.join("  ")
    ));
    if let Some(load) = &plan.load {
        output::line(format!("  load     {} chat requests per second", load.rate()));
    }
    if let Some(tier) = &plan.tier {
        output::line(format!(
            "  tier     {} GiB; engines must write to {}, where POOL is their served model's name",
            tier.directory.size_gib,
            tier.folder("POOL").display()
        ));
    }
    output::line(&hints.text);
}
