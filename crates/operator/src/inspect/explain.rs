//! `cairn explain`: which worker a router chooses or chose, what each candidate costs, and why a candidate has no cache
//! hit.

mod candidates;
mod past;
mod phrase;
mod session;

use std::path::PathBuf;

use anyhow::Context;
use bytes::Bytes;
use cairn_cli::{block_on, output};
use cairn_net::security::read_secret_to_send;
use cairn_router::pages::decisions::Decision;
use cairn_router::pages::explanation::{DryRun, Explanation, PeerFetch, Times};
use clap::{ArgGroup, Args};
use http::Method;
use url::form_urlencoded::Serializer;

use self::phrase::{ms, phrase};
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
    let Some(file) = &args.body else {
        let found = block_on(past::find(&args.router, args.request.as_deref()))?;
        if args.json {
            output::line(serde_json::to_string(&found)?);
            return Ok(());
        }
        past::print(&found);
        if let Some(decision) = &found.newest.decision {
            print_decision(decision, args.all);
        }
        return Ok(());
    };

    let dry_run = dry_run(&args, file)?;
    if args.json {
        output::line(serde_json::to_string(&dry_run)?);
    } else {
        print_dry_run(&dry_run, args.all);
    }
    Ok(())
}

/// Has a router decide about the body in `file`.
fn dry_run(args: &ExplainArgs, file: &PathBuf) -> anyhow::Result<DryRun> {
    let access = &args.router.access;
    let router = block_on(access.live_routers(&args.router.router))?.up.swap_remove(0);
    let body = read_body(file)?;
    let mut query = Serializer::new(String::new());
    query.extend_pairs(args.endpoint.iter().map(|name| ("endpoint", name)));
    query.extend_pairs(args.policy.iter().map(|name| ("policy", name)));
    query.extend_pairs(args.token_ids.then_some(("token_ids", "true")));
    let url = format!("{router}/cairn/explain?{}", query.finish());
    block_on(access.request(Method::POST, &url, body))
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

fn print_dry_run(dry_run: &DryRun, shows_all: bool) {
    let explanation = &dry_run.explanation;
    print_choice(explanation, dry_run.peer.as_ref());
    if dry_run.class != 0 {
        output::line(format!("class {}", dry_run.class));
    }
    print_times("predicted", explanation.predicted);
    for ids in dry_run.token_ids.iter().flatten() {
        output::line(format!("token ids: {}", serde_json::json!(ids)));
    }
    candidates::print(explanation, explanation.candidates.len(), None, shows_all);
}

fn print_decision(decision: &Decision, shows_all: bool) {
    let Decision {
        explanation,
        circumstances,
        ..
    } = decision;
    print_choice(explanation, circumstances.peer.as_ref());
    if let (Some(wait_ms), Some(reason)) = (circumstances.wait_ms, &circumstances.wait_reason) {
        output::line(format!(
            "waited {wait_ms} ms in the queue ({reason}); the times below begin after that"
        ));
    }

    let targets = circumstances.targets.as_ref();
    if let Some(targets) = targets {
        let known = phrase([
            targets.ttft_ms.map(|ms| format!("TTFT {ms} ms")),
            targets.tpot_ms.map(|ms| format!("TPOT {ms} ms")),
            Some(format!("class {}", targets.class)),
            targets.class_name.as_ref().map(|name| format!("class name {name}")),
            targets.outcome.as_ref().map(|outcome| format!("outcome {outcome}")),
        ]);
        output::line(format!("SLOs: {known}"));
    } else if let Some(class) = circumstances.class.filter(|class| *class != 0) {
        output::line(format!("class {class}"));
    }

    print_times("predicted", explanation.predicted);
    print_times("real", decision.real);
    let ttft_slo_ms = targets.and_then(|targets| targets.ttft_ms);
    candidates::print(explanation, decision.workers, ttft_slo_ms, shows_all);
}

fn print_choice(explanation: &Explanation, peer: Option<&PeerFetch>) {
    let Explanation {
        pool,
        tokens,
        policy,
        chosen,
        reason,
        ..
    } = explanation;
    output::line(format!("pool {pool}, {tokens} prompt tokens, policy {policy}"));
    output::line(format!("chosen: worker {chosen} ({reason})"));
    if let Some(decode) = &explanation.decode {
        output::line(format!("decode: worker {decode}"));
    }
    if let Some(PeerFetch {
        worker,
        tokens,
        opens_session,
    }) = peer
    {
        output::line(match opens_session {
            true => format!("peer: worker {worker} has {tokens} more tokens, but this request only connects the pair"),
            false => format!("peer: {tokens} tokens are fetched from worker {worker}"),
        });
    }
}

fn print_times(label: &str, times: Option<Times>) {
    let Some(times) = times else { return };
    let known = phrase([
        ms("TTFT", times.ttft_ms),
        ms("TPOT", times.tpot_ms),
        ms("end-to-end", Some(times.e2e_ms)),
        times.output_tokens.map(|tokens| format!("{tokens} tokens")),
    ]);
    output::line(format!("{label}: {known}"));
}
