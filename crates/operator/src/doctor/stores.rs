//! Stores of KV chunks: stores that the index doesn't know exactly, and unsafe clients of a tier.

use cairn_agent::UnsafeClients;
use cairn_checks::{Check, Severity};
use cairn_proto::v1::StoreStatus;
use cairn_router::pages::status::Store;

use super::finding::Findings;
use super::fleet::{Fleet, Service};

const TURN_EVENTS_ON: &str =
    "set `notify-keyspace-events` to `E$gxe` on every node of the store, for a managed one in its provider's settings";
const USE_VALKEY_ADAPTER: &str = "use LMCache's multiprocess server with an --l2-adapter of the type \"valkey\", or from vLLM 0.34 on vLLM's own \
                                  offloading: docs/lmcache.md#other-clients-of-lmcache";

/// Checks all stores.
pub fn check(fleet: &Fleet, findings: &mut Findings) {
    for store in fleet.index.iter().flat_map(|index| &index.stores) {
        let of_routers = fleet.routers.iter().flat_map(|router| &router.status.stores);
        let of_routers = Vec::from_iter(of_routers.filter(|known| known.source == store.source));
        if !super::directories::check_state(store, fleet, findings) {
            check_state(store, &of_routers, findings);
        }
    }
    for agent in &fleet.agents {
        check_agent(agent, findings);
    }
    for (url, clients) in &fleet.unsafe_clients {
        check_clients(url, *clients, findings);
    }
}

fn check_state(store: &StoreStatus, of_routers: &[&Store], findings: &mut Findings) {
    let mut add =
        |severity, check, problem: &str, change: &str| findings.add(severity, check, &*store.url, problem, change);
    match store.reason.as_str() {
        "" => {}
        "silent" => add(
            Severity::Warning,
            Check::StoreEvents,
            "keys of the store have changed without events, so the index learns of changes late",
            TURN_EVENTS_ON,
        ),
        "no_events" => add(
            Severity::Note,
            Check::StoreEvents,
            "the store forbids CONFIG or CLUSTER SLOTS, and not every node has sent an event yet",
            TURN_EVENTS_ON,
        ),
        "mismatch" => {
            let rule = store.kind.trim_start_matches("lmcache; ");
            let problem = format!("the store's chunks aren't named by the rule `{rule}`, so routers never credit them");
            let (key, place) = match store.url.starts_with("redis") {
                true => ("chunks", "under [[store]] in the agent's configuration"),
                false => ("lmcache_chunks", "in the configuration of the index nodes"),
            };
            let change = match of_routers.iter().find_map(|known| known.detected_chunks.as_ref()) {
                Some(found) => format!("`{key} = \"{found}\"` {place}"),
                None => format!(
                    "`{key}` {place}: LMCache's chunk size and hash algorithm, and as `seed` the PYTHONHASHSEED that all engines must have"
                ),
            };
            add(Severity::Warning, Check::StoreChunks, &problem, &change);
        }
        "replaying" => add(
            Severity::Warning,
            Check::StoreUnreachable,
            "the store isn't followed at the moment, or its keys are still being listed",
            "check that it runs; --agent HOST:PORT shows the error of its agent",
        ),
        "lease_lapsed" => add(
            Severity::Warning,
            Check::AgentSilent,
            &format!("{} doesn't report the store any more", store.agent),
            "start it, and check that it reaches the index",
        ),
        "bounded" => add(
            Severity::Warning,
            Check::AgentLimit,
            "the store has more chunks than can be followed, so some are left out",
            "use a larger chunk size in LMCache, or several stores",
        ),
        other => add(
            Severity::Note,
            Check::EstimatedCache,
            &format!("the index may lack chunks of the store ({other})"),
            "nothing: chunks return when they are stored or read again",
        ),
    }
}

/// The index knows nothing of a store that the agent has never followed.
fn check_agent(agent: &Service, findings: &mut Findings) {
    let stores = agent.status["stores"].as_object().into_iter().flatten();
    for (url, store) in stores.filter(|(_, store)| store["directory"].is_null()) {
        let place = format!("{url} of the agent {}", agent.url);
        let pools = store["pools"].as_object().into_iter().flat_map(|pools| pools.values());
        let parts = pools.filter(|pool| pool["state"] == "refused").chain([store]);
        for error in parts.filter_map(|part| part["trouble"].as_str()) {
            findings.add(
                Severity::Warning,
                Check::StoreUnreachable,
                &*place,
                format!("the agent can't report the store: {error}"),
                "correct this in the store, or under [[store]] in the agent's configuration",
            );
        }
        for model in store["unknown_models"].as_array().into_iter().flatten() {
            findings.add(
                Severity::Note,
                Check::StoreModel,
                &*place,
                format!("no engine of the agent serves the model {model}, so it leaves out those chunks"),
                "follow the store with an agent of that model's engines, or set `pool` under [[store]]",
            );
        }
        if let Ok(clients) = serde_json::from_value(store["unsafe_clients"].clone()) {
            check_clients(&place, clients, findings);
        }
    }
}

fn check_clients(place: &str, clients: UnsafeClients, findings: &mut Findings) {
    if clients.resp_url > 0 {
        findings.add(Severity::Error, Check::TierRespUrl, place, "engines use the tier through LMCache's resp:// or valkey://, which isn't safe, so the tier stores and finds nothing for them", USE_VALKEY_ADAPTER);
    }
    if clients.resp_adapter > 0 {
        findings.add(Severity::Warning, Check::TierRespAdapter, place, "LMCache's server uses the tier through its L2 adapter \"resp\", which doesn't reconnect after a restart of the tier", USE_VALKEY_ADAPTER);
    }
}
