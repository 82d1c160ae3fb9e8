//! The KV event sockets that an engine reports.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::api::{Api, Effort, ReadError, Route, is_unanswered, lacks_route};
use crate::metrics::MAX_RANKS;
use crate::server_info::ServerInfo;

const EVENT_SOURCES: Route = Route::new("/kv_event_sources", Effort::Small);
/// SGLang's default.
const DEFAULT_ENDPOINT: &str = "tcp://*:5557";

/// What an engine says about its KV events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Events {
    /// This version doesn't say.
    #[default]
    Unknown,
    /// The engine publishes no events.
    Off,
    /// The sockets of each rank; `None` for a rank that publishes nothing.
    ByRank(BTreeMap<u32, Option<Sockets>>),
    /// The sockets of rank 0. Other ranks add the rank number to the ports.
    FromFirst(Sockets),
    /// The engine's response can't be used, for this reason.
    Invalid(String),
}

/// The event sockets of one rank, as reported by the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sockets {
    /// Endpoint on which the engine publishes.
    pub endpoint: String,
    /// Endpoint from which lost events are replayed.
    pub replay: Option<String>,
    /// Topic of the messages.
    pub topic: String,
}

impl Events {
    /// Whether all ranks report an IPv6 address at which they listen, as vLLM's do after `tcp://*:0`.
    #[must_use]
    pub fn listens_on_ipv6(&self) -> bool {
        match self {
            Self::ByRank(ranks) => ranks.values().flatten().all(|own| own.endpoint.starts_with("tcp://[")),
            Self::Unknown | Self::Off | Self::FromFirst(_) | Self::Invalid(_) => false,
        }
    }

    pub(crate) async fn read_vllm<A: Api>(api: &A) -> Result<Self, ReadError<A::Error>> {
        let sources = match EVENT_SOURCES.json(api).await {
            Ok(sources) => sources,
            Err(error) if lacks_route::<A>(&error) => return Ok(Self::Unknown),
            Err(error) if is_unanswered::<A>(&error) => return Err(error),
            Err(error) => return Ok(Self::Invalid(error.to_string())),
        };
        let Some(sources) = sources.as_object() else {
            let fault = "GET /kv_event_sources didn't return a JSON object with one entry per rank";
            return Ok(Self::Invalid(fault.to_owned()));
        };
        let of_rank = |(rank, config): (&String, &Value)| {
            let rank = rank.parse().ok().filter(|rank| *rank < MAX_RANKS)?;
            Some((rank, Sockets::of(config, None)))
        };
        let by_rank: BTreeMap<_, _> = sources.iter().filter_map(of_rank).collect();
        Ok(match by_rank.is_empty() {
            true => Self::Off,
            false => Self::ByRank(by_rank),
        })
    }

    pub(crate) fn of_sglang(info: &ServerInfo) -> Self {
        let config = match info.get("kv_events_config") {
            Value::Null => return Self::Off,
            // SGLang reports the value of the command line flag: a string that holds JSON.
            Value::String(text) => match serde_json::from_str(text) {
                Ok(config) => config,
                Err(error) => {
                    return Self::Invalid(format!(
                        "the engine reports a kv_events_config that is not JSON ({error})"
                    ));
                }
            },
            other => other.clone(),
        };
        let is_zmq = config["publisher"].as_str().is_none_or(|publisher| publisher == "zmq");
        let sockets = Sockets::of(&config, Some(DEFAULT_ENDPOINT));
        sockets.filter(|_| is_zmq).map_or(Self::Off, Self::FromFirst)
    }
}

impl Sockets {
    fn of(config: &Value, default_endpoint: Option<&str>) -> Option<Self> {
        let text = |field: &str| config[field].as_str().filter(|text| !text.is_empty());
        Some(Self {
            endpoint: text("endpoint").or(default_endpoint)?.to_owned(),
            replay: text("replay_endpoint").map(str::to_owned),
            topic: text("topic").unwrap_or_default().to_owned(),
        })
    }
}
