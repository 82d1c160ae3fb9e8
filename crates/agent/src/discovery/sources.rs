//! The event sockets of an engine's ranks, from the configuration or from what the engine reports.

use std::collections::{BTreeMap, BTreeSet};

use cairn_facts::{EventFlags, Events, Settings, Sockets, dialect};
use cairn_index::EngineType;

use super::DiscoveryError;
use crate::config::{EngineConfig, EventsAt, EventsConfig};
use crate::engine_http::EngineHttp;
use crate::zmtp::Endpoint;

/// Event sockets of one rank.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EventSource {
    /// Endpoint on which the engine publishes, or on which the agent listens if `bind` is set.
    pub endpoint: Endpoint,
    /// The engine's replay socket.
    pub replay: Option<Endpoint>,
    /// Topic of the engine's messages. The topic identifies the engine if several connect to the same endpoint.
    pub topic: String,
    /// The agent listens and the engine connects.
    pub bind: bool,
}

/// The event sockets of each rank that the engine serves; `None` if none was found. Behind an external load balancer an
/// engine serves only some ranks.
pub type EventSources = BTreeMap<u32, Option<EventSource>>;

/// The sources of all ranks of an engine with these settings.
pub(super) fn find(
    http: &EngineHttp,
    config: &EngineConfig,
    settings: &Settings,
) -> Result<EventSources, DiscoveryError> {
    let ranks = config
        .ranks
        .map_or_else(|| settings.ranks.clone(), |ranks| (0..ranks).collect());
    match (&config.events, &settings.events) {
        (EventsConfig::At(at), _) => sources_by_rank(http, config, &ranks, at),
        (EventsConfig::Off, _) | (EventsConfig::Auto, Events::Unknown | Events::Off) => Ok(without_events(&ranks)),
        (EventsConfig::Auto, Events::ByRank(reported)) => reported_sources(http, config, &ranks, reported),
        (EventsConfig::Auto, Events::FromFirst(first)) => {
            let at = EventsAt {
                endpoint: first.endpoint.clone(),
                replay_endpoint: first.replay.clone(),
                topic: first.topic.clone(),
                bind: false,
                allow_remote: false,
            };
            sources_by_rank(http, config, &ranks, &at)
        }
        (EventsConfig::Auto, Events::Invalid(fault)) => Err(DiscoveryError::Unusable {
            engine: http.base().to_owned(),
            fault: format!("{fault}; name the event sockets in the configuration (events)"),
        }),
    }
}

/// What to do about an engine that names no event sockets.
pub(super) fn remedy(engine_type: EngineType, url: &str, events: &Events, is_nim: bool) -> String {
    const NAME_THEM: &str = "name the sockets in the configuration: \
                             events = { endpoint = \"tcp://HOST:5557\", replay_endpoint = \"tcp://HOST:5657\" }";
    let flags = EventFlags::new(engine_type, url);
    let relay = flags.with_fixed_ports().ipv6_remedy();
    let relay = relay.map(|relay| format!(". Also {relay}")).unwrap_or_default();
    match (dialect(engine_type).events.why_unreported, events) {
        (_, Events::Unknown) if is_nim => format!(
            "NVIDIA NIM hides the engine's event sockets; pass --kv-events-config to the container, and {NAME_THEM}{relay}"
        ),
        (Some(why), Events::Unknown) => format!("{why}; {NAME_THEM}{relay}"),
        _ => format!("the engine publishes no KV events; start it with {}", flags.advice()),
    }
}

/// Event sources of an engine that names the sockets of each rank.
fn reported_sources(
    http: &EngineHttp,
    config: &EngineConfig,
    ranks: &BTreeSet<u32>,
    reported: &BTreeMap<u32, Option<Sockets>>,
) -> Result<EventSources, DiscoveryError> {
    let ranks = ranks.iter().chain(reported.keys()).copied().collect();
    let source = |(rank, host): (u32, String)| {
        let Some(Some(sockets)) = reported.get(&rank) else {
            return Ok((rank, None));
        };
        let reached = |text: &str| parse(http, text).map(|endpoint| endpoint.reached_by(&host));
        let found = EventSource {
            endpoint: reached(&sockets.endpoint)?,
            replay: sockets.replay.as_deref().map(reached).transpose()?,
            topic: sockets.topic.clone(),
            bind: false,
        };
        Ok((rank, Some(found)))
    };
    event_hosts(http, config, &ranks)?.into_iter().map(source).collect()
}

fn parse(http: &EngineHttp, text: &str) -> Result<Endpoint, DiscoveryError> {
    Endpoint::parse(text).map_err(|source| DiscoveryError::Endpoint {
        engine: http.base().to_owned(),
        source,
    })
}

fn without_events(ranks: &BTreeSet<u32>) -> EventSources {
    ranks.iter().map(|rank| (*rank, None)).collect()
}

/// The host of each rank's event sockets: the engine's, unless the configuration names others.
fn event_hosts(
    http: &EngineHttp,
    config: &EngineConfig,
    ranks: &BTreeSet<u32>,
) -> Result<BTreeMap<u32, String>, DiscoveryError> {
    let (hosts, count) = (&config.rank_hosts, ranks.len());
    if !hosts.is_empty() && !count.is_multiple_of(hosts.len()) {
        return Err(DiscoveryError::Unusable {
            engine: http.base().to_owned(),
            fault: format!(
                "the engine's {count} data-parallel ranks can't be divided evenly among the {} rank_hosts; \
                 name a host several times if it runs more ranks than another",
                hosts.len()
            ),
        });
    }
    let host = |position: usize| match hosts.get(position * hosts.len() / count) {
        Some(host) => host.clone(),
        None => http.host().to_owned(),
    };
    Ok(ranks.iter().enumerate().map(|(i, rank)| (*rank, host(i))).collect())
}

/// Event sources of the ranks, from the endpoints of rank 0: engines add the rank to the port of each endpoint.
fn sources_by_rank(
    http: &EngineHttp,
    config: &EngineConfig,
    ranks: &BTreeSet<u32>,
    at: &EventsAt,
) -> Result<EventSources, DiscoveryError> {
    let parsed = |text: &str| parse(http, text);
    let endpoint = parsed(&at.endpoint)?;
    let replay = at.replay_endpoint.as_deref().filter(|replay| !replay.is_empty());
    let replay = replay.map(parsed).transpose()?;
    let hosts = event_hosts(http, config, ranks)?;
    hosts
        .into_iter()
        .map(|(rank, host)| {
            let no_port = || DiscoveryError::Unusable {
                engine: http.base().to_owned(),
                fault: format!(
                    "rank {rank} has no event port: ranks above 0 need a tcp endpoint, and the port of {endpoint} plus \
                     the rank must be at most 65535"
                ),
            };
            let own = endpoint.of_rank(rank).ok_or_else(no_port)?;
            let replay = match &replay {
                Some(replay) => Some(replay.of_rank(rank).ok_or_else(no_port)?.reached_by(&host)),
                None => None,
            };
            let found = EventSource {
                endpoint: if at.bind { own } else { own.reached_by(&host) },
                replay,
                topic: at.topic.clone(),
                bind: at.bind,
            };
            Ok((rank, Some(found)))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `None` if the engine's endpoints are invalid.
    fn shown(events: Events, ranks: u32, rank_hosts: &[&str]) -> Option<Vec<String>> {
        let http = EngineHttp::new("http://10.0.0.7:8000", None, None).unwrap();
        let mut config = EngineConfig::at(http.base());
        config.rank_hosts = rank_hosts.iter().map(|&host| host.to_owned()).collect();
        let mut settings = Settings::default();
        (settings.events, settings.ranks) = (events, (0..ranks).collect());
        let show = |source: EventSource| match source.replay {
            Some(replay) => format!("{} {replay} {}", source.endpoint, source.topic),
            None => source.endpoint.to_string(),
        };
        let sources = find(&http, &config, &settings).ok()?.into_values();
        Some(sources.map(|source| source.map(show).unwrap_or_default()).collect())
    }

    fn sockets(endpoint: &str, replay: Option<&str>) -> Sockets {
        Sockets {
            endpoint: endpoint.to_owned(),
            replay: replay.map(str::to_owned),
            topic: "kv".to_owned(),
        }
    }

    fn by_rank<const N: usize>(all: [Sockets; N]) -> Events {
        Events::ByRank((0..).zip(all.map(Some)).collect())
    }

    #[test]
    fn event_sources_are_read_per_rank_with_the_engine_host() {
        let events = by_rank([
            sockets("tcp://*:5557", Some("tcp://*:5657")),
            sockets("tcp://127.0.0.1:40001", None),
        ]);
        let expected = ["tcp://10.0.0.7:5557 tcp://10.0.0.7:5657 kv", "tcp://127.0.0.1:40001"];
        assert_eq!(shown(events, 2, &[]).unwrap(), expected);
        assert_eq!(shown(Events::Off, 2, &[]).unwrap(), ["", ""]);
        assert_eq!(shown(Events::Invalid(String::new()), 1, &[]), None);
        assert_eq!(shown(by_rank([sockets("carrier-pigeon", None)]), 1, &[]), None);
    }

    #[test]
    fn sockets_of_the_first_rank_give_those_of_all_ranks() {
        let events = Events::FromFirst(sockets("tcp://*:6000", Some("tcp://*:7000")));
        assert_eq!(
            shown(events, 2, &[]).unwrap()[1],
            "tcp://10.0.0.7:6001 tcp://10.0.0.7:7001 kv"
        );
    }

    #[test]
    fn ranks_on_other_hosts_are_followed_there() {
        // With `tcp://*:0`, each rank reports the bound address and port.
        let own = ["tcp://10.0.0.7:40001", "tcp://10.0.0.8:40002"];
        assert_eq!(shown(by_rank(own.map(|at| sockets(at, None))), 2, &[]).unwrap(), own);
        // With a fixed port, a rank reports no address.
        let fixed = by_rank(["tcp://*:5557", "tcp://*:5558"].map(|at| sockets(at, None)));
        let expected = ["tcp://10.0.0.7:5557", "tcp://10.0.0.8:5558"];
        assert_eq!(shown(fixed, 2, &["10.0.0.7", "10.0.0.8"]).unwrap(), expected);
    }

    #[test]
    fn ranks_are_divided_among_the_configured_hosts() {
        let http = EngineHttp::new("http://10.0.0.7:8000", None, None).unwrap();
        let hosts = |rank_hosts: &[&str], ranks: &[u32]| {
            let mut config = EngineConfig::at(http.base());
            config.rank_hosts = rank_hosts.iter().map(|&host| host.to_owned()).collect();
            event_hosts(&http, &config, &ranks.iter().copied().collect())
        };
        let list =
            |rank_hosts: &[&str], ranks: &[u32]| hosts(rank_hosts, ranks).unwrap().into_values().collect::<Vec<_>>();
        assert_eq!(list(&[], &[0, 1]), ["10.0.0.7", "10.0.0.7"]);
        assert_eq!(list(&["a", "b"], &[0, 1, 2, 3]), ["a", "a", "b", "b"]);
        assert_eq!(list(&["a", "b", "b"], &[4, 5, 6]), ["a", "b", "b"]);
        for ranks in [&[0][..], &[0, 1, 2]] {
            let error = hosts(&["a", "b"], ranks).unwrap_err().to_string();
            assert!(error.contains("rank_hosts"), "{error}");
        }
    }
}
