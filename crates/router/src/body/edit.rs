//! Edits of a request body. Edits replace a tenant's names, and replace, remove or add top-level members. All other bytes
//! stay unchanged.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::json::JsonError;
use super::lax;
use super::names::Renames;
use super::scan::{Member, members};
use crate::api::{Endpoint, Sampling};

/// The edits of one body.
#[derive(Clone, Debug, Default)]
pub(crate) struct EditPlan {
    /// New value of `cache_salt`.
    pub cache_salt: Option<String>,
    /// The [member that keeps the salt from being dropped](cairn_facts::SaltGuard), as key and JSON text.
    pub guard: Option<(&'static str, &'static str)>,
    /// The replacements of a tenant's names in this body.
    pub renames: Option<Arc<Renames>>,
    /// New value of `model`.
    pub model: Option<String>,
    /// Requests the usage event of a streamed response.
    pub request_usage: bool,
    /// The engine sends the usage event unless the client opts out.
    pub has_default_usage: bool,
    /// Removes the client's ids of the request. An id can name, abort or replace the request of another client.
    pub removes_ids: bool,
    /// Removes the client's `priority`.
    pub removes_priority: bool,
    /// Keeps the members that only a router may set, because another router validates the request.
    pub keeps_reserved: bool,
    /// New value of `kv_transfer_params`, as JSON text.
    pub kv_transfer_params: Option<String>,
    /// Makes the body that of a prefill request: one output token, not streamed. Replaces `max_tokens`,
    /// `max_completion_tokens` and `stream`; removes `min_tokens`, `n` and `stream_options`.
    pub prefill_only: bool,
    /// Members that take the place of the client's, as key and JSON text.
    pub replaced: Vec<(&'static str, String)>,
    /// Further members to add, as key and JSON text.
    pub extra: Vec<(&'static str, String)>,
}

impl EditPlan {
    /// Makes a request compute only the prompt and one token, and store no response.
    pub(crate) fn end_after_prefill(&mut self, endpoint: Endpoint) {
        let api = endpoint.api();
        self.request_usage = false;
        self.prefill_only = true;

        self.replaced = match api.sampling {
            Sampling::MaxTokens { .. } => Vec::new(),
            Sampling::Member(limit) => vec![(limit, "1".into())],
            Sampling::Params { limit } => vec![("sampling_params", format!(r#"{{"{limit}":1}}"#))],
        };
        if api.stores_responses {
            self.replaced
                .extend(["store", "background"].map(|key| (key, "false".into())));
        }
    }
}

/// An edited body.
#[derive(Clone, Debug)]
pub(crate) struct Edited {
    /// The bytes to send.
    pub body: Bytes,
    /// Whether only the router requested the usage event, which must then be removed from the response.
    pub strip_usage: bool,
}

/// Members that clients can't set.
const REMOVED: [&str; 16] = [
    // SGLang's processes pass these members to each other.
    "lora_id",
    "http_worker_ipc",
    "encoder_handoff",
    // Makes the engine report stored blocks again, which would count as further copies.
    "kv_cache_report_mode",
    // These members name another engine and its blocks, or select the engine's data-parallel rank. An engine connects
    // to the given address, so only the router may set the members.
    "kv_transfer_params",
    "ec_transfer_params",
    "encoder_urls",
    "kv_router_hint",
    "kv_hints",
    "bootstrap_host",
    "bootstrap_port",
    "bootstrap_room",
    "bootstrap_pair_key",
    "disagg_prefill_dp_rank",
    "routed_dp_rank",
    "data_parallel_rank",
];
/// Objects in which vLLM finds the same members: the object of the OpenAI API, and the object of
/// `/inference/v1/generate` with a nested object.
const EXTRA_ARGUMENTS: &str = "vllm_xargs";
const SAMPLING: (&str, &str) = ("sampling_params", "extra_args");

/// Applies `plan` to a body with these members.
pub(crate) fn edit(body: &Bytes, found: &[Member<'_>], plan: &EditPlan) -> Result<Edited, JsonError> {
    let Some(renames) = &plan.renames else {
        return edit_members(body, found, plan);
    };
    let renamed = renames.apply(body);
    edit_members(&renamed, &members(&renamed)?, plan)
}

fn edit_members(body: &Bytes, members: &[Member<'_>], plan: &EditPlan) -> Result<Edited, JsonError> {
    let mut out = Splice::default();
    let mut streams = false;
    let mut has_stream_options = false;
    let mut strip_usage = false;
    for member in members {
        let value = &body[member.value.clone()];
        match &*member.key {
            "cache_salt" if plan.cache_salt.is_some() => out.drop_member(),
            "model" if plan.model.is_some() => out.drop_member(),
            "priority" if plan.removes_priority => out.drop_member(),
            "rid" | "request_id" if plan.removes_ids => out.drop_member(),
            key if REMOVED.contains(&key) && !plan.keeps_reserved => out.drop_member(),
            key if plan.guard.is_some_and(|(guard, _)| guard == key) => out.drop_member(),
            key if plan.replaced.iter().any(|(replaced, _)| *replaced == key) => out.drop_member(),
            key if (key == EXTRA_ARGUMENTS || key == SAMPLING.0) && !plan.keeps_reserved => {
                match without_removed(value, key == SAMPLING.0)? {
                    Some(new) => out.replace(key, &new),
                    None => out.keep(&body[member.whole.clone()]),
                }
            }
            "max_tokens" | "max_completion_tokens" | "min_tokens" | "stream" | "n" | "stream_options"
                if plan.prefill_only =>
            {
                out.drop_member();
            }
            "stream_options" if plan.request_usage => {
                has_stream_options = true;
                let new = with_usage(value, plan.has_default_usage)?;
                strip_usage = new.is_some();
                match new {
                    Some(new) => out.replace("stream_options", &new),
                    None => out.keep(&body[member.whole.clone()]),
                }
            }
            key => {
                if key == "stream" {
                    streams = lax::flag(value) == Some(true);
                }
                out.keep(&body[member.whole.clone()]);
            }
        }
    }
    if plan.request_usage && !has_stream_options && streams && !plan.has_default_usage {
        strip_usage = true;
        out.add("\"stream_options\":{\"include_usage\":true}".into());
    }
    if let Some(salt) = &plan.cache_salt {
        out.add(format!("\"cache_salt\":{}", serde_json::Value::from(salt.as_str())));
    }
    if let Some((key, json)) = plan.guard {
        out.add(format!("\"{key}\":{json}"));
    }
    if let Some(model) = &plan.model {
        out.add(format!("\"model\":{}", serde_json::Value::from(model.as_str())));
    }
    if let Some(params) = &plan.kv_transfer_params {
        out.add(format!("\"kv_transfer_params\":{params}"));
    }
    if plan.prefill_only {
        out.add("\"stream\":false,\"max_tokens\":1".into());
        if members.iter().any(|m| m.key == "max_completion_tokens") {
            out.add("\"max_completion_tokens\":1".into());
        }
    }
    // Added last, because engines use the last of several duplicates.
    for (key, json) in plan.replaced.iter().chain(&plan.extra) {
        out.add(format!("\"{key}\":{json}"));
    }
    Ok(Edited {
        body: out.finish(body),
        strip_usage,
    })
}

/// The members of the edited body in order.
#[derive(Default)]
struct Splice<'a> {
    pieces: Vec<Piece<'a>>,
    changed: bool,
}

enum Piece<'a> {
    Kept(&'a [u8]),
    New(Vec<u8>),
}

impl<'a> Splice<'a> {
    fn keep(&mut self, bytes: &'a [u8]) {
        self.pieces.push(Piece::Kept(bytes));
    }

    fn drop_member(&mut self) {
        self.changed = true;
    }

    /// The value has bytes of the client, which may be surrogates and thus no `str`.
    fn replace(&mut self, key: &str, value: &[u8]) {
        self.changed = true;
        self.pieces
            .push(Piece::New([format!("\"{key}\":").as_bytes(), value].concat()));
    }

    fn add(&mut self, text: String) {
        self.changed = true;
        self.pieces.push(Piece::New(text.into_bytes()));
    }

    fn finish(self, original: &Bytes) -> Bytes {
        if !self.changed {
            return original.clone();
        }
        let size: usize = self
            .pieces
            .iter()
            .map(|piece| {
                1 + match piece {
                    Piece::Kept(bytes) => bytes.len(),
                    Piece::New(text) => text.len(),
                }
            })
            .sum();
        let mut out = BytesMut::with_capacity(size + 2);
        for (i, piece) in self.pieces.iter().enumerate() {
            out.put_u8(if i == 0 { b'{' } else { b',' });
            match piece {
                Piece::Kept(bytes) => out.put_slice(bytes),
                Piece::New(text) => out.put_slice(text),
            }
        }
        if self.pieces.is_empty() {
            out.put_u8(b'{');
        }
        out.put_u8(b'}');
        out.freeze()
    }
}

/// `stream_options` with `include_usage` set; `None` if the client or the engine's default has already set the flag.
fn with_usage(value: &[u8], is_default: bool) -> Result<Option<Bytes>, JsonError> {
    let found = if value.starts_with(b"{") {
        members(value)?
    } else {
        Vec::new()
    };
    let set = found.iter().rfind(|m| m.key == "include_usage");
    if set
        .and_then(|m| lax::flag(&value[m.value.clone()]))
        .unwrap_or(is_default)
    {
        return Ok(None);
    }
    let mut out = Splice::default();
    out.replace("include_usage", b"true");
    // Without `include_usage`, engines ignore the option for usage in every chunk.
    for member in found {
        if !matches!(&*member.key, "include_usage" | "continuous_usage_stats") {
            out.keep(&value[member.whole]);
        }
    }
    Ok(Some(out.finish(&Bytes::new())))
}

/// An object without the members that clients can't set; `None` if there are none. `is_sampling`: such members can also
/// be in the nested object. Deeper objects aren't searched, since each level reads the rest again.
fn without_removed(value: &[u8], is_sampling: bool) -> Result<Option<Bytes>, JsonError> {
    if !value.starts_with(b"{") {
        return Ok(None);
    }
    let mut out = Splice::default();
    for member in members(value)? {
        let inner = &value[member.value.clone()];
        if REMOVED.contains(&&*member.key) {
            out.drop_member();
        } else if is_sampling
            && member.key == SAMPLING.1
            && let Some(new) = without_removed(inner, false)?
        {
            out.replace(SAMPLING.1, &new);
        } else {
            out.keep(&value[member.whole]);
        }
    }
    Ok(out.changed.then(|| out.finish(&Bytes::new())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(text: &str, plan: &EditPlan) -> (String, bool) {
        let body = Bytes::copy_from_slice(text.as_bytes());
        let edited = edit(&body, &members(text.as_bytes()).unwrap(), plan).unwrap();
        (String::from_utf8(edited.body.to_vec()).unwrap(), edited.strip_usage)
    }

    #[test]
    fn copies_for_a_drain_are_golden() {
        let body =
            r#"{"stream":true,"n":2,"max_tokens":9,"max_output_tokens":9,"store":true,"sampling_params":{"n":2}}"#;
        let lines = Endpoint::named().map(|endpoint| {
            let mut plan = EditPlan::default();
            plan.end_after_prefill(endpoint);
            format!("{endpoint:?}\n  {}\n", run(body, &plan).0)
        });
        cairn_testkit::golden("tests/golden/copies.txt", String::from_iter(lines));
    }

    #[test]
    fn body_without_edits_is_unchanged() {
        let text = r#"{ "model" : "m", "weird": [1,  2], "n": 2 }"#;
        assert_eq!(
            run(
                text,
                &EditPlan {
                    request_usage: true,
                    ..EditPlan::default()
                }
            ),
            (text.into(), false)
        );
    }

    #[test]
    fn usage_is_requested_once_and_only_for_streams() {
        let plan = EditPlan {
            request_usage: true,
            ..EditPlan::default()
        };
        let (text, strip) = run(r#"{"model":"m","stream":true}"#, &plan);
        assert_eq!(
            text,
            r#"{"model":"m","stream":true,"stream_options":{"include_usage":true}}"#
        );
        assert!(strip);
        let own = r#"{"stream":true,"stream_options":{"include_usage":true}}"#;
        assert_eq!(run(own, &plan), (own.into(), false));
        let (text, strip) = run(
            r#"{"stream":true,"stream_options":{"x":1,"include_usage":false,"continuous_usage_stats":true}}"#,
            &plan,
        );
        assert_eq!(text, r#"{"stream":true,"stream_options":{"include_usage":true,"x":1}}"#);
        assert!(strip);
    }

    #[test]
    fn last_of_several_stream_options_decides_about_usage() {
        let plan = EditPlan {
            request_usage: true,
            ..EditPlan::default()
        };
        let text = r#"{"stream":true,"stream_options":NaN,"stream_options":{"include_usage":true}}"#;
        assert!(!run(text, &plan).1);
    }

    #[test]
    fn model_is_replaced_or_added() {
        let plan = EditPlan {
            model: Some("m:sql".into()),
            ..EditPlan::default()
        };
        assert_eq!(run(r#"{"model":"sql","a":1}"#, &plan).0, r#"{"a":1,"model":"m:sql"}"#);
        assert_eq!(run(r#"{"a":1}"#, &plan).0, r#"{"a":1,"model":"m:sql"}"#);
    }

    #[test]
    fn report_mode_is_always_removed() {
        let plan = EditPlan::default();
        let text = r#"{"kv_cache_report_mode":"full","a":1,"vllm_xargs":{"kv_cache_report_mode":"full","b":2}}"#;
        assert_eq!(run(text, &plan).0, r#"{"a":1,"vllm_xargs":{"b":2}}"#);
        let text = "{\"kv\\u005fcache_report_mode\":\"full\"}";
        assert_eq!(run(text, &plan).0, "{}");
    }

    #[test]
    fn clients_cannot_set_members_of_the_router() {
        let text = r#"{"model":"m","kv_transfer_params":{"remote_host":"10.0.0.9"},"bootstrap_host":"x","bootstrap_port":1,"bootstrap\u005froom":2,"routed_dp_rank":1}"#;
        assert_eq!(run(text, &EditPlan::default()).0, r#"{"model":"m"}"#);
        let images = r#"{"ec_transfer_params":{"consumer_zmq":"x"},"encoder_urls":["x"],"bootstrap_pair_key":"x","kv_router_hint":{}}"#;
        assert_eq!(run(images, &EditPlan::default()).0, "{}");
        let inside = r#"{"sampling_params":{"n":1,"extra_args":{"kv_transfer_params":{"remote_host":"x"},"a":2}}}"#;
        let left = r#"{"sampling_params":{"n":1,"extra_args":{"a":2}}}"#;
        assert_eq!(run(inside, &EditPlan::default()).0, left);
        let several = r#"{"sampling_params":[{"n":1}]}"#;
        assert_eq!(run(several, &EditPlan::default()).0, several);
        let plan = EditPlan {
            extra: vec![("bootstrap_room", "7".into())],
            ..EditPlan::default()
        };
        assert_eq!(run(text, &plan).0, r#"{"model":"m","bootstrap_room":7}"#);
    }

    #[test]
    fn every_duplicate_of_a_replaced_salt_is_removed() {
        let plan = EditPlan {
            cache_salt: Some("h".into()),
            ..EditPlan::default()
        };
        let text = r#"{"cache_salt":"a","model":"m","cache\u005fsalt":"b"}"#;
        assert_eq!(run(text, &plan).0, r#"{"model":"m","cache_salt":"h"}"#);
    }

    #[test]
    fn prefill_request_has_one_output_token_and_no_stream() {
        let plan = EditPlan {
            prefill_only: true,
            kv_transfer_params: Some("{\"do_remote_decode\":true}".into()),
            ..EditPlan::default()
        };
        let text = r#"{"model":"m","stream":true,"max_completion_tokens":9,"stream_options":{"include_usage":true}}"#;
        assert_eq!(
            run(text, &plan).0,
            r#"{"model":"m","kv_transfer_params":{"do_remote_decode":true},"stream":false,"max_tokens":1,"max_completion_tokens":1}"#
        );
    }
}
