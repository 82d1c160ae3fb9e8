//! Discovery of vLLM: `/kv_event_sources` lists the event sockets. Versions without that route need them in the
//! configuration.

use std::collections::{BTreeMap, BTreeSet};

use cairn_index::{LockstepSetting, Revision};
use serde_json::Value;

use super::{
    Completion, Discovery, DiscoveryError, EngineFacts, EventSource, EventSources, Stepping, configured_sources,
    event_hosts, without_events,
};
use crate::config::EngineConfig;
use crate::engine_http::{EngineHttp, EngineHttpError};
use crate::engine_metrics::MAX_RANKS;
use crate::zmtp::Endpoint;

pub(super) struct Vllm;

impl Discovery for Vllm {
    fn model_owner(&self) -> &'static str {
        "vllm"
    }

    fn complete<'a>(
        &'a self,
        http: &'a EngineHttp,
        config: &'a EngineConfig,
        ranks_seen: &'a BTreeSet<u32>,
        facts: &'a mut EngineFacts,
    ) -> Completion<'a> {
        Box::pin(async move {
            complete(http, config, ranks_seen, facts).await?;
            if matches!(config.lockstep, LockstepSetting::Auto | LockstepSetting::Fixed(true)) {
                facts.stepping = stepping(http, facts.ranks()).await;
            }
            Ok(())
        })
    }
}

/// Only the development mode has this route. Its first reply can take long, because vLLM then examines its host.
async fn stepping(http: &EngineHttp, ranks: u32) -> Stepping {
    match http.json("/server_info?config_format=json").await {
        Ok(info) => Stepping::of_vllm(&info, ranks),
        Err(EngineHttpError::Failed { .. }) => Stepping::Unanswered,
        Err(_) => Stepping::Unknown,
    }
}

async fn complete(
    http: &EngineHttp,
    config: &EngineConfig,
    ranks_seen: &BTreeSet<u32>,
    facts: &mut EngineFacts,
) -> Result<(), DiscoveryError> {
    let version = super::optional(http, "/version").await?;
    let present = super::optional(http, "/weight_info").await?;
    facts.revision.weights = Revision::chosen([present["weight_version"].as_str()]);
    facts.revision.engine = Revision::chosen([Some("vllm"), version["version"].as_str()]);
    let ranks = config
        .ranks
        .map_or_else(|| ranks_seen.clone(), |ranks| (0..ranks).collect());
    if let Some(events) = configured_sources(http, config, &ranks)? {
        facts.events = events;
        return Ok(());
    }
    match http.json("/kv_event_sources").await {
        Ok(sources) => {
            facts.events = read_sources(http, config, &sources, &ranks)?;
            if facts.events.values().all(Option::is_none) {
                facts.events_note = Some(
                    "the engine publishes no KV events; start it with --kv-events-config \
                     '{\"enable_kv_cache_events\":true,\"publisher\":\"zmq\",\"endpoint\":\"tcp://*:5557\",\
                     \"replay_endpoint\":\"tcp://*:5657\"}'"
                        .to_owned(),
                );
            }
            Ok(())
        }
        Err(error) if error.is_absent() => {
            facts.events = without_events(&ranks);
            facts.events_note = Some(
                "this vLLM has no route /kv_event_sources (older than 0.31, or KV events are disabled); name its event \
                 sockets in the configuration: \
                 events = { endpoint = \"tcp://HOST:5557\", replay_endpoint = \"tcp://HOST:5657\" }"
                    .to_owned(),
            );
            Ok(())
        }
        Err(source) => Err(DiscoveryError::Http {
            engine: http.base().to_owned(),
            source,
        }),
    }
}

fn read_sources(
    http: &EngineHttp,
    config: &EngineConfig,
    sources: &Value,
    ranks: &BTreeSet<u32>,
) -> Result<EventSources, DiscoveryError> {
    let Some(sources) = sources.as_object() else {
        return Err(DiscoveryError::Unusable {
            engine: http.base().to_owned(),
            fault: "GET /kv_event_sources didn't return a JSON object with one entry per rank; \
                 name the event sockets in the configuration (events)"
                .to_owned(),
        });
    };
    let reported: BTreeMap<u32, &Value> = sources
        .iter()
        .filter_map(|(rank, source)| Some((rank.parse().ok().filter(|rank| *rank < MAX_RANKS)?, source)))
        .collect();
    let mut events = without_events(ranks);
    if config.ranks.is_none() {
        // Ranks that elastic scaling removed are still on the metrics page.
        events.retain(|rank, _| reported.is_empty() || reported.contains_key(rank));
    }
    events.extend(reported.keys().map(|rank| (*rank, None)));
    let hosts = event_hosts(http, config, &events.keys().copied().collect())?;
    for (rank, source) in reported {
        let text = |field: &str| source.get(field).and_then(Value::as_str).filter(|t| !t.is_empty());
        let parsed = |text: &str| {
            Endpoint::parse(text)
                .map(|endpoint| endpoint.reached_by(&hosts[&rank]))
                .map_err(|source| DiscoveryError::Endpoint {
                    engine: http.base().to_owned(),
                    source,
                })
        };
        let Some(endpoint) = text("endpoint") else { continue };
        let found = EventSource {
            endpoint: parsed(endpoint)?,
            replay: text("replay_endpoint").map(parsed).transpose()?,
            topic: text("topic").unwrap_or_default().to_owned(),
            bind: false,
        };
        events.insert(rank, Some(found));
    }
    Ok(events)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(sources: &Value, rank_hosts: &[&str]) -> Result<BTreeMap<u32, String>, DiscoveryError> {
        let http = EngineHttp::new("http://10.0.0.7:8000", None, None).unwrap();
        let mut config = EngineConfig::at(http.base());
        config.rank_hosts = rank_hosts.iter().map(|&host| host.to_owned()).collect();
        let ranks = sources.as_object().into_iter().flatten();
        let ranks: BTreeSet<u32> = ranks.filter_map(|(rank, _)| rank.parse().ok()).collect();
        let events = read_sources(&http, &config, sources, &ranks)?;
        let shown = |source: EventSource| match source.replay {
            Some(replay) => format!("{} {replay} {}", source.endpoint, source.topic),
            None => source.endpoint.to_string(),
        };
        Ok(events
            .into_iter()
            .map(|(rank, source)| (rank, source.map(shown).unwrap_or_default()))
            .collect())
    }

    #[test]
    fn event_sources_are_read_per_rank_with_the_engine_host() {
        let sources = serde_json::json!({
            "0": {"endpoint": "tcp://*:5557", "replay_endpoint": "tcp://*:5657", "topic": "kv"},
            "1": {"endpoint": "tcp://127.0.0.1:40001", "replay_endpoint": null, "topic": ""},
            "x": {"endpoint": "tcp://*:1"},
        });
        let expected = ["tcp://10.0.0.7:5557 tcp://10.0.0.7:5657 kv", "tcp://127.0.0.1:40001"];
        assert_eq!(read(&sources, &[]).unwrap().into_values().collect::<Vec<_>>(), expected);
        assert!(read(&serde_json::json!([1]), &[]).is_err());
        assert!(read(&serde_json::json!({"0": {"endpoint": "carrier-pigeon"}}), &[]).is_err());
    }

    #[test]
    fn engine_behind_an_external_load_balancer_has_only_its_own_ranks() {
        let sources = serde_json::json!({"3": {"endpoint": "tcp://*:5560"}});
        assert_eq!(read(&sources, &[]).unwrap().into_keys().collect::<Vec<_>>(), [3]);
    }

    #[test]
    fn ranks_removed_by_elastic_scaling_are_left_out() {
        let http = EngineHttp::new("http://10.0.0.7:8000", None, None).unwrap();
        let sources = serde_json::json!({"0": {"endpoint": "tcp://*:5557"}, "1": {"endpoint": "tcp://*:5558"}});
        let on_metrics_page = BTreeSet::from([0, 1, 2, 3]);
        let ranks = |sources: &Value| {
            let events = read_sources(&http, &EngineConfig::at(http.base()), sources, &on_metrics_page).unwrap();
            events.into_keys().collect::<Vec<_>>()
        };
        assert_eq!(ranks(&sources), [0, 1]);
        // Without events, the metrics page is all there is.
        assert_eq!(ranks(&serde_json::json!({})), [0, 1, 2, 3]);
    }

    #[test]
    fn ranks_on_other_hosts_are_followed_there() {
        // With `tcp://*:0`, each rank reports the address and port that it listens on.
        let own =
            serde_json::json!({"0": {"endpoint": "tcp://10.0.0.7:40001"}, "1": {"endpoint": "tcp://10.0.0.8:40002"}});
        let expected = ["tcp://10.0.0.7:40001", "tcp://10.0.0.8:40002"];
        assert_eq!(read(&own, &[]).unwrap().into_values().collect::<Vec<_>>(), expected);
        // With a fixed port, it reports no address.
        let fixed = serde_json::json!({"0": {"endpoint": "tcp://*:5557"}, "1": {"endpoint": "tcp://*:5558"}});
        let expected = ["tcp://10.0.0.7:5557", "tcp://10.0.0.8:5558"];
        let found = read(&fixed, &["10.0.0.7", "10.0.0.8"]).unwrap();
        assert_eq!(found.into_values().collect::<Vec<_>>(), expected);
    }
}
