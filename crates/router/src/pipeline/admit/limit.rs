//! The limits of a router that requests compete for.

use rustix::process::{Resource, getrlimit};

use super::stream_memory;
use crate::config::{Config, QueueConfig};
use crate::pipeline::queue::settings;

/// A limited resource of a router.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Limit {
    /// Client connections. A connection belongs to the party of its latest request, also while idle.
    Connections,
    /// Open requests, each of which may need a connection to an engine. HTTP/2 has many on one client connection.
    Files,
    /// A gateway's streams to the endpoint picker. Beyond its limit, Envoy fails requests of any class.
    Streams,
    BodyMemory,
    QueuePlaces,
    QueueBytes,
    /// The memory of requests that are kept to continue their streams.
    KeptMemory,
    /// The threads that tokenize for a pool.
    Tokenizer,
    /// The time for which a client waits for a whole response.
    ClientTimeout,
}

impl Limit {
    /// What is limited, for a sentence.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Files => "open files",
            Self::Streams => "gateway streams",
            Self::BodyMemory => "memory for bodies",
            Self::QueuePlaces => "places in the queue",
            Self::QueueBytes => "memory for the queue",
            Self::KeptMemory => "memory for continued streams",
            Self::Tokenizer => "tokenizer time",
            Self::ClientTimeout => "time before the client's timeout",
        }
    }

    /// How to get more.
    pub(crate) fn remedy(self) -> &'static str {
        match self {
            Self::Connections => "raise max_connections, with twice as many open files",
            Self::Files => "raise the router's limit of open files, and max_connections beyond 32,768",
            Self::Streams => "raise the gateway's limit and picker.max_streams",
            Self::BodyMemory | Self::QueueBytes | Self::KeptMemory => "raise body_memory_bytes",
            Self::QueuePlaces => "raise queue.max_requests",
            Self::Tokenizer => "add routers",
            Self::ClientTimeout => "raise the client's timeout",
        }
    }
}

/// The limits that have a fixed size. `open_files` is the process's limit.
pub(super) fn sizes(config: &Config, queue: &QueueConfig, open_files: u64) -> Vec<(Limit, u64)> {
    let queue = settings::limits(config, queue);
    let memory = config.body_memory_bytes as u64;
    // A request takes one file for its client and one for its engine.
    let requests = open_files / 2;
    // A body without a length is read only while the largest body would fit.
    let bodies = memory.saturating_sub(config.max_body_bytes as u64).max(memory / 2);
    let streams = match config.picker.max_streams {
        0 => u64::MAX,
        streams => streams as u64,
    };
    vec![
        (Limit::Connections, requests.min(config.max_connections as u64)),
        (
            Limit::Files,
            requests.min(stream_memory::requests_max(config.max_connections) as u64),
        ),
        (Limit::Streams, streams),
        (Limit::BodyMemory, bodies),
        (Limit::QueuePlaces, queue.requests as u64),
        (Limit::QueueBytes, queue.bytes),
        (Limit::KeptMemory, memory),
    ]
}

/// The number of files that this process may open.
pub(super) fn open_files() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}
