//! KV events that an engine doesn't publish, or that don't arrive.

use std::collections::BTreeSet;

use cairn_agent::EventsConfig;
use cairn_agent::inspection::{EventFlags, EventSetup, EventSockets, Events, Inspection, dialect};
use cairn_checks::{Check, Severity};
use cairn_index::EngineType;
use cairn_proto::v1::WorkerStatus;
use serde_json::Value;

use super::finding::Findings;
use super::fleet::{Engine, Fleet};

/// Checks the events of every worker. Each worker gets the most exact finding only.
pub fn check(fleet: &Fleet, findings: &mut Findings) {
    let dead: BTreeSet<&str> = fleet.dead.iter().map(|(engine, _)| engine.as_str()).collect();
    for engine in &fleet.engines {
        for (rank, events) in &engine.inspection.events {
            let worker = fleet
                .workers()
                .find(|worker| worker.engine_url == engine.name && worker.rank == *rank);
            let source = fleet.source(&engine.name, *rank);
            if !check_engine(engine, *rank, events, worker, source, findings)
                && let Some(worker) = worker
            {
                check_worker(worker, Some(&engine.inspection), source, findings);
            }
        }
    }
    let read: BTreeSet<&str> = fleet.engines.iter().map(|engine| engine.name.as_str()).collect();
    let others = fleet.workers().filter(|worker| {
        let engine = worker.engine_url.as_str();
        let is_pooling = fleet
            .pool_of(engine)
            .is_some_and(|pool| pool.has_pooled && !pool.has_generated);
        // An operator may have drained it to stop it.
        !(worker.draining || read.contains(engine) || dead.contains(engine) || (is_pooling && is_alive(worker)))
    });
    for worker in others {
        check_worker(worker, None, fleet.source(&worker.engine_url, worker.rank), findings);
    }
    check_agents(fleet, findings);
}

/// Whether the worker's engine and agent respond. Nothing else matters for a pooling model.
fn is_alive(worker: &WorkerStatus) -> bool {
    !matches!(worker.reason.as_str(), "unreachable" | "lease_lapsed")
}

fn place(engine: &str, rank: u32) -> String {
    format!("{engine}#{rank}")
}

/// Compares what the engine publishes with what the agent reads. Returns whether there is a finding that explains
/// missing events.
fn check_engine(
    engine: &Engine,
    rank: u32,
    events: &Events,
    worker: Option<&WorkerStatus>,
    source: Option<&Value>,
    findings: &mut Findings,
) -> bool {
    if engine.is_pooling {
        return worker.is_none_or(is_alive);
    }
    // The note `generic_server` explains why the server has no events.
    if engine.inspection.advice().is_none() {
        return worker.is_none_or(|worker| worker.reason == "no_events");
    }
    let place = place(&engine.name, rank);
    let flags = EventFlags::new(engine.inspection.engine_type, &engine.name);
    let setup = &engine.inspection.dialect().events;
    let at = match events {
        Events::At(at) => at,
        Events::Unknown if engine.inspection.is_nim && worker.is_some_and(|worker| worker.reason == "no_events") => {
            findings.add(
                Severity::Warning,
                Check::EventsOff,
                place,
                "NVIDIA NIM hides the engine's event sockets, so its cache is estimated",
                format!(
                    "name the sockets in `events` under [[engine]] in the agent's configuration, and start the container with {}",
                    flags.with_fixed_ports().advice()
                ),
            );
            return true;
        }
        Events::Unknown if worker.is_none() && engine.config.events == EventsConfig::Auto && !setup.reports_sockets => {
            let problem = "the engine doesn't say whether it publishes KV events";
            findings.add(
                Severity::Note,
                Check::EventsOff,
                place,
                problem,
                enable_events(setup, flags),
            );
            return true;
        }
        Events::Unknown => return false,
        Events::Off => {
            findings.add(
                Severity::Warning,
                Check::EventsOff,
                place,
                "the engine publishes no KV events, so its cache is estimated",
                format!("start the engine with {}", flags.advice()),
            );
            return true;
        }
    };
    if at.replay.is_none() {
        let [_, replay] = flags.endpoints();
        findings.add(
            Severity::Warning,
            Check::ReplayOff,
            &*place,
            "the engine has no replay socket, so blocks whose events are lost stay unknown",
            format!("add \"replay_endpoint\":\"{replay}\" to the engine's {}", setup.name),
        );
    }
    if worker.is_some_and(|worker| worker.reason == "no_events") {
        findings.add(
            Severity::Warning,
            Check::EventsOff,
            place,
            "the engine publishes KV events, but its agent doesn't read them",
            "remove `events = \"off\"` under [[engine]] in the agent's configuration",
        );
        return true;
    }
    // The agent's configuration has the sockets of rank 0.
    let (read_from, topic) = match (source, &engine.config.events) {
        (Some(source), _) => (source["events"].as_str(), source["topic"].as_str()),
        (None, EventsConfig::At(configured)) if rank == 0 => (
            Some(configured.endpoint.as_str()),
            configured.bind.then_some(configured.topic.as_str()),
        ),
        (None, EventsConfig::At(_) | EventsConfig::Auto | EventsConfig::Off) => (None, None),
    };
    read_from.is_some_and(|read_from| check_sockets(&place, at, read_from, topic, findings))
}

/// Whether the agent listens to other sockets or another topic than the engine uses.
fn check_sockets(
    place: &str,
    at: &EventSockets,
    read_from: &str,
    topic: Option<&str>,
    findings: &mut Findings,
) -> bool {
    let change = "under [[engine]] in the agent's configuration, remove `events`, so that the agent reads them from the engine, or set";
    if port(read_from) != port(&at.endpoint) {
        findings.add(
            Severity::Warning,
            Check::EventsPort,
            place,
            format!(
                "the engine publishes KV events at {}, but its agent reads {read_from}",
                at.endpoint
            ),
            format!("{change} `endpoint = \"{}\"`", at.endpoint),
        );
        return true;
    }
    // Only where engines connect to the agent. An agent that connects to the engine reads every topic.
    if let Some(topic) = topic.filter(|topic| *topic != at.topic) {
        findings.add(
            Severity::Warning,
            Check::EventsTopic,
            place,
            format!(
                "the engine publishes KV events with the topic {:?}, but its agent expects {topic:?}",
                at.topic
            ),
            format!(
                "`topic = {:?}` under [[engine]] events in the agent's configuration",
                at.topic
            ),
        );
        return true;
    }
    false
}

/// The port of an endpoint, or the whole endpoint if there is no port.
fn port(endpoint: &str) -> &str {
    match endpoint
        .strip_prefix("tcp://")
        .and_then(|address| address.rsplit_once(':'))
    {
        Some((_, port)) => port,
        None => endpoint,
    }
}

/// Reports why the index doesn't know the worker's cache.
fn check_worker(
    worker: &WorkerStatus,
    inspection: Option<&Inspection>,
    source: Option<&Value>,
    findings: &mut Findings,
) {
    let flags = flags_of(worker, inspection, source);
    let own = dialect(inspection.map_or_else(|| type_of(worker), |engine| engine.engine_type));
    let setting = own.events.name;
    let ipv6_remedy = match inspection {
        Some(engine) if engine.has_ipv6_events => None,
        Some(_) | None => flags.ipv6_remedy(),
    };
    if let ("silent" | "replaying", Some(remedy)) = (worker.reason.as_str(), ipv6_remedy) {
        let problem = "no KV events arrive: the engine's address is IPv6, and on a fixed port it listens only on IPv4";
        let place = place(&worker.engine_url, worker.rank);
        return findings.add(Severity::Warning, Check::EventsIpv6, place, problem, remedy);
    }
    let last_error = source.and_then(|source| source["trouble"].as_str());
    let cause = last_error.map_or_else(String::new, |error| format!(" ({error})"));
    let (severity, check, problem, change) = match worker.reason.as_str() {
        "" => return,
        "unreachable" => (
            Severity::Error,
            Check::Unreachable,
            "the engine doesn't answer its agent".to_owned(),
            "start it, and see its log".to_owned(),
        ),
        "lease_lapsed" => {
            let fault = cairn_checks::Fault::of_silent_agent(&worker.agent);
            (Severity::Error, fault.check, fault.problem, fault.change)
        }
        "no_events" if dialect(type_of(worker)).advice.is_none() => return,
        "no_events" => (
            Severity::Warning,
            Check::EventsOff,
            "no KV events are read, so the cache is estimated".to_owned(),
            enable_events(&own.events, flags),
        ),
        "silent" => (
            Severity::Warning,
            Check::SilentRank,
            "this data-parallel rank computes prompts, but no KV event of it arrives".to_owned(),
            format!("open the rank's event port (the port in {setting} plus the rank) to the agent. If ranks run on several hosts, \
             name them in `rank_hosts` under [[engine]] in the agent's configuration. For a host with only IPv6, see docs/connect.md#ipv6"),
        ),
        "replaying" => (
            Severity::Warning,
            Check::EventsLost,
            format!("the agent has no connection to the engine's event socket{cause}"),
            format!("in the engine's {setting}, write `\"endpoint\":\"tcp://*:PORT\"`: with another address, engines don't listen. \
             Check that the agent reaches the port, and `events` under [[engine]] in its configuration. For a host with only IPv6, see \
             docs/connect.md#ipv6"),
        ),
        "gap" => (
            Severity::Note,
            Check::EventsGap,
            "events were lost; the agent is learning the cache from the tokens that the engine reuses".to_owned(),
            own.advice.as_ref().map_or_else(
                || "start the agent before the engine".to_owned(),
                |advice| format!("{}, and the agent before the engine", advice.lost_events),
            ),
        ),
        "mismatch" => (
            Severity::Warning,
            Check::PoolMismatch,
            "the engine's block size, tokenizer or block hashes don't match its pool".to_owned(),
            "give the engine another `pool` under [[engine]] in the agent's configuration, or the settings of the others".to_owned(),
        ),
        "bounded" => (
            Severity::Warning,
            Check::AgentLimit,
            "the agent has reached a limit, and leaves out some blocks".to_owned(),
            "raise `max_queued_bytes` under [limits] in the agent's configuration".to_owned(),
        ),
        other => (
            Severity::Note,
            Check::EstimatedCache,
            format!("cache hits may be shorter than predicted ({other})"),
            "nothing: this is how engines with this model work".to_owned(),
        ),
    };
    findings.add(severity, check, place(&worker.engine_url, worker.rank), problem, change);
}

/// What to change if no KV events are read.
fn enable_events(setup: &EventSetup, flags: EventFlags) -> String {
    let sockets = match setup.reports_sockets {
        true => "",
        false => ", and name both sockets in `events` under [[engine]] in the agent's configuration",
    };
    format!("start the engine with {}{sockets}", flags.advice())
}

/// Engines that an agent can't register.
fn check_agents(fleet: &Fleet, findings: &mut Findings) {
    for agent in &fleet.agents {
        let entries = |key: &str| agent.status[key].as_object().into_iter().flatten();
        if agent.status["index_connected"] == false {
            findings.add(
                Severity::Error,
                Check::AgentSilent,
                &*agent.url,
                "the agent has no connection to the index",
                "`index` in the agent's configuration, and its tokens under [security]",
            );
        }
        for (url, engine) in entries("engines").filter(|(_, engine)| engine["kind"] == "") {
            let error = engine["trouble"].as_str().unwrap_or("it doesn't respond");
            findings.add(
                Severity::Error,
                Check::NotRegistered,
                url.as_str(),
                format!("the agent can't register the engine: {error}"),
                "correct this in the engine's flags, or under [[engine]] in the agent's configuration",
            );
        }
        for (name, source) in entries("sources") {
            if matches!(source["state"].as_str(), Some("refused" | "held")) {
                let error = source["trouble"].as_str().unwrap_or("no reason is known");
                findings.add(
                    Severity::Error,
                    Check::NotRegistered,
                    name.as_str(),
                    format!("the index rejects the engine: {error}"),
                    "correct this under [[engine]] in the agent's configuration",
                );
            }
        }
    }
}

/// Without an inspection, only the revision may name the engine's type.
fn type_of(worker: &WorkerStatus) -> EngineType {
    let engine = cairn_index::Revision::parse(&worker.revision).engine;
    let mut types = EngineType::ALL.into_iter();
    types
        .find(|known| engine.starts_with(known.as_str()))
        .unwrap_or(EngineType::FALLBACK)
}

fn flags_of(worker: &WorkerStatus, inspection: Option<&Inspection>, source: Option<&Value>) -> EventFlags {
    // The agent reads the events of a dual-stack Pod at another address than its API.
    let read_from = source.and_then(|source| source["events"].as_str());
    let address = read_from.unwrap_or(&worker.engine_url);
    match inspection {
        Some(engine) if engine.is_nim => EventFlags::new(engine.engine_type, address).with_fixed_ports(),
        Some(engine) => EventFlags::new(engine.engine_type, address),
        None => EventFlags::new(type_of(worker), address),
    }
}
