//! `cairn drain`: takes an engine out of service, and waits until the engine may stop.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use bytes::Bytes;
use cairn_cli::{block_on, output};
use cairn_fleet::engine_model::Micros;
use cairn_proto::v1::{DrainRequest, LockstepGroup, StatusReply, StatusRequest};
use clap::Args;
use http::Method;
use serde_json::{Value, json};

use super::IndexAccess;
use super::status::unreachable_servers;

/// Time between two polls of the router. The hand-over continues only while polls arrive.
const POLL: Duration = Duration::from_secs(1);
/// All routers hear within this time that somebody waits.
const HEARD_WITHIN: Duration = Duration::from_secs(2);
/// Longest time for which a router may be unavailable, as during a restart.
const ROUTER_AWAY_MAX: Duration = Duration::from_secs(30);

/// Arguments of `cairn drain`.
#[derive(Args, Debug)]
pub struct DrainArgs {
    /// The engine as `cairn status` shows it: http://HOST:PORT for all its data-parallel ranks, http://HOST:PORT#RANK for one.
    engine: String,
    /// Drain only this data-parallel rank.
    #[arg(long)]
    rank: Option<u32>,
    /// Resume: send new requests to the engine again. A data-parallel (DP) group resumes when none of its API servers drains.
    #[arg(long)]
    undo: bool,
    /// Hand the engine's conversations over to other engines, and return when it may stop.
    #[arg(long, conflicts_with = "undo")]
    wait: bool,
    /// Fail if the engine still has requests after this time. Conversations move within the first half.
    #[arg(long, value_name = "TIME", default_value = "10m", requires = "wait", value_parser = cairn_cli::time)]
    timeout: Micros,
    /// Base URL of any router, for --wait [default: http://127.0.0.1:8080].
    #[arg(long, value_name = "URL", env = "CAIRN_ROUTER", value_delimiter = ',')]
    router: Vec<String>,
    #[command(flatten)]
    access: IndexAccess,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub fn run(args: DrainArgs) -> anyhow::Result<()> {
    block_on(drain(args))
}

async fn drain(args: DrainArgs) -> anyhow::Result<()> {
    let (url, rank) = worker(&args.engine, args.rank)?;
    let mut waiter = args.wait.then(|| Waiter::new(&args, &url, rank)).transpose()?;
    if let Some(waiter) = &mut waiter {
        waiter.announce().await.context(
            "the engine isn't drained, because --wait needs a router that knows it; name one with --router URL",
        )?;
    }
    let request = DrainRequest {
        engine_url: url,
        rank: rank.unwrap_or_default(),
        all_ranks: rank.is_none(),
        undo: args.undo,
        more_engines: Vec::new(),
    };
    let call = args.access.call(|mut admin| {
        let request = request.clone();
        async move { admin.drain(request).await }
    });
    let workers = call.await?.workers;
    // Groups are only shown, so a failed call is no error.
    let status = (args.access).call(|mut admin| async move { admin.status(StatusRequest {}).await });
    let status = status.await.unwrap_or_default();
    let group = (status.groups.iter()).find(|group| workers.iter().any(|worker| group.workers.contains(worker)));
    let drained_by = group.map_or_else(Vec::new, |group| drained_servers(&status, group, &request.engine_url));
    let group = group.filter(|group| {
        !drained_by.is_empty()
            || (!args.undo && group.engine_urls.len() > 1 && drains_whole(&status, &request.engine_url, &workers))
    });
    if let Some(group) = group.filter(|_| !args.json) {
        let (name, servers) = (&group.name, group.engine_urls.join(", "));
        output::line(format!(
            "the engine steps with group {name}, which drains as a whole: {servers}"
        ));
    }
    let state = match (&waiter, args.undo) {
        (Some(waiter), _) => waiter.wait().await.map(|()| "may stop")?,
        (None, true) if group.is_some() => "still drains with its group",
        (None, true) => "accepts new requests",
        (None, false) => "is draining: it gets no new requests",
    };
    if let Some(waiter) = &waiter {
        waiter.warn_of_other_router().await;
    }
    if args.json {
        output::line(
            json!({"workers": workers, "draining": !args.undo || group.is_some(), "group": group.map(|group| &group.name),
                "drained_by": drained_by}).to_string(),
        );
    } else {
        for worker in workers {
            output::line(format!("worker {worker} {state}"));
        }
        for url in drained_by.iter().filter(|_| args.undo) {
            output::line(format!(
                "{url} still drains the group; to end that, run `cairn drain {url} --undo`"
            ));
        }
    }
    Ok(())
}

/// Whether all ranks of an API server drain. The `status` may not show yet that the `drained` workers do.
fn drains_whole(status: &StatusReply, url: &str, drained: &[u32]) -> bool {
    let mut ranks = status.workers.iter().filter(|known| known.engine_url == url).peekable();
    ranks.peek().is_some() && ranks.all(|known| known.draining || drained.contains(&known.worker))
}

/// The API servers besides `own` because of which routers drain a whole group.
fn drained_servers<'a>(status: &StatusReply, group: &'a LockstepGroup, own: &str) -> Vec<&'a str> {
    let down = unreachable_servers(group, &status.workers);
    let others = group.engine_urls.iter().map(String::as_str);
    others
        .filter(|url| *url != own && !down.contains(url) && drains_whole(status, url, &[]))
        .collect()
}

/// Asks routers how far a drain has come.
struct Waiter<'a> {
    args: &'a DrainArgs,
    routers: Vec<String>,
    /// The engine or worker, encoded for a query.
    name: String,
    started: Instant,
    timeout: Duration,
}

impl<'a> Waiter<'a> {
    fn new(args: &'a DrainArgs, url: &str, rank: Option<u32>) -> anyhow::Result<Self> {
        let name = rank.map_or_else(|| url.to_owned(), |rank| format!("{url}#{rank}"));
        Ok(Self {
            args,
            routers: args.access.access.routers(&args.router)?,
            name: url::form_urlencoded::byte_serialize(name.as_bytes()).collect(),
            started: Instant::now(),
            timeout: Duration::from_micros(args.timeout.0),
        })
    }

    /// Tells all routers of the wait. A router that heard of the drain first would send turns away from the warm cache.
    async fn announce(&mut self) -> anyhow::Result<()> {
        let live = self.args.access.access.live_routers(&self.args.router).await?;
        self.routers.sort_by_key(|router| !live.up.contains(router));
        self.started = Instant::now();
        if self.ask(0).await?["phase"] == "serving" {
            tokio::time::sleep(HEARD_WITHIN).await;
            self.started = Instant::now();
            // The router dates the drain from the last preceding poll.
            self.ask(0).await?;
        }
        Ok(())
    }

    /// After each failure, the next router is asked.
    async fn ask(&self, failures: usize) -> anyhow::Result<Value> {
        let seconds = (self.timeout / 2).saturating_sub(self.started.elapsed()).as_secs();
        let router = &self.routers[failures % self.routers.len()];
        let url = format!("{router}/cairn/drain?engine={}&seconds={seconds}", self.name);
        self.args.access.access.request(Method::POST, &url, Bytes::new()).await
    }

    /// Another router knows nothing of the drain. The drain itself has succeeded, so a failed request is no error.
    async fn warn_of_other_router(&self) {
        let url = format!("{}/cairn/status", self.routers[0]);
        let status = self
            .args
            .access
            .access
            .request(Method::GET, &url, Bytes::new())
            .await
            .unwrap_or_default();
        let mut findings = status["findings"].as_array().into_iter().flatten();
        if let Some(found) = findings.find(|found| found["check"] == "drain_bypassed") {
            let [problem, change] = ["problem", "change"].map(|key| found[key].as_str().unwrap_or_default());
            output::note(format!("warning: {problem}; {change}"));
        }
    }

    async fn wait(&self) -> anyhow::Result<()> {
        let (mut failures, mut answered, mut shown, mut has_drained) = (0, Instant::now(), String::new(), false);
        loop {
            match self.ask(failures).await {
                Ok(reply) => {
                    answered = Instant::now();
                    let (conversations, requests) = (&reply["conversations"], &reply["requests"]);
                    let text = match reply["phase"].as_str() {
                        Some("done") => return Ok(()),
                        Some("moving") => format!("conversations to move: {conversations}"),
                        Some("finishing") => format!("requests to finish: {requests}"),
                        _ if has_drained => bail!("the drain was undone, so the engine must not stop"),
                        _ => "the router doesn't know of the drain yet".to_owned(),
                    };
                    has_drained |= reply["phase"] != "serving";
                    if text != shown {
                        output::note(format!("{:4} s  {text}", self.started.elapsed().as_secs()));
                        shown = text;
                    }
                }
                Err(error) if answered.elapsed() > ROUTER_AWAY_MAX => {
                    return Err(error.context("the engine stays drained, but whether it may stop is unknown"));
                }
                Err(_) => failures += 1,
            }
            if self.started.elapsed() >= self.timeout {
                bail!("the time is up ({shown}); the engine stays drained, so wait again or stop it anyway");
            }
            tokio::time::sleep(POLL).await;
        }
    }
}

/// The engine's URL, and the rank if a single rank is meant.
fn worker(name: &str, rank: Option<u32>) -> anyhow::Result<(String, Option<u32>)> {
    let (url, named) = match name.rsplit_once('#') {
        Some((url, named)) => {
            let named: u32 = named.parse().with_context(|| {
                format!("{name:?} ends with {named:?} instead of the number of a data-parallel rank")
            })?;
            (url, Some(named))
        }
        None => (name, None),
    };
    if let (Some(named), Some(rank)) = (named, rank)
        && named != rank
    {
        bail!("{name} names rank {named}, and --rank names rank {rank}; use one of them");
    }
    Ok((url.trim_end_matches('/').to_owned(), named.or(rank)))
}
