//! The KV event sockets that an engine reports.

use std::collections::BTreeMap;

use serde_json::Value;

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
}

impl Sockets {
    /// Reads the form that vLLM and SGLang share.
    pub(crate) fn of(config: &Value, default_endpoint: Option<&str>) -> Option<Self> {
        let text = |field: &str| config[field].as_str().filter(|text| !text.is_empty());
        Some(Self {
            endpoint: text("endpoint").or(default_endpoint)?.to_owned(),
            replay: text("replay_endpoint").map(str::to_owned),
            topic: text("topic").unwrap_or_default().to_owned(),
        })
    }
}
