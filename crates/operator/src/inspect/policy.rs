//! `cairn policy`: sets the routing policy of a pool for the whole cluster.

use anyhow::{anyhow, bail};
use cairn_cli::{block_on, output};
use cairn_proto::v1::{SetPolicyRequest, StatusRequest};
use cairn_router::PASS_THROUGH;
use cairn_router::pages::status::Status;
use cairn_router::trial::ClientChange;
use cairn_routing::PolicyConfig;
use clap::Args;
use serde_json::json;

use super::IndexAccess;
use crate::apply::Stored;
use crate::author::Author;
use crate::client_changes;

/// Arguments of `cairn policy`.
#[derive(Args, Debug)]
#[command(after_help = policies())]
pub struct PolicyArgs {
    /// Name of the pool. With --router, any name or alias of its model.
    pool: String,
    /// Name of the policy; `default` for the one in each router's configuration.
    policy: String,
    #[command(flatten)]
    access: IndexAccess,
    /// Base URL of a router, which knows the pool's other names.
    #[arg(long, value_name = "URL", env = "CAIRN_ROUTER", value_delimiter = ',')]
    router: Vec<String>,
    /// Switch from `pass-through` although clients would notice a change.
    #[arg(long)]
    accept_changes: bool,
    #[command(flatten)]
    author: Author,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

fn policies() -> String {
    let policies = PolicyConfig::NAMES.into_iter().zip(PolicyConfig::DESCRIPTIONS);
    let policies = policies.chain([(PASS_THROUGH, "none: the router at `pass_through_url` gets all requests")]);
    let lines = policies.map(|(name, description)| format!("\n  {name:<16}{description}"));
    format!(
        "Policies, and the workers that they choose:{}",
        lines.collect::<String>()
    )
}

/// The pool's own name, from the first router that responds. The index knows no aliases.
async fn own_name(args: &PolicyArgs) -> anyhow::Result<String> {
    let access = &args.access.access;
    if args.router.is_empty() && access.role_config()?.router.is_none() {
        output::note(format!(
            "note: no engine is in a pool {}; for another name of a model, add --router",
            args.pool
        ));
        return Ok(args.pool.clone());
    }
    for router in access.routers(&args.router)? {
        match access.page::<Status>(&router, "status").await {
            Ok(status) => {
                let pool = status.pools.into_iter().find(|pool| pool.names.contains(&args.pool));
                return Ok(pool.map_or_else(|| args.pool.clone(), |pool| pool.pool));
            }
            Err(error) => output::note(format!("warning: cannot read the pools' names: {error:#}")),
        }
    }
    Ok(args.pool.clone())
}

/// The pool's `policy` in the cluster's configuration.
async fn applied_policy(args: &PolicyArgs) -> anyhow::Result<Option<String>> {
    let stored = Stored::fetch(&args.access.through_elections(), 0).await?;
    let pools = stored.content.settings.config().map_err(anyhow::Error::msg)?.pool;
    let own = pools.into_iter().filter(|pool| pool.name == args.pool);
    Ok(own.map(|pool| pool.policy).find(|policy| !policy.is_empty()))
}

/// Runs the command.
pub fn run(mut args: PolicyArgs) -> anyhow::Result<()> {
    let policy = if args.policy == "default" {
        String::new()
    } else if args.policy == PASS_THROUGH {
        args.policy.clone()
    } else {
        let policy = PolicyConfig::by_name(&args.policy);
        policy
            .map_err(|error| anyhow!("{error}. There are also {PASS_THROUGH} and default"))?
            .name()
            .to_owned()
    };
    let status = block_on(
        args.access
            .call(|mut admin| async move { admin.status(StatusRequest {}).await }),
    )?;
    if status.workers.iter().all(|worker| worker.pool != args.pool) {
        args.pool = block_on(own_name(&args))?;
    }
    let applied = match status.configuration {
        Some(_) => block_on(applied_policy(&args))?,
        None => None,
    };
    if let Some(applied) = applied.as_ref().filter(|_| !policy.is_empty()) {
        bail!(
            "nothing was changed, because the applied file sets policy = \"{applied}\" for the pool {}, which takes precedence. Change \
             or remove that line, and run `cairn apply`",
            args.pool
        );
    }
    if policy != PASS_THROUGH {
        let of_pool = status.findings.into_iter().filter(|finding| finding.pool == args.pool);
        let changes = Vec::from_iter(of_pool.filter_map(ClientChange::of));
        client_changes::confirm(&changes, args.accept_changes)?;
    }
    let request = SetPolicyRequest {
        pool: args.pool.clone(),
        policy,
    };
    block_on(args.access.through_elections().call(|mut admin| {
        let request = args.author.request(request.clone());
        async move { admin.set_policy(request).await }
    }))?;
    args.policy = applied.unwrap_or(args.policy);
    if args.json {
        output::line(json!({"pool": args.pool, "policy": args.policy}).to_string());
    } else {
        output::line(format!("pool {} now uses the policy {}", args.pool, args.policy));
    }
    Ok(())
}
