//! Measures the CPU time that each router takes for the turns of coding agents. All routers get the same bodies, turn by turn.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use cairn_cli::http::{Access, request_json};
use cairn_cli::output;
use cairn_cli::progress::Progress;
use cairn_tokens::EMBEDDED_FILES;
use http::Method;
use serde_json::{Value, json};

use super::load::{connect, send};
use super::sessions::{Api, Sessions};
use super::target::Target;
use super::{RouterBenchArgs, cpu, mock, round1, round2};
use crate::other_routers::Installed;

const SESSIONS: usize = 8;
/// A session's body grows from 25 KB to 400 KB in this many turns.
const TURNS: usize = 90;

/// Starts the routers, and returns one row for each API and router that serves it.
pub async fn measure(args: &RouterBenchArgs, others: &[Installed]) -> anyhow::Result<Vec<Value>> {
    let model = model_dir(args.tokenizer.as_deref())?;
    // Cairn converts bodies of other APIs only for engines whose rules it knows.
    let engines = mock::Mocks::start(args.engines.into(), "vllm", Duration::ZERO)?;
    let mut targets = vec![Target::cairn_without_index(&engines.urls, model.path()).await?];
    for other in others {
        targets.push(Target::other(other, &args.compare_policy, &engines.urls).await?);
    }

    let turns = args.requests(3 * SESSIONS, TURNS * SESSIONS).div_ceil(SESSIONS);
    let progress = Progress::new("turns of agents", (Api::ALL.len() * turns) as u64);
    let mut rows = Vec::new();
    for api in Api::ALL {
        rows.extend(measure_api(api, turns, &targets, &progress).await?);
    }
    progress.clear();
    Ok(rows)
}

/// The first of the `targets` is Cairn.
async fn measure_api(api: Api, turns: usize, targets: &[Target], progress: &Progress) -> anyhow::Result<Vec<Value>> {
    let mut sessions = Sessions::new(api, SESSIONS, api as u64);
    // `None` once a router has rejected a request.
    let mut spent = vec![Some(Duration::ZERO); targets.len()];
    let mut bodies = Vec::new();
    let mut bytes = 0;
    for turn in 0..turns {
        bodies = sessions.next_turn();
        bytes += bodies.iter().map(Vec::len).sum::<usize>();
        // The order of the routers changes from turn to turn.
        for at in (0..targets.len()).map(|step| (step + turn) % targets.len()) {
            let Some(before) = spent[at] else { continue };
            spent[at] = match cpu_for(&targets[at], api, &bodies).await {
                Ok(cpu) => Some(before + cpu),
                // Not every other router has every API.
                Err(_) if at > 0 && turn == 0 => None,
                Err(error) => return Err(error),
            };
        }
        progress.add(1);
    }
    check_exact(&targets[0], api, bodies.pop().unwrap_or_default()).await?;

    let requests = turns * SESSIONS;
    let best_other = spent[1..].iter().flatten().min();
    let served = targets
        .iter()
        .zip(&spent)
        .filter_map(|(target, cpu)| Some((target, (*cpu)?)));
    let rows = served.map(|(target, cpu)| {
        json!({
            "router": target.name, "path": api.path(), "mean_body_kb": bytes / requests / 1_000,
            "cpu_us_per_turn": round1(cpu.as_secs_f64() * 1e6 / requests as f64),
            "of_best_other": best_other.map(|best| round2(cpu.div_duration_f64(*best))),
        })
    });
    Ok(rows.collect())
}

async fn cpu_for(target: &Target, api: Api, bodies: &[Vec<u8>]) -> anyhow::Result<Duration> {
    let address = target.url.trim_start_matches("http://");
    let mut connection = connect(address).await?;
    let before = cpu::of_process(target.pid)?;
    for body in bodies {
        send(&mut connection, address, api.path(), body.clone(), false).await?;
    }
    Ok(cpu::of_process(target.pid)?.saturating_sub(before))
}

/// Fails unless Cairn computes all token ids of a body. Otherwise it would be measured with less work than it should do.
async fn check_exact(cairn: &Target, api: Api, body: Vec<u8>) -> anyhow::Result<()> {
    let endpoint = format!("{api:?}").to_lowercase();
    let url = format!("{}/cairn/explain?endpoint={endpoint}", cairn.url);
    let degraded = request_json(Method::POST, &url, Access::default(), body.into()).await?["degraded"].take();
    ensure!(
        degraded.is_null(),
        "the router lacks token ids at {}: {degraded}",
        api.path()
    );
    Ok(())
}

/// A model's directory with the built-in chat template, which prints tools, calls and results. It has the `tokenizer.json` in
/// `tokenizer`, or else the built-in one.
fn model_dir(tokenizer: Option<&Path>) -> anyhow::Result<tempfile::TempDir> {
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    let [(tokenizer_name, built_in), _, (template_name, template)] = EMBEDDED_FILES;
    let text = match tokenizer.map(|tokenizer| tokenizer.join(tokenizer_name)) {
        Some(path) => std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?,
        None => built_in.to_owned(),
    };
    for (name, text) in [(tokenizer_name, text.as_str()), (template_name, template)] {
        std::fs::write(dir.path().join(name), text).context("cannot write the model's files")?;
    }
    Ok(dir)
}

/// Prints the rows of [`measure`].
pub fn print(rows: &[Value]) {
    let columns = ["router", "path", "mean_body_kb", "cpu_us_per_turn", "of_best_other"];
    output::table(&super::table(&columns, rows));
}
