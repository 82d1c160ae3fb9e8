//! `cairn drain`: takes engines out of service, and waits until they may stop.

mod last_engine;
mod outcome;
mod remainder;
mod target;
mod waiter;

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use cairn_cli::{block_on, output};
use cairn_fleet::engine_model::Micros;
use cairn_proto::v1::{DrainReply, DrainRequest, StatusReply, StatusRequest};
use clap::{ArgGroup, Args};

use self::outcome::Outcome;
use self::remainder::{NeedsByRole, Supply};
use self::target::Target;
use self::waiter::{POLL, Waiter};
use super::IndexAccess;
use crate::author::Author;

/// Longest time for which the index may be without a leader at the end of a wait.
const ELECTION_MAX: Duration = Duration::from_secs(30);

/// Arguments of `cairn drain`.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("engines").required(true))]
pub struct DrainArgs {
    /// The engine as `cairn status` shows it: http://HOST:PORT for all its data-parallel ranks, http://HOST:PORT#RANK for one.
    #[arg(group = "engines")]
    engine: Option<String>,
    /// Drain all engines of this host: the name that its agent reports, or the host in the engines' URLs.
    #[arg(long, group = "engines", conflicts_with = "rank")]
    host: Option<String>,
    /// Drain only this data-parallel rank.
    #[arg(long)]
    rank: Option<u32>,
    /// Resume: send new requests to the engine again. A data-parallel (DP) group resumes when none of its API servers drains.
    #[arg(long)]
    undo: bool,
    /// Hand the engine's conversations over to other engines, and return when it may stop.
    #[arg(long, conflicts_with = "undo")]
    wait: bool,
    /// Drain nothing, but say what would remain and what is needed: engines by role, and with --host also index nodes and
    /// routers. Exit code 1: too little would remain.
    #[arg(long, conflicts_with = "undo")]
    dry_run: bool,
    /// Wait also for a model's last engine, or for its last prefill or decode engine.
    #[arg(long, requires = "wait", conflicts_with = "undo")]
    force: bool,
    /// Fail if the engine still has requests after this time. Conversations move within the first half.
    #[arg(long, value_name = "TIME", default_value = "10m", requires = "wait", value_parser = cairn_cli::time)]
    timeout: Micros,
    /// Base URL of any router, for --wait and --dry-run [default: http://127.0.0.1:8080].
    #[arg(long, value_name = "URL", env = "CAIRN_ROUTER", value_delimiter = ',')]
    router: Vec<String>,
    #[command(flatten)]
    access: IndexAccess,
    #[command(flatten)]
    author: Author,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub fn run(args: DrainArgs) -> anyhow::Result<()> {
    block_on(drain(&args))
}

async fn drain(args: &DrainArgs) -> anyhow::Result<()> {
    let named = args.engine.as_deref().map(|name| Target::of_engine(name, args.rank));
    let named = named.transpose()?;
    let before = status(&args.access).await?;
    let target = named.map_or_else(
        || Target::of_host(args.host.as_deref().unwrap_or_default(), &before, args.undo),
        Ok,
    );
    if args.dry_run {
        return dry_run(args, &before, target).await;
    }
    let target = target?;

    let mut waiter = args.wait.then(|| Waiter::new(args, &target)).transpose()?;
    if let Some(waiter) = &mut waiter {
        if !args.force
            && let Some(loss) = last_engine::loss(&before, &target)
        {
            bail!("nothing was drained, because {loss}; start another engine or end its drain first, or use --force");
        }
        waiter.announce().await.context(
            "nothing was drained, because --wait needs a router that knows the engine; name one with --router URL",
        )?;
    }

    let mut warned = Vec::new();
    if args.wait {
        warn_of_shortage(args, &before, &target, &mut warned).await;
    }

    let reply = change(args, &target).await?;
    if !args.undo && !reply.lasts {
        output::note(
            "warning: until the cluster's feature level has risen, the index forgets this drain with its worker, as after a \
             long reboot; `cairn status` says what holds the level back",
        );
    }
    let outcome = Outcome::new(args, &target, &before, reply);
    outcome.print_groups();
    if let Some(waiter) = &waiter {
        waiter.wait().await?;
        if let Some(now) = confirm(args, &target).await? {
            warn_of_shortage(args, &now, &target, &mut warned).await;
        }
        waiter.warn_of_other_router().await;
    }
    outcome.print();
    Ok(())
}

/// Prints what would remain, and fails if that is too little.
async fn dry_run(args: &DrainArgs, status: &StatusReply, target: anyhow::Result<Target>) -> anyhow::Result<()> {
    let (target, no_engine) = match target {
        Ok(target) => (target, None),
        // The host may still have an index node or a router.
        Err(error) => (
            Target {
                engines: Vec::new(),
                rank: None,
            },
            Some(error),
        ),
    };
    let is_known = |url: &String| status.absent_drains.iter().any(|drain| drain.engine_url == *url);
    ensure!(
        args.host.is_some() || target.workers(status).next().is_some() || target.engines.iter().all(is_known),
        "the index knows no such engine; `cairn status` lists the engines"
    );
    let supplies = supplies(args, status, &target).await;
    if let Some(error) = no_engine.filter(|_| supplies.is_empty()) {
        return Err(error);
    }

    let is_enough = !supplies.iter().any(Supply::is_short);
    if args.json {
        output::line(
            serde_json::json!({"engines": target.engines, "is_enough": is_enough, "supplies": supplies}).to_string(),
        );
    } else {
        for supply in &supplies {
            output::line(format!(
                "{}  {}",
                if supply.is_short() { "TOO FEW" } else { "enough " },
                supply.describe()
            ));
        }
        if args.host.is_some() && supplies.iter().all(Supply::is_of_engines) {
            output::line("no working index node or router has an address with this host's name or its engines' host");
        }
        if is_enough {
            output::line("enough would remain; nothing was drained");
        }
    }
    ensure!(
        is_enough,
        "too little would remain; start more first. Nothing was drained"
    );
    Ok(())
}

async fn supplies(args: &DrainArgs, status: &StatusReply, target: &Target) -> Vec<Supply> {
    remainder::supplies(
        status,
        target,
        args.host.as_deref(),
        &NeedsByRole::read(args, status).await,
    )
}

/// Warns of each shortage that isn't among the `warned`.
async fn warn_of_shortage(args: &DrainArgs, status: &StatusReply, target: &Target, warned: &mut Vec<Supply>) {
    for supply in supplies(args, status, target).await {
        if supply.is_short() && !warned.contains(&supply) {
            output::note(format!("warning: too few {}", supply.describe()));
            warned.push(supply);
        }
    }
}

async fn status(index: &IndexAccess) -> anyhow::Result<StatusReply> {
    index
        .call(|mut admin| async move { admin.status(StatusRequest {}).await })
        .await
}

/// Starts or ends the drains, as one change.
async fn change(args: &DrainArgs, target: &Target) -> anyhow::Result<DrainReply> {
    let (first, more) = target.engines.split_first().context("no engine is named")?;
    let request = DrainRequest {
        engine_url: first.clone(),
        rank: target.rank.unwrap_or_default(),
        all_ranks: target.rank.is_none(),
        undo: args.undo,
        more_engines: more.to_vec(),
    };
    let index = args.access.through_elections();
    let call = index.call(|mut admin| {
        let request = args.author.request(request.clone());
        async move { admin.drain(request).await }
    });
    call.await
}

/// Checks at the end of a wait that the engines may still stop. Another drain or a failure may have come in between.
/// Returns the status, unless `--force` goes on without one.
async fn confirm(args: &DrainArgs, target: &Target) -> anyhow::Result<Option<StatusReply>> {
    let started = Instant::now();
    let now = loop {
        let now = status(&args.access).await.and_then(|now| {
            ensure!(now.leader != 0, "the index has no leader");
            Ok(now)
        });
        match now {
            Ok(now) => break now,
            Err(_) if args.force => return Ok(None),
            Err(error) if started.elapsed() > ELECTION_MAX => {
                return Err(error.context("the drain stays, but whether other engines serve is unknown; wait again"));
            }
            Err(_) => tokio::time::sleep(POLL).await,
        }
    };

    if let Some(worker) = target.workers(&now).find(|worker| !worker.draining) {
        bail!(
            "the drain of {} was undone, so the engine must not stop",
            worker.engine_url
        );
    }
    if !args.force
        && let Some(loss) = last_engine::loss(&now, target)
    {
        bail!(
            "by now, {loss}. The drain stays, so end it with --undo, start another engine and wait again, or use --force"
        );
    }
    Ok(Some(now))
}
