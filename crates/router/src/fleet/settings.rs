//! The settings with which an engine was started.

use cairn_index::Lockstep;
use serde_json::Value;

/// Numbers are 0 if they are unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Settings {
    /// Whether its streams have a usage event unless the client declines it.
    pub has_default_usage: bool,
    /// Whether it shortens every prompt that is too long.
    pub truncates: bool,
    /// Its `--revision`.
    pub revision: String,
    pub ranks: u32,
    /// How many successive ranks step together.
    pub together: u32,
    /// The cache size and the sequence slots of each rank.
    pub capacity_tokens: u64,
    pub slots: u32,
}

impl Settings {
    /// From SGLang's `/server_info`.
    pub(super) fn of_sglang(info: &Value) -> Self {
        let get = |name: &str| {
            let places = [info, &info["server_args"], &info["internal_states"][0]];
            places
                .into_iter()
                .map(|place| &place[name])
                .find(|value| !value.is_null())
                .unwrap_or(&Value::Null)
        };
        let count = |name| get(name).as_u64().and_then(|count| u32::try_from(count).ok());
        Self {
            has_default_usage: get("stream_response_default_include_usage") == true,
            truncates: get("allow_auto_truncate") == true,
            revision: get("revision").as_str().unwrap_or_default().to_owned(),
            ranks: count("dp_size").max(count("attn_dp_size")).unwrap_or(0),
            together: Lockstep::ranks_of_sglang(|name| get(name).as_u64(), |name| get(name) == true),
            capacity_tokens: get("max_total_num_tokens").as_u64().unwrap_or(0),
            slots: count("effective_max_running_requests_per_dp")
                .or(count("max_running_requests"))
                .unwrap_or(0),
        }
    }

    /// From vLLM's metrics, which describe the cache of each rank.
    pub(super) fn of_vllm(page: &str) -> Self {
        let mut caches = page.lines().filter(|line| line.starts_with("vllm:cache_config_info{"));
        let ranks = caches.clone().count() as u32;
        let capacity = caches.next().and_then(|cache| {
            let number = |name| label(cache, name)?.parse::<u64>().ok();
            number("kv_cache_size_tokens").or_else(|| number("num_gpu_blocks")?.checked_mul(number("block_size")?))
        });
        Self {
            ranks,
            capacity_tokens: capacity.unwrap_or(0),
            ..Self::default()
        }
    }
}

/// The value of a metric's label that is a number or a word.
pub(super) fn label<'a>(series: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = series.split(['{', ',', '}']);
    pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix("=\"")?.strip_suffix('"'))
}
