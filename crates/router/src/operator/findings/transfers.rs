//! Findings about disaggregation: transfer paths that fail or are slow, missing halves of pairs, and KV blocks that nobody fetches.

use cairn_checks::Check;
use cairn_index::{Role, WorkerId};
use cairn_routing::{BadPath, PathFault};

use super::list::{ERROR, Findings, WARNING};
use crate::fleet::Fleet;
use crate::fleet::pool::{Pool, Worker};

/// Maximum number of pairs that a finding names.
const PAIRS_MAX: usize = 4;

/// A worker whose paths are all bad gets a separate finding. The other pairs share a finding per fault.
pub(super) fn check_paths(fleet: &Fleet, paths: &[BadPath], findings: &mut Findings) {
    const NETWORK: &str = "check the network cards, the firewall, and the addresses of the KV connectors, such as VLLM_NIXL_SIDE_CHANNEL_HOST";
    const RECOMPUTE: &str = "look for failed KV loads in the decode engines' logs; check VLLM_NIXL_SIDE_CHANNEL_HOST, the network cards, the firewall, and that transfers use RDMA";
    const LINK: &str = "nothing if the engines are on different networks; else check that transfers use RDMA";
    let name = |id: WorkerId| {
        let worker = fleet.worker(id).map(|(_, worker)| worker);
        worker.filter(|worker| !worker.engine.is_down()).map(Worker::name)
    };
    for fault in [PathFault::Fails, PathFault::AsSlowAsPrefill, PathFault::Slow] {
        let (severity, check, what, change) = match fault {
            PathFault::Fails => (ERROR, Check::PathBroken, "fail", NETWORK),
            PathFault::AsSlowAsPrefill => (
                WARNING,
                Check::PathSlow,
                "fail silently, or are as slow as a prefill",
                RECOMPUTE,
            ),
            PathFault::Slow => (WARNING, Check::PathSlow, "take more than twice the usual time", LINK),
        };
        let mut pairs = Vec::new();
        for path in paths.iter().filter(|path| path.fault == fault) {
            let (worker, direction) = match (path.prefill.map(name), path.decode.map(name)) {
                (Some(Some(prefill)), Some(Some(decode))) => {
                    pairs.push((prefill, decode));
                    continue;
                }
                (Some(Some(prefill)), None) => (prefill, "from"),
                (None, Some(Some(decode))) => (decode, "to"),
                // An engine that is down has a separate finding.
                _ => continue,
            };
            findings.worker = worker;
            findings.add(
                severity,
                check,
                format!("KV transfers {direction} this engine {what}"),
                change,
            );
        }
        findings.worker.clear();
        if !pairs.is_empty() {
            let named = pairs.iter().take(PAIRS_MAX).map(|(from, to)| format!("{from} to {to}"));
            let (count, named) = (pairs.len(), Vec::from_iter(named).join(", "));
            let which = if count > PAIRS_MAX {
                format!("on {count} paths, such as")
            } else {
                "from".into()
            };
            findings.add(severity, check, format!("KV transfers {what} {which} {named}"), change);
        }
    }
}

pub(super) fn check_decoders(pool: &Pool, lacks_decoders: bool, findings: &mut Findings) {
    let is_up = |worker: &&Worker| worker.spec.role == Role::Prefill && !worker.draining && !worker.engine.is_down();
    let Some(prefill) = pool.workers.iter().find(is_up).filter(|_| lacks_decoders) else {
        return;
    };
    let (severity, fate) = match prefill.dialect().halves_serve_whole() {
        true => (WARNING, "its prefill engines serve whole requests, slowly"),
        false => (ERROR, "its requests get status 503"),
    };
    let problem = format!("it has no decode engine, so {fate}");
    findings.add(
        severity,
        Check::NoDecodeEngine,
        problem,
        "start a decode engine, or end a drain",
    );
}

/// SGLang's decode engines can't compute prompts.
pub(super) fn check_prefill(pool: &Pool, findings: &mut Findings) {
    let is_up = |worker: &&Worker| !worker.draining && !worker.engine.is_down();
    let mut up = pool.workers.iter().filter(is_up).peekable();
    let needs_prefill = |worker: &Worker| worker.spec.role == Role::Decode && !worker.dialect().halves_serve_whole();
    if up.peek().is_some() && up.all(needs_prefill) {
        findings.add(
            ERROR,
            Check::NoPrefillEngine,
            "it has no prefill engine, so its requests get status 503",
            "start a prefill engine, or end a drain",
        );
    }
}

pub(super) fn check(worker: &Worker, findings: &mut Findings) {
    if worker.spec.rank == 0 && worker.engine.transfers.names_loopback() {
        findings.add(
            WARNING,
            Check::TransferFails,
            "it tells decode engines on other hosts to fetch its KV blocks from localhost, so they compute the prompts again",
            "start it with VLLM_NIXL_SIDE_CHANNEL_HOST set to its host's IP address",
        );
    }
    if worker.spec.rank == 0 && worker.engine.transfers.pins_blocks() {
        findings.add(
            WARNING,
            Check::BlocksPinned,
            "it keeps the KV blocks of finished requests for minutes, and stops serving when they fill its cache",
            "remove bidirectional_kv_xfer from the kv_connector_extra_config of the decode engines",
        );
    }
}
