//! The event formats of engine versions.

use serde::{Deserialize, Serialize};

/// An engine version whose event format can be simulated. Each variant says what changed from the previous version.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub enum EventFormat {
    /// Events are arrays: hashes, parent, tokens, block size, adapter id.
    #[serde(rename = "vllm-0.9")]
    Vllm0_9,
    /// Adds the medium.
    #[serde(rename = "vllm-0.10.2")]
    Vllm0_10_2,
    /// Adds the adapter name.
    #[serde(rename = "vllm-0.14")]
    Vllm0_14,
    /// Adds extra keys.
    #[serde(rename = "vllm-0.17")]
    Vllm0_17,
    /// Adds the KV cache group.
    #[serde(rename = "vllm-0.20")]
    Vllm0_20,
    /// Adds the attention kind and window size of the group.
    #[serde(rename = "vllm-0.22")]
    Vllm0_22,
    /// Same as 0.22.
    #[serde(rename = "vllm-0.23")]
    Vllm0_23,
    /// Events are maps, which omit fields with default values.
    #[serde(rename = "vllm-0.24")]
    Vllm0_24,
    /// Replay replies include the topic frame.
    #[serde(rename = "vllm-0.26")]
    Vllm0_26,
    /// Same as 0.26 for the GPU and CPU media.
    #[serde(rename = "vllm-0.27")]
    Vllm0_27,
    /// Adds an ownership field, absent by default.
    #[serde(rename = "vllm-0.29")]
    Vllm0_29,
    /// Adds a session field, absent by default.
    #[serde(rename = "vllm-0.30")]
    Vllm0_30,
    /// Supports port 0 (any free port) and reports ports at `/kv_event_sources`.
    #[serde(rename = "vllm-0.31")]
    Vllm0_31,
    /// Same as 0.31.
    #[default]
    #[serde(rename = "vllm-0.32")]
    Vllm0_32,
    /// Adds a lookahead-tokens field, absent by default.
    #[serde(rename = "vllm-0.33")]
    Vllm0_33,
    /// SGLang: maps with signed hashes. The salt is a separate field.
    #[serde(rename = "sglang-0.5.23")]
    Sglang0_5_23,
    /// Same as 0.5.23, with the chat rules of 1.0.1.
    #[serde(rename = "sglang-1.0.1")]
    Sglang1_0_1,
    /// Dynamo's mocker: vLLM's maps without adapter and medium.
    #[serde(rename = "dynamo-1.6.1")]
    Dynamo1_6_1,
}

impl EventFormat {
    /// All versions.
    pub const ALL: [EventFormat; 18] = [
        EventFormat::Vllm0_9,
        EventFormat::Vllm0_10_2,
        EventFormat::Vllm0_14,
        EventFormat::Vllm0_17,
        EventFormat::Vllm0_20,
        EventFormat::Vllm0_22,
        EventFormat::Vllm0_23,
        EventFormat::Vllm0_24,
        EventFormat::Vllm0_26,
        EventFormat::Vllm0_27,
        EventFormat::Vllm0_29,
        EventFormat::Vllm0_30,
        EventFormat::Vllm0_31,
        EventFormat::Vllm0_32,
        EventFormat::Vllm0_33,
        EventFormat::Sglang0_5_23,
        EventFormat::Sglang1_0_1,
        EventFormat::Dynamo1_6_1,
    ];

    /// Whether events are maps rather than arrays.
    #[must_use]
    pub fn is_map(self) -> bool {
        self >= EventFormat::Vllm0_24
    }

    /// Whether replay replies include the topic frame.
    #[must_use]
    pub fn replay_has_topic(self) -> bool {
        self >= EventFormat::Vllm0_26 && self != EventFormat::Dynamo1_6_1
    }

    /// Whether the engine has the endpoint `/kv_event_sources`.
    #[must_use]
    pub fn has_event_sources(self) -> bool {
        (EventFormat::Vllm0_31..=EventFormat::Vllm0_33).contains(&self)
    }

    /// Whether events name the cache group and the group's window.
    #[must_use]
    pub fn has_window_groups(self) -> bool {
        (EventFormat::Vllm0_22..=EventFormat::Vllm0_33).contains(&self)
    }

    /// Whether this is SGLang.
    #[must_use]
    pub fn is_sglang(self) -> bool {
        matches!(self, EventFormat::Sglang0_5_23 | EventFormat::Sglang1_0_1)
    }

    /// The version that `/version` reports.
    #[must_use]
    pub fn engine_version(self) -> &'static str {
        match self {
            EventFormat::Vllm0_9 => "0.9.2",
            EventFormat::Vllm0_10_2 => "0.10.2",
            EventFormat::Vllm0_14 => "0.14.1",
            EventFormat::Vllm0_17 => "0.17.1",
            EventFormat::Vllm0_20 => "0.20.2",
            EventFormat::Vllm0_22 => "0.22.1",
            EventFormat::Vllm0_23 => "0.23.0",
            EventFormat::Vllm0_24 => "0.24.0",
            EventFormat::Vllm0_26 => "0.26.0",
            EventFormat::Vllm0_27 => "0.27.0",
            EventFormat::Vllm0_29 => "0.29.0",
            EventFormat::Vllm0_30 => "0.30.0",
            EventFormat::Vllm0_31 => "0.31.0",
            EventFormat::Vllm0_32 => "0.32.0",
            EventFormat::Vllm0_33 => "0.33.0",
            EventFormat::Sglang0_5_23 => "0.5.23",
            EventFormat::Sglang1_0_1 => "1.0.1",
            EventFormat::Dynamo1_6_1 => "1.6.1",
        }
    }
}
