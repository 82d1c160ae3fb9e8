//! `cairn status`: whether the fleet serves, the models, the workers with their caches, the stores, the routers, and the index nodes.

mod absent_drains;
mod configuration;
mod headline;
mod index;
mod releases;
mod revisions;
mod routers;

use std::collections::{BTreeMap, BTreeSet};

use cairn_cli::{block_on, output};
use cairn_proto::v1::{
    Finding, LockstepGroup, PoolSummary, Role, StatusReply, StatusRequest, StoreStatus, Tier, WorkerStatus,
};
use cairn_router::pages::finding;
use cairn_router::pages::fleet::Model;
use clap::Args;
use serde_json::{Value, json};

pub use self::index::{members_json, print_members};
use self::routers::OfRouters;
use super::IndexAccess;

/// Arguments of `cairn status`.
#[derive(Args, Debug)]
pub struct StatusArgs {
    #[command(flatten)]
    access: IndexAccess,
    /// Base URL of any router, to compare revisions [default: during a rollout, those that the index names].
    #[arg(long, value_name = "URL", env = "CAIRN_ROUTER", value_delimiter = ',')]
    router: Vec<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub fn run(args: StatusArgs) -> anyhow::Result<()> {
    let mut status = block_on(
        args.access
            .call(|mut admin| async move { admin.status(StatusRequest {}).await }),
    )?;
    mark_mispredicted(&mut status);
    let of_routers = block_on(OfRouters::read(&args.access, &args.router, &status))?;
    if args.json {
        let mut value = to_json(&status);
        value["comparison"] = json!(of_routers.comparison);
        for (row, worker) in value["workers"]
            .as_array_mut()
            .into_iter()
            .flatten()
            .zip(&status.workers)
        {
            row["lent"] = json!(is_lent(&status, worker));
        }
        output::line(value.to_string());
    } else {
        print(&status, &of_routers);
    }
    Ok(())
}

/// The index knows only that no event of a worker is missing. Routers see whether the engine's cache hits agree with
/// the events.
fn mark_mispredicted(status: &mut StatusReply) {
    let found = status.findings.iter().filter(|found| found.check == "prediction");
    let mispredicted: BTreeSet<&str> = found.map(|found| found.worker.as_str()).collect();
    for worker in &mut status.workers {
        if worker.exact && mispredicted.contains(name_of(worker).as_str()) {
            (worker.exact, worker.reason) = (false, "mispredicted".to_owned());
        }
    }
}

/// Whether a batch job has borrowed the worker.
pub(crate) fn is_lent(status: &StatusReply, worker: &WorkerStatus) -> bool {
    let mut pools = status.pools.iter();
    pools.any(|pool| pool.pool == worker.pool && pool.lent_workers.contains(&worker.worker))
}

/// A worker's name in findings.
fn name_of(worker: &WorkerStatus) -> String {
    format!("{}#{}", worker.engine_url.trim_end_matches('/'), worker.rank)
}

fn worker_json(worker: &WorkerStatus, groups: &[LockstepGroup]) -> Value {
    let group = groups.iter().find(|group| group.workers.contains(&worker.worker));
    json!({
        "worker": worker.worker, "engine_url": worker.engine_url, "rank": worker.rank, "pool": worker.pool,
        "role": role_name(worker), "source": worker.source, "agent": worker.agent,
        "host": known(&worker.host), "agent_release": known(&worker.agent_release),
        "incarnation": worker.incarnation, "seq": worker.seq, "exact": worker.exact, "reason": known(&worker.reason),
        "lease_live": worker.lease_live, "draining": worker.draining, "group": group.map(|group| &group.name),
        "revision": (!worker.revision.is_empty()).then_some(&worker.revision),
        "transfer_domain": (!worker.transfer_domain.is_empty()).then_some(&worker.transfer_domain),
        "inexact": (!worker.inexact.is_empty()).then_some(&worker.inexact),
        "blocks": {"gpu": worker.gpu_blocks, "cpu": worker.cpu_blocks, "shared": worker.shared_blocks},
        "lag_ms": last_heartbeat_ms(worker.lag_ms),
    })
}

/// The API servers of a group that routers or agents can't reach.
pub(super) fn unreachable_servers<'a>(group: &'a LockstepGroup, workers: &[WorkerStatus]) -> Vec<&'a str> {
    let is_down = |url: &&String| {
        let says_so = |worker: &WorkerStatus| worker.reason == "unreachable" && worker.engine_url == **url;
        group.down_urls.contains(url) || workers.iter().any(says_so)
    };
    group.engine_urls.iter().filter(is_down).map(String::as_str).collect()
}

fn group_state(group: &LockstepGroup, workers: &[WorkerStatus]) -> String {
    let (down, all) = (unreachable_servers(group, workers).len(), group.engine_urls.len());
    let draining = if group.draining { ", draining" } else { "" };
    match down {
        0 if group.draining => "draining".to_owned(),
        0 => "in use".to_owned(),
        _ if down == all => format!("unreachable{draining}"),
        _ => format!("{down} of {all} servers unreachable{draining}"),
    }
}

fn group_json(group: &LockstepGroup, workers: &[WorkerStatus]) -> Value {
    json!({"group": group.name, "pool": group.pool, "engine_urls": group.engine_urls, "workers": group.workers,
        "draining": group.draining, "unreachable": unreachable_servers(group, workers)})
}

fn store_json(store: &StoreStatus) -> Value {
    json!({
        "store": store.url, "pool": store.pool, "kind": store.kind, "tier": tier_name(store),
        "host": (!store.host.is_empty()).then_some(&store.host), "chunk_tokens": store.chunk_tokens,
        "chunks": store.chunks, "source": store.source, "agent": store.agent, "exact": store.exact,
        "reason": known(&store.reason), "lease_live": store.lease_live, "lag_ms": last_heartbeat_ms(store.lag_ms),
    })
}

fn to_json(status: &StatusReply) -> Value {
    json!({
        "cluster": status.cluster, "node": status.node, "leader": status.leader,
        "feature_level": status.feature_level, "feature_level_max": status.feature_level_max,
        "held_back_by": status.held_back_by,
        "models": Vec::from_iter(status.pools.iter().map(Model::from)),
        "members": members_json(&status.members),
        "configuration": configuration::to_json(status.configuration.as_ref()),
        "routers": configuration::routers_json(&status.routers),
        "releases": releases::to_json(status),
        "absent_drains": absent_drains::to_json(&status.absent_drains),
        "workers": status.workers.iter().map(|worker| worker_json(worker, &status.groups)).collect::<Value>(),
        "groups": status.groups.iter().map(|group| group_json(group, &status.workers)).collect::<Value>(),
        "stores": status.stores.iter().map(store_json).collect::<Value>(),
        "least_used": status.least_used.iter().map(|of| json!({"pool": of.pool, "engine_url": of.engine_url})).collect::<Value>(),
        "findings": Vec::from_iter(status.findings.iter().cloned().map(finding::Finding::from)),
    })
}

/// The subject of a router's finding.
pub fn place_of(found: &Finding) -> String {
    match (&*found.worker, &*found.pool) {
        ("", "") if found.router.is_empty() => "routers".to_owned(),
        ("", "") => format!("router {}", found.router),
        ("", pool) => format!("pool {pool}"),
        (worker, _) => worker.to_owned(),
    }
}

fn role_name(worker: &WorkerStatus) -> &'static str {
    match worker.role() {
        Role::Both => "both",
        Role::Prefill => "prefill",
        Role::Decode => "decode",
        Role::Store => "store",
    }
}

fn tier_name(store: &StoreStatus) -> &'static str {
    match store.tier() {
        Tier::Gpu => "gpu",
        Tier::Cpu => "cpu",
        Tier::Shared => "shared",
    }
}

/// A text of the index, unless it is empty.
fn known(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

/// Milliseconds since the last heartbeat of the agent that the replying node knows of; `None` before the first
/// heartbeat.
fn last_heartbeat_ms(lag_ms: u64) -> Option<u64> {
    (lag_ms > 0).then_some(lag_ms)
}

fn last_heartbeat(lag_ms: u64) -> String {
    last_heartbeat_ms(lag_ms).map_or_else(|| "-".to_owned(), |ms| format!("{ms} ms ago"))
}

/// Prints a row for each model that routers report.
fn print_models(pools: &[PoolSummary]) {
    if pools.is_empty() {
        return;
    }
    let head = ["MODEL", "REQUESTS/MIN", "SLO ATTAINMENT", "REUSED", "ENGINES", "NEEDED"];
    let mut rows = vec![head.map(String::from).to_vec()];
    rows.extend(pools.iter().map(|pool| {
        let shares = Model::from(pool);
        let percent = |share: Option<f64>| share.map(|share| format!("{:.1} %", 100.0 * share));
        let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
        vec![
            pool.pool.clone(),
            pool.requests.to_string(),
            or_dash(percent(shares.slo_attainment)),
            or_dash(percent(shares.reused)),
            pool.engines.to_string(),
            or_dash(pool.engines_needed.map(|engines| engines.to_string())),
        ]
    }));
    output::line("");
    output::table(&rows);
}

fn print(status: &StatusReply, of_routers: &OfRouters) {
    output::line(headline::lines(status).join("\n"));
    print_models(&status.pools);
    print_workers(status);
    absent_drains::print(&status.absent_drains);
    print_groups(&status.groups, &status.workers);
    print_revisions(&status.workers);
    if let Some(comparison) = &of_routers.comparison {
        comparison.print();
    }
    if !status.stores.is_empty() {
        output::line("");
        print_stores(&status.stores);
    }
    configuration::print(status);
    output::line("");
    index::print(status);
    output::line(releases::line(status));
    if !status.findings.is_empty() || !status.least_used.is_empty() {
        output::line("");
    }
    for least in &status.least_used {
        output::line(format!(
            "pool {}: removing {} loses the least cache",
            least.pool, least.engine_url
        ));
    }
    for found in &status.findings {
        output::line(format!("{}: {}: {}", found.severity, place_of(found), found.problem));
    }
}

fn print_workers(status: &StatusReply) {
    if status.workers.is_empty() {
        return;
    }
    let head = [
        "WORKER",
        "ENGINE",
        "POOL",
        "ROLE",
        "STATE",
        "GPU BLOCKS",
        "CPU BLOCKS",
        "SHARED BLOCKS",
        "LAST HEARTBEAT",
        "AGENT RELEASE",
    ];
    let mut rows = vec![head.map(String::from).to_vec()];
    rows.extend(status.workers.iter().map(|w| {
        let state = match (w.draining, known(&w.reason)) {
            (true, Some("unreachable")) => "unreachable, draining".to_owned(),
            (true, _) => "draining".to_owned(),
            (false, None) => "exact".to_owned(),
            (false, Some("unreachable")) => "unreachable".to_owned(),
            (false, Some(reason)) if w.inexact.is_empty() => format!("degraded: {reason}"),
            (false, Some(reason)) => format!("degraded: {reason} ({})", w.inexact),
        };
        let name = name_of(w);
        let lent = if is_lent(status, w) { ", lent" } else { "" };
        let state = state + lent;
        let faults = status.findings.iter().filter(|found| found.worker == name);
        let state = faults.fold(state, |state, found| format!("{state}, {}", found.check));
        vec![
            w.worker.to_string(),
            name,
            w.pool.clone(),
            role_name(w).to_owned(),
            state,
            w.gpu_blocks.to_string(),
            w.cpu_blocks.to_string(),
            w.shared_blocks.to_string(),
            last_heartbeat(w.lag_ms),
            known(&w.agent_release).unwrap_or("-").to_owned(),
        ]
    }));
    output::line("");
    output::table(&rows);
}

/// Prints the groups in lockstep, if there are any.
fn print_groups(groups: &[LockstepGroup], workers: &[WorkerStatus]) {
    if groups.is_empty() {
        return;
    }
    let mut rows = vec![
        ["DP GROUP", "POOL", "RANKS", "STATE", "API SERVERS"]
            .map(String::from)
            .to_vec(),
    ];
    rows.extend(groups.iter().map(|group| {
        vec![
            group.name.clone(),
            group.pool.clone(),
            group.workers.len().to_string(),
            group_state(group, workers),
            group.engine_urls.join(", "),
        ]
    }));
    output::line("");
    output::table(&rows);
}

/// Prints the revisions and transfer domains of each pool, unless none is known.
fn print_revisions(workers: &[WorkerStatus]) {
    let has_domains = workers.iter().any(|worker| !worker.transfer_domain.is_empty());
    if !has_domains && workers.iter().all(|worker| worker.revision.is_empty()) {
        return;
    }
    let mut groups: BTreeMap<[&str; 3], BTreeMap<&str, usize>> = BTreeMap::new();
    for worker in workers {
        let roles = groups
            .entry([&worker.pool, &worker.transfer_domain, &worker.revision])
            .or_default();
        *roles.entry(role_name(worker)).or_default() += 1;
    }
    let mut rows = vec![
        ["POOL", "TRANSFER DOMAIN", "WORKERS", "REVISION"]
            .map(String::from)
            .to_vec(),
    ];
    for ([pool, domain, revision], roles) in groups {
        let count = |(role, count): (&&str, &usize)| match *role {
            "both" => count.to_string(),
            role => format!("{count} {role}"),
        };
        let counts: Vec<String> = roles.iter().map(count).collect();
        let revision = if revision.is_empty() { "unknown" } else { revision };
        let domain = if domain.is_empty() { "any" } else { domain };
        rows.push(vec![
            pool.to_owned(),
            domain.to_owned(),
            counts.join(", "),
            revision.to_owned(),
        ]);
    }
    if !has_domains {
        for row in &mut rows {
            row.remove(1);
        }
    }
    output::line("");
    output::table(&rows);
}

fn print_stores(stores: &[StoreStatus]) {
    let head = [
        "STORE",
        "POOL",
        "TIER",
        "READ BY",
        "STATE",
        "CHUNKS",
        "CHUNK TOKENS",
        "LAST HEARTBEAT",
    ];
    let mut rows = vec![head.map(String::from).to_vec()];
    rows.extend(stores.iter().map(|store| {
        vec![
            store.url.clone(),
            store.pool.clone(),
            tier_name(store).to_owned(),
            match store.host.as_str() {
                "" => "all workers".to_owned(),
                host => format!("host {host}"),
            },
            known(&store.reason).map_or_else(|| "exact".to_owned(), |reason| format!("degraded: {reason}")),
            store.chunks.to_string(),
            store.chunk_tokens.to_string(),
            last_heartbeat(store.lag_ms),
        ]
    }));
    output::table(&rows);
}
