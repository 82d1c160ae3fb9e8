//! `cairn policy`: sets the routing policy of a pool for the whole cluster.

use anyhow::anyhow;
use cairn_cli::{block_on, output};
use cairn_proto::v1::{SetPolicyRequest, StatusRequest};
use cairn_router::PASS_THROUGH;
use cairn_router::trial::ClientChange;
use cairn_routing::PolicyConfig;
use clap::Args;
use serde_json::json;

use super::IndexAccess;
use crate::client_changes;

/// Arguments of `cairn policy`.
#[derive(Args, Debug)]
#[command(after_help = policies())]
pub struct PolicyArgs {
    /// Name of the pool.
    pool: String,
    /// Name of the policy; `default` for the one in each router's configuration.
    policy: String,
    #[command(flatten)]
    access: IndexAccess,
    /// Switch from `pass-through` although clients would notice a change.
    #[arg(long)]
    accept_changes: bool,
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

/// Runs the command.
pub fn run(args: PolicyArgs) -> anyhow::Result<()> {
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
    if policy != PASS_THROUGH {
        let status = block_on(
            args.access
                .call(|mut admin| async move { admin.status(StatusRequest {}).await }),
        )?;
        let of_pool = status.findings.into_iter().filter(|finding| finding.pool == args.pool);
        let changes = Vec::from_iter(of_pool.filter_map(ClientChange::of));
        client_changes::confirm(&changes, args.accept_changes)?;
    }
    let request = SetPolicyRequest {
        pool: args.pool.clone(),
        policy,
    };
    block_on(args.access.call(|mut admin| {
        let request = request.clone();
        async move { admin.set_policy(request).await }
    }))?;
    if args.json {
        output::line(json!({"pool": args.pool, "policy": args.policy}).to_string());
    } else {
        output::line(format!("pool {} now uses the policy {}", args.pool, args.policy));
    }
    Ok(())
}
