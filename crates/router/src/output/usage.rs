//! The token usage that engines report, in the formats of all APIs.

use std::sync::LazyLock;

use memchr::memmem;
use serde::Deserialize;

/// Maximum number of invalid objects that are tried as the last usage. Objects inside each other would otherwise take
/// quadratic time.
const INVALID_USAGES_MAX: u32 = 64;

/// The token usage that an engine reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct Usage {
    /// Prompt length in tokens.
    #[serde(default, alias = "input_tokens")]
    pub prompt_tokens: u64,
    /// Output length in tokens.
    #[serde(default, alias = "output_tokens")]
    pub completion_tokens: Option<u64>,
    /// Only present if the engine is configured to report cached tokens.
    #[serde(default, alias = "input_tokens_details")]
    pub prompt_tokens_details: Option<PromptDetails>,
    /// The cached tokens in SGLang's own format.
    #[serde(default)]
    pub cached_tokens: Option<u64>,
    /// The cached tokens in Anthropic's format, which aren't part of `prompt_tokens`.
    #[serde(default)]
    pub cache_read_input_tokens: Option<u64>,
    /// The newly cached tokens in Anthropic's format, which aren't part of `prompt_tokens` either.
    #[serde(default)]
    pub cache_creation_input_tokens: Option<u64>,
}

/// Details of the prompt's tokens in [`Usage`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct PromptDetails {
    /// Prompt tokens that the engine reused from caches.
    #[serde(default)]
    pub cached_tokens: Option<u64>,
    /// Prompt tokens that the engine computed and cached, in a chat of vLLM.
    #[serde(default)]
    pub created_cache_tokens: Option<u64>,
    /// The same number at `/v1/responses`.
    #[serde(default)]
    pub cache_write_tokens: Option<u64>,
}

impl Usage {
    /// Prompt tokens that the engine computed and cached, if reported. Transferred tokens don't count.
    pub(crate) fn written(&self) -> Option<u64> {
        self.prompt_tokens_details
            .and_then(|details| details.created_cache_tokens.or(details.cache_write_tokens))
            .or(self.cache_creation_input_tokens)
    }

    /// Prompt tokens that the engine reused from caches, if reported.
    pub(crate) fn cached(&self) -> Option<u64> {
        self.prompt_tokens_details
            .and_then(|d| d.cached_tokens)
            .or(self.cached_tokens)
            .or(self.cache_read_input_tokens)
    }

    /// Length of the prompt in tokens, cached or not; 0 if not reported.
    pub(crate) fn whole_prompt(&self) -> u64 {
        let apart = [self.cache_read_input_tokens, self.cache_creation_input_tokens];
        apart
            .into_iter()
            .flatten()
            .fold(self.prompt_tokens, u64::saturating_add)
    }

    /// Whether the usage counts no token at all.
    pub(super) fn is_zero(&self) -> bool {
        self.whole_prompt() == 0 && self.completion_tokens.unwrap_or(0) == 0
    }

    /// This usage, completed by the `first` usage of the stream. The last event may have only the output's length.
    pub(super) fn after(self, first: Option<Self>) -> Self {
        match first {
            Some(first) if self.cached().is_none() && (first.whole_prompt() > 0 || first.cached().is_some()) => Self {
                completion_tokens: self.completion_tokens.or(first.completion_tokens),
                ..first
            },
            Some(_) | None => self,
        }
    }
}

/// Searcher for the last usage.
static LAST_USAGE: LazyLock<memmem::FinderRev<'static>> = LazyLock::new(|| memmem::FinderRev::new(USAGE_KEY));
pub(super) const USAGE_KEY: &[u8] = b"\"usage\"";
/// Searcher for the last object with the usage in SGLang's own format.
static LAST_META_INFO: LazyLock<memmem::FinderRev<'static>> = LazyLock::new(|| memmem::FinderRev::new(META_INFO_KEY));
const META_INFO_KEY: &[u8] = b"\"meta_info\"";

/// The usage in the last bytes of a response that isn't streamed, or in an event.
pub(crate) fn usage_in_tail(tail: &[u8]) -> Option<Usage> {
    last_object(tail, &LAST_USAGE).or_else(|| last_object(tail, &LAST_META_INFO))
}

/// The last valid usage under the key that `finder` searches.
fn last_object(tail: &[u8], finder: &memmem::FinderRev<'_>) -> Option<Usage> {
    let mut end = tail.len();
    let mut invalid = 0;
    while invalid < INVALID_USAGES_MAX
        && let Some(at) = finder.rfind(&tail[..end])
    {
        // Inside a JSON string, the key's quote would be preceded by a backslash.
        let rest = tail[at + finder.needle().len()..].trim_ascii_start();
        if let Some(value) = rest.strip_prefix(b":").map(<[u8]>::trim_ascii_start)
            && value.starts_with(b"{")
            && (at == 0 || tail[at - 1] != b'\\')
        {
            let mut values = serde_json::Deserializer::from_slice(value).into_iter::<Usage>();
            if let Some(Ok(usage)) = values.next() {
                return Some(usage);
            }
            invalid += 1;
        }
        end = at;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_read_from_the_end_of_a_complete_response() {
        let tail =
            br#"{"choices":[{"text":"\"usage\":{\"prompt_tokens\":1}"}],"usage" : {"prompt_tokens":9},"x":null}"#;
        assert_eq!(usage_in_tail(tail).unwrap().prompt_tokens, 9);
        assert_eq!(usage_in_tail(br#"{"usage":null}"#), None);
        assert_eq!(usage_in_tail(b""), None);
    }
}
