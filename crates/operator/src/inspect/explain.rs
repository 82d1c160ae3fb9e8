//! `cairn explain`: which worker a router chooses or chose, what each candidate costs, and why a candidate has no cache
//! hit.

mod past;
mod session;

use std::path::PathBuf;

use anyhow::Context;
use bytes::Bytes;
use cairn_cli::{block_on, output};
use cairn_net::security::read_secret_to_send;
use clap::{ArgGroup, Args};
use http::Method;
use serde_json::Value;
use url::form_urlencoded::Serializer;

use super::access::RouterAccess;

/// Arguments of `cairn explain`.
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("which request").required(true).args(["body", "request", "session", "last"])))]
pub struct ExplainArgs {
    #[command(flatten)]
    router: RouterAccess,
    /// Explain this request body without sending it: a JSON file, or `-` for standard input.
    #[arg(long, value_name = "FILE")]
    body: Option<PathBuf>,
    /// Explain a past request of any router, by its `x-request-id` or trace id.
    #[arg(long, value_name = "ID")]
    request: Option<String>,
    /// List the turns of a session that the routers still have, by the session's id or by `session_hash` of the access log.
    #[arg(long, value_name = "ID")]
    session: Option<String>,
    /// Explain the last request of all routers.
    #[arg(long)]
    last: bool,
    /// Endpoint that the body is for: chat, completions, responses, messages, generate or embeddings. By default detected from
    /// the body, where `messages` means chat and `input` embeddings.
    #[arg(long, value_name = "NAME", requires = "body")]
    endpoint: Option<String>,
    /// Routing policy to use instead of the pool's.
    #[arg(long, requires = "body")]
    policy: Option<String>,
    /// File with the key of the tenant that would send the body, if the router has tenants.
    #[arg(long, value_name = "FILE", requires = "body")]
    api_key_file: Option<PathBuf>,
    /// Also print the token ids of each prompt, as the router computes them.
    #[arg(long, requires = "body")]
    token_ids: bool,
    /// Show all candidates that the router has kept, not only the best ones.
    #[arg(long)]
    all: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub fn run(mut args: ExplainArgs) -> anyhow::Result<()> {
    if let Some(file) = &args.api_key_file {
        let key =
            read_secret_to_send(file).with_context(|| format!("--api-key-file: cannot read {}", file.display()))?;
        args.router.access.api_key = Some(key);
    }
    if let Some(id) = &args.session {
        let turns = block_on(session::turns(&args.router, id))?;
        if args.json {
            output::line(serde_json::json!({"turns": turns}).to_string());
        } else {
            session::print(&turns);
        }
        return Ok(());
    }
    let decision = match &args.body {
        Some(file) => {
            let access = &args.router.access;
            let router = block_on(access.live_routers(&args.router.router))?.up.swap_remove(0);
            let body = read_body(file)?;
            let mut query = Serializer::new(String::new());
            query.extend_pairs(args.endpoint.iter().map(|name| ("endpoint", name)));
            query.extend_pairs(args.policy.iter().map(|name| ("policy", name)));
            query.extend_pairs(args.token_ids.then_some(("token_ids", "true")));
            let url = format!("{router}/cairn/explain?{}", query.finish());
            block_on(access.request(Method::POST, &url, body))?
        }
        None => block_on(past::find(&args.router, args.request.as_deref()))?,
    };
    if args.json {
        output::line(serde_json::to_string(&decision)?);
        return Ok(());
    }
    if args.body.is_none() {
        past::print(&decision);
    }
    if !decision["chosen"].is_null() {
        print(&decision, args.all);
    }
    Ok(())
}

fn read_body(file: &PathBuf) -> anyhow::Result<Bytes> {
    if file.as_os_str() == "-" {
        let mut body = Vec::new();
        std::io::Read::read_to_end(&mut std::io::stdin().lock(), &mut body)
            .context("cannot read the request body from standard input")?;
        return Ok(body.into());
    }
    Ok(std::fs::read(file)
        .with_context(|| format!("cannot read the request body {}", file.display()))?
        .into())
}

fn print(decision: &Value, shows_all: bool) {
    let text = |key: &str| decision.get(key).map(plain).unwrap_or_default();
    output::line(format!(
        "pool {}, {} prompt tokens, policy {}",
        text("pool"),
        text("tokens"),
        text("policy")
    ));
    output::line(format!("chosen: worker {} ({})", text("chosen"), text("reason")));
    if decision["decode"].is_string() {
        output::line(format!("decode: worker {}", text("decode")));
    }
    if let peer @ Value::Object(_) = &decision["peer"] {
        let (worker, tokens) = (plain(&peer["worker"]), plain(&peer["tokens"]));
        output::line(match peer["opens_session"] == true {
            true => format!("peer: worker {worker} has {tokens} more tokens, but this request only connects the pair"),
            false => format!("peer: {tokens} tokens are fetched from worker {worker}"),
        });
    }
    if decision["wait_reason"].is_string() {
        output::line(format!(
            "waited {} ms in the queue ({}); the times below begin after that",
            text("wait_ms"),
            text("wait_reason")
        ));
    }
    if let targets @ Value::Object(_) = &decision["targets"] {
        let parts = [
            ("ttft_ms", "TTFT ", " ms"),
            ("tpot_ms", "TPOT ", " ms"),
            ("class", "class ", ""),
            ("class_name", "class name ", ""),
            ("outcome", "outcome ", ""),
        ];
        let known = labelled(targets, &parts);
        output::line(format!("SLOs: {}", known.join(", ")));
    } else if decision["class"].as_i64().is_some_and(|class| class != 0) {
        output::line(format!("class {}", text("class")));
    }
    for (label, times) in ["predicted", "real"].map(|key| (key, &decision[key])) {
        let parts = [
            ("ttft_ms", "TTFT ", " ms"),
            ("tpot_ms", "TPOT ", " ms"),
            ("e2e_ms", "end-to-end ", " ms"),
            ("output_tokens", "", " tokens"),
        ];
        let known = labelled(times, &parts);
        if !known.is_empty() {
            output::line(format!("{label}: {}", known.join(", ")));
        }
    }
    if let Some(prompts) = decision.get("token_ids").and_then(Value::as_array) {
        for ids in prompts {
            output::line(format!("token ids: {ids}"));
        }
    }
    let mut candidates = decision["candidates"].as_array().cloned().unwrap_or_default();
    let workers = decision["workers"].as_u64().unwrap_or(candidates.len() as u64);
    if workers > SHOWN_MAX as u64 {
        candidates.sort_by_key(|candidate| {
            let is_named = ["chosen", "decode"]
                .iter()
                .any(|key| decision[key] == candidate["worker"]);
            let cost_us = candidate["cost_ms"].as_f64().unwrap_or_default() * 1e3;
            (!is_named, candidate["eligible"] == false, cost_us as u64)
        });
        candidates.truncate(if shows_all { usize::MAX } else { SHOWN_MAX });
    }
    let is_chosen = |candidate: &Value| decision["chosen"] == candidate["worker"];
    if decision["decode"].is_string() {
        // The role only keeps a worker from whole requests.
        let of_one_role = candidates.iter_mut().filter(|candidate| candidate["why_not"] == "role");
        of_one_role.for_each(|candidate| candidate["why_not"] = Value::Null);
    }
    for rows in table(&candidates) {
        output::line("");
        output::table(&rows);
    }
    if workers > candidates.len() as u64 {
        output::line(format!("these are the best {} of {workers} workers", candidates.len()));
    }
    if !candidates.is_empty() {
        wrapped(LEGEND);
    }
    print_causes(decision);
    let has_hit = (candidates.iter()).any(|candidate| is_chosen(candidate) && candidate["why_zero"].is_null());
    let place = if has_hit { " on other workers" } else { "" };
    for advice in advice(&candidates) {
        wrapped(&format!("no cache hit{place}: {advice}"));
    }
}

/// Prints why prompt tokens are computed. Each cause has its tokens' share of the chosen worker's estimated prefill.
fn print_causes(decision: &Value) {
    let causes = decision["computed"].as_array().map_or(&[][..], Vec::as_slice);
    let tokens = |cause: &Value| cause["tokens"].as_f64().unwrap_or_default();
    let all_tokens: f64 = causes.iter().map(tokens).sum();
    let mut candidates = decision["candidates"].as_array().into_iter().flatten();
    let chosen = candidates.find(|candidate| candidate["worker"] == decision["chosen"]);
    let prefill_ms = chosen.and_then(|chosen| chosen["prefill_ms"].as_f64());
    if !causes.is_empty() {
        output::line("");
    }
    if let (Some(prefill_ms), Some(slo_ms)) = (prefill_ms, decision["targets"]["ttft_ms"].as_f64())
        && prefill_ms > slo_ms
    {
        output::line(format!(
            "the prefill alone takes about {prefill_ms:.0} ms, which exceeds the TTFT SLO"
        ));
    }
    for cause in causes {
        let time = prefill_ms.map(|ms| format!(" (about {:.0} ms)", ms * tokens(cause) / all_tokens.max(1.0)));
        let remedy = cause["remedy"].as_str().filter(|remedy| !remedy.is_empty());
        wrapped(&format!(
            "computed {} tokens{}: {}{}",
            plain(&cause["tokens"]),
            time.unwrap_or_default(),
            plain(&cause["text"]),
            remedy.map(|remedy| format!("; {remedy}")).unwrap_or_default()
        ));
    }
}

/// Candidates that are shown without `--all`.
const SHOWN_MAX: usize = 16;
/// Explains the terms of the cost that are no times of the request itself.
const LEGEND: &str = "The lowest cost wins. The penalty is the price of delaying other requests, and the risk is the price of expected SLO misses.";
/// Width of the output in columns.
const WIDTH: usize = 120;

/// The JSON key and the two lines of the head of each column, and whether the column is shown even if 0 for all
/// candidates.
const COLUMNS: [(&str, &str, &str, bool); 22] = [
    ("worker", "WORKER", "", true),
    ("gpu_tokens", "GPU", "TOKENS", true),
    ("cpu_tokens", "CPU", "TOKENS", false),
    ("peer_tokens", "PEER", "TOKENS", false),
    ("shared_tokens", "SHARED", "TOKENS", false),
    ("inferred_tokens", "OF THAT", "INFERRED", false),
    ("queue_ms", "QUEUE", "ms", true),
    ("prefill_ms", "PREFILL", "ms", true),
    ("fetch_ms", "FETCH", "ms", false),
    ("transfer_ms", "TRANSFER", "ms", false),
    ("others_ms", "PENALTY", "ms", true),
    ("batch_ms", "BATCH", "ms", false),
    ("memory_ms", "MEMORY", "ms", false),
    ("slowdown_ms", "SLOW", "ms", false),
    ("others_at_risk", "OTHERS", "AT RISK", false),
    ("own_risk", "OWN", "RISK", false),
    ("risk_ms", "RISK", "ms", false),
    ("paid_ms", "CREDIT", "ms", false),
    ("cost_ms", "COST", "ms", true),
    ("fits", "WAITS", "FOR", false),
    ("why_not", "INELIGIBLE", "", false),
    ("why_zero", "NO CACHE HIT", "", false),
];

/// The candidates as rows. Columns that don't fit go into further tables below.
fn table(candidates: &[Value]) -> Vec<Vec<Vec<String>>> {
    let column = |(key, top, bottom, is_fixed): (&str, &str, &str, bool)| {
        let cells: Vec<String> = candidates.iter().map(|candidate| plain(&candidate[key])).collect();
        let is_used = cells.iter().any(|cell| !["", "0", "0.00"].contains(&cell.as_str()));
        (is_fixed || is_used).then(|| [vec![top.to_owned(), bottom.to_owned()], cells].concat())
    };
    let width = |column: &Vec<String>| column.iter().map(|cell| cell.chars().count() + 2).max().unwrap_or(0);
    let mut columns = COLUMNS.into_iter().filter_map(column);
    let names = columns.next().unwrap_or_default();
    let mut tables = vec![vec![names.clone()]];
    for column in columns {
        match tables.last_mut() {
            Some(last) if last.iter().map(width).sum::<usize>() + width(&column) <= WIDTH + 2 => last.push(column),
            Some(_) | None => tables.push(vec![names.clone(), column]),
        }
    }
    let rows = |columns: Vec<Vec<String>>| {
        let rows = (0..names.len()).map(|row| columns.iter().map(|column| column[row].clone()).collect::<Vec<_>>());
        rows.filter(|row| row.iter().any(|cell| !cell.is_empty())).collect()
    };
    tables.into_iter().map(rows).collect()
}

/// Prints a text in lines that fit.
fn wrapped(text: &str) {
    let mut line = String::new();
    for word in text.split(' ') {
        if line.chars().count() + word.chars().count() > WIDTH {
            output::line(std::mem::replace(&mut line, "  ".to_owned()).trim_end());
        }
        line.extend([word, " "]);
    }
    output::line(line.trim_end());
}

/// The reasons why candidates have no cache hit, each once, with what to check.
fn advice(candidates: &[Value]) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for reason in candidates
        .iter()
        .filter_map(|c| c.get("why_zero").and_then(Value::as_array))
        .flatten()
    {
        let (name, advice) = (reason.get("why").map(plain), reason.get("advice").map(plain));
        let text = format!("{}: {}", name.unwrap_or_default(), advice.unwrap_or_default());
        if !lines.contains(&text) {
            lines.push(text);
        }
    }
    lines
}

/// Formats each of the `(key, label, unit)` that `object` has.
fn labelled(object: &Value, parts: &[(&str, &str, &str)]) -> Vec<String> {
    let known = parts.iter().filter(|(key, ..)| !object[*key].is_null());
    known
        .map(|(key, label, unit)| format!("{label}{}{unit}", plain(&object[*key])))
        .collect()
}

/// A JSON value as a table cell.
fn plain(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(reasons) => {
            let named: Vec<&str> = reasons
                .iter()
                .filter_map(|r| r.get("why").and_then(Value::as_str))
                .collect();
            named.join(", ")
        }
        Value::Object(_) if value["when"] == "later" => plain(&value["why"]),
        Value::Object(_) if value["when"].is_string() => String::new(),
        Value::Number(n) if n.is_f64() => format!("{:.2}", n.as_f64().unwrap_or_default()),
        other => other.to_string(),
    }
}
