//! The fields of a request body that routing needs. All other fields stay unparsed.

use cairn_tokens::Truncate;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::lax;
use super::scan::{Member, ScannedBody, tree};
use super::turns::Turns;
use crate::api::{Conversation, Endpoint, Prompt, Sampling};

/// The prompts of a text completion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PromptInput {
    /// Texts to tokenize. A single prompt is a list with one element.
    Texts(Vec<String>),
    /// Token ids.
    Tokens(Vec<Vec<u32>>),
}

/// The form of a request's chat.
#[derive(Clone, Debug)]
pub(crate) enum Chat {
    /// Messages with roles and texts only, and no option that changes the prompt.
    Plain(Turns),
    /// Any other chat. It is read once its pool is known, because the pool's engines decide what it becomes.
    Full,
}

/// The fields that routing needs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fields<'a> {
    /// `model`.
    pub model: Option<String>,
    /// `stream`; false if missing.
    pub stream: bool,
    /// `max_completion_tokens`, else `max_tokens`.
    pub max_tokens: Option<u32>,
    /// `ignore_eos`; false if missing or invalid.
    pub ignores_eos: bool,
    /// `cache_salt`.
    pub cache_salt: Option<String>,
    /// `prompt_cache_key`.
    pub prompt_cache_key: Option<String>,
    /// `service_tier`, if that is a text.
    pub service_tier: Option<String>,
    /// `priority`, if that is a number.
    pub priority: Option<i64>,
    /// `add_special_tokens`.
    pub add_special_tokens: Option<bool>,
    /// Whether the engine shortens a prompt that is too long.
    pub truncates: bool,
    /// How the engine truncates the prompts of a text completion.
    pub truncate: Option<Truncate>,
    /// The chat; `None` for other endpoints.
    pub chat: Option<Chat>,
    /// The prompts of a text completion as JSON text; `None` if the body has embeddings instead.
    pub prompt: Option<&'a str>,
    /// Whether the engine generates several sequences per prompt.
    pub several_sequences: bool,
    /// Number of choices for each prompt; 0 counts as 1.
    pub choices: u32,
    /// Whether the stream is silent until the model has finished reasoning (vLLM's `/v1/responses`).
    pub hides_first_token: bool,
    /// Whether the engine computes the whole prompt, even if cached: the client wants the log probabilities of the
    /// prompt's tokens.
    pub computes_whole_prompt: bool,
    /// The adapter in a separate field (SGLang).
    pub adapter: Option<String>,
    /// The token ids that take the place of a chat's messages, as JSON text (SGLang).
    pub chat_ids: Option<&'a str>,
    /// `extra_key`, which separates caches like a salt (SGLang).
    pub extra_key: Option<String>,
    /// The engine computes the prompt from this token on, to return log probabilities (SGLang).
    pub computes_from: Option<usize>,
}

/// A field that is missing or has the wrong type.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{param}` must be {expected}{}", .at.map(|at| format!(" (at byte {at})")).unwrap_or_default())]
pub(crate) struct FieldsError {
    /// The field.
    pub param: &'static str,
    /// A description of the expected value.
    pub expected: &'static str,
    /// Byte offset of the value in the body; `None` if the field is missing or the offset isn't known.
    pub at: Option<usize>,
}

impl<'a> Fields<'a> {
    /// Reads the fields of a body for `endpoint`. The last of several duplicates counts, as in engines.
    pub(crate) fn read(body: &'a ScannedBody, members: &[Member<'a>], endpoint: Endpoint) -> Result<Self, FieldsError> {
        let get = Getter {
            body: body.strict(),
            members,
        };
        if endpoint == Endpoint::Other {
            // The fields of other endpoints may have any type, and are validated by the engine.
            let text = |key| get.raw(key).and_then(|raw| serde_json::from_slice(raw).ok());
            return Ok(Self {
                model: text("model"),
                cache_salt: text("cache_salt"),
                service_tier: text("service_tier"),
                priority: get.raw("priority").and_then(lax::integer),
                ..Self::default()
            });
        }

        let api = endpoint.api();
        let of_prompt = get.prompt_fields(body, api.prompt)?;
        let stream = get.flag("stream")?.unwrap_or(false);
        if stream && get.raw("stream_options").is_some_and(|raw| !raw.starts_with(b"{")) {
            return Err(get.wrong("stream_options", "an object"));
        }

        let sampling = match api.sampling {
            Sampling::Params { .. } => Some(get.object(&["sampling_params"])),
            Sampling::MaxTokens { .. } | Sampling::Member(_) => None,
        };
        let truncates = of_prompt.truncates || get.raw("truncate_prompt_tokens").is_some();
        let computes_from = get.computes_from(sampling.as_ref());
        Ok(Self {
            model: get.text("model")?,
            stream,
            max_tokens: get.max_tokens(api.sampling, sampling.as_ref())?,
            ignores_eos: match &sampling {
                Some(object) => object["sampling_params"]["ignore_eos"] == true,
                None => get.raw("ignore_eos").and_then(lax::flag) == Some(true),
            },
            cache_salt: get.text("cache_salt")?,
            prompt_cache_key: get.text("prompt_cache_key")?,
            add_special_tokens: get.flag("add_special_tokens")?,
            truncates,
            // A wrong type is ignored: the engine reports the error, and the rules differ between engine versions.
            truncate: match truncates.then(|| get.object(&["truncate_prompt_tokens", "truncation_side"])) {
                Some(Value::Object(object)) => Truncate::from_body(&object).ok().flatten(),
                _ => None,
            },
            several_sequences: get.several_sequences(sampling.as_ref()),
            choices: get.choices(api.sampling, sampling.as_ref()),
            computes_whole_prompt: computes_from == Some(0),
            computes_from,
            service_tier: get.raw("service_tier").and_then(|raw| serde_json::from_slice(raw).ok()),
            priority: get.raw("priority").and_then(lax::integer),
            extra_key: get.raw("extra_key").and_then(|raw| serde_json::from_slice(raw).ok()),
            adapter: get.raw("lora_path").and_then(|raw| serde_json::from_slice(raw).ok()),
            ..of_prompt
        })
    }
}

/// Fields that determine a chat's prompt in addition to the messages.
pub(super) const CHAT_OPTIONS: [&str; 12] = [
    "tools",
    "tool_choice",
    "documents",
    "reasoning_effort",
    "reasoning",
    "add_generation_prompt",
    "continue_final_message",
    "add_special_tokens",
    "chat_template",
    "chat_template_kwargs",
    "truncate_prompt_tokens",
    "truncation_side",
];

/// The accepted types of `prompt`.
const PROMPT_TYPES: &str = "a string, a list of strings, a list of token ids or a list of such lists";

impl PromptInput {
    /// Parses the value of `prompt`.
    pub(crate) fn parse(raw: &str) -> Result<Self, FieldsError> {
        let wrong = || FieldsError {
            param: "prompt",
            expected: PROMPT_TYPES,
            at: None,
        };
        fn read<'de, T: Deserialize<'de>>(raw: &'de str) -> Option<T> {
            serde_json::from_str(raw).ok()
        }
        let inner = raw.strip_prefix('[').map(str::trim_start);
        let parsed = match inner.and_then(|rest| rest.chars().next()) {
            None => read::<String>(raw).map(|text| Self::Texts(vec![text])),
            Some('"') => read(raw).map(Self::Texts),
            Some('[') => read(raw).map(Self::Tokens),
            Some(_) => read::<Vec<u32>>(raw).map(|tokens| Self::Tokens(vec![tokens])),
        };
        parsed.ok_or_else(wrong)
    }
}

/// Typed access to a body's members.
struct Getter<'a, 'm> {
    body: &'a [u8],
    members: &'m [Member<'a>],
}

impl<'a> Getter<'a, '_> {
    fn member(&self, key: &str) -> Option<&Member<'a>> {
        self.members.iter().rev().find(|m| m.key == key)
    }

    /// The JSON text of a member; `None` if the member is missing or null.
    fn raw(&self, key: &str) -> Option<&'a [u8]> {
        let value = self.body.get(self.member(key)?.value.clone())?;
        (value != b"null").then_some(value)
    }

    /// The fields that depend on the form of the prompt.
    fn prompt_fields(&self, body: &ScannedBody, form: Prompt) -> Result<Fields<'a>, FieldsError> {
        let mut fields = Fields::default();
        match form {
            Prompt::Chat => {
                fields.chat = Some(self.chat(body)?);
                fields.chat_ids = self.ids("input_ids");
            }
            Prompt::Converted(format @ Conversation::Messages) => fields.chat = Some(self.converted(format)?),
            Prompt::Converted(format @ Conversation::Responses) => {
                fields.chat = Some(self.converted(format)?);
                fields.truncates = self.raw("truncation") == Some(b"\"auto\"");
                fields.hides_first_token = self.raw("include_reasoning").and_then(lax::flag) == Some(false);
            }
            Prompt::Text { ids: Some(ids), .. } if self.raw(ids).is_some() => fields.prompt = self.prompt(ids, &[])?,
            Prompt::Text { text, embeddings, .. } => fields.prompt = self.prompt(text, &[embeddings])?,
            Prompt::Ids(member) => fields.prompt = self.ids(member),
            Prompt::Unread => {}
        }
        Ok(fields)
    }

    fn chat(&self, body: &ScannedBody) -> Result<Chat, FieldsError> {
        let messages = self.members.iter().rposition(|m| m.key == "messages");
        if !messages.is_some_and(|at| self.body[self.members[at].value.clone()].starts_with(b"[")) {
            return Err(self.wrong("messages", "a list of messages"));
        }
        if let Some(turns) = messages.and_then(|at| body.turns(at))
            && CHAT_OPTIONS.iter().all(|option| self.raw(option).is_none())
        {
            return Ok(Chat::Plain(turns));
        }
        Ok(Chat::Full)
    }

    /// A chat in the format of another endpoint.
    fn converted(&self, conversation: Conversation) -> Result<Chat, FieldsError> {
        let param = conversation.member();
        match self.raw(param) {
            Some([b'[' | b'"', ..]) => Ok(Chat::Full),
            Some(_) | None => Err(self.wrong(param, "a text or a list")),
        }
    }

    /// The JSON text of the prompts. `None` if one of the `alternatives` is set instead.
    fn prompt(&self, param: &'static str, alternatives: &[&str]) -> Result<Option<&'a str>, FieldsError> {
        if alternatives.iter().any(|key| self.raw(key).is_some()) {
            return Ok(None);
        }
        // Always valid UTF-8: the whole body was validated.
        let prompt = self.raw(param).and_then(|raw| std::str::from_utf8(raw).ok());
        prompt.map(Some).ok_or_else(|| self.wrong(param, PROMPT_TYPES))
    }

    /// The JSON text of a list of token ids. The engine reports any other value.
    fn ids(&self, key: &str) -> Option<&'a str> {
        let text = std::str::from_utf8(self.raw(key)?).ok()?;
        text.strip_prefix('[')?
            .trim_start()
            .starts_with(|c: char| c.is_ascii_digit())
            .then_some(text)
    }

    fn max_tokens(&self, form: Sampling, sampling: Option<&Value>) -> Result<Option<u32>, FieldsError> {
        let number = match form {
            Sampling::Params { limit } => sampling.and_then(|object| object["sampling_params"][limit].as_i64()),
            Sampling::Member(limit) => self.number(limit)?,
            Sampling::MaxTokens { .. } => match self.number("max_completion_tokens")? {
                Some(n) => Some(n),
                None => self.number("max_tokens")?,
            },
        };
        Ok(number.map(|n| u32::try_from(n.max(0)).unwrap_or(u32::MAX)))
    }

    /// The engine reports a wrong value.
    fn choices(&self, form: Sampling, sampling: Option<&Value>) -> u32 {
        let number = match form {
            Sampling::MaxTokens { has_choices: true } => self.raw("n").and_then(lax::integer),
            Sampling::Params { .. } => sampling.and_then(|object| {
                // SGLang takes parameters for each prompt, and demands the same `n` in all.
                let params = &object["sampling_params"];
                params.get(0).unwrap_or(params)["n"].as_i64()
            }),
            Sampling::MaxTokens { has_choices: false } | Sampling::Member(_) => None,
        };
        number.and_then(|n| u32::try_from(n).ok()).unwrap_or(1)
    }

    /// Wrong types count as set: the engine reports the error.
    fn several_sequences(&self, sampling: Option<&Value>) -> bool {
        let several = |key| self.raw(key).is_some_and(|raw| lax::integer(raw) != Some(1));
        let sampled = sampling.map(|object| &object["sampling_params"]);
        several("n")
            || several("best_of")
            || self
                .raw("use_beam_search")
                .is_some_and(|raw| lax::flag(raw) != Some(false))
            || sampled.is_some_and(|params| params.is_array() || params["n"].as_u64().is_some_and(|n| n != 1))
    }

    fn computes_from(&self, sampling: Option<&Value>) -> Option<usize> {
        let is_on = |key| self.raw(key).is_some_and(|raw| lax::flag(raw) != Some(false));
        let is_whole = self.raw("prompt_logprobs").is_some()
            || self.raw("prompt_logprob_token_ids").is_some()
            || (is_on("echo") && self.raw("logprobs").is_some())
            || sampling.is_some_and(|object| !object["sampling_params"]["prompt_logprobs"].is_null());
        if is_whole {
            return Some(0);
        }
        let start = self.raw("logprob_start_len")?;
        if !is_on("return_logprob") {
            return None;
        }
        usize::try_from(lax::integer(start).unwrap_or(0)).ok()
    }

    fn wrong(&self, param: &'static str, expected: &'static str) -> FieldsError {
        FieldsError {
            param,
            expected,
            at: self.member(param).map(|m| m.value.start),
        }
    }

    /// An object with the named members that are set.
    fn object(&self, keys: &[&str]) -> Value {
        let mut object = Map::new();
        for &key in keys {
            if let Some(value) = self.raw(key).and_then(tree) {
                object.insert(key.to_string(), value);
            }
        }
        Value::Object(object)
    }

    fn typed<T: Deserialize<'a>>(&self, param: &'static str, expected: &'static str) -> Result<Option<T>, FieldsError> {
        match self.raw(param) {
            None => Ok(None),
            Some(raw) => serde_json::from_slice(raw)
                .map(Some)
                .map_err(|_| self.wrong(param, expected)),
        }
    }

    fn text(&self, param: &'static str) -> Result<Option<String>, FieldsError> {
        self.typed(param, "a string")
    }

    fn flag(&self, param: &'static str) -> Result<Option<bool>, FieldsError> {
        self.converted_by(param, lax::flag, "true or false")
    }

    fn number(&self, param: &'static str) -> Result<Option<i64>, FieldsError> {
        self.converted_by(param, lax::integer, "a whole number")
    }

    fn converted_by<T>(
        &self,
        param: &'static str,
        convert: fn(&[u8]) -> Option<T>,
        expected: &'static str,
    ) -> Result<Option<T>, FieldsError> {
        match self.raw(param) {
            None => Ok(None),
            Some(raw) => convert(raw).map(Some).ok_or_else(|| self.wrong(param, expected)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(text: &str, endpoint: Endpoint) -> Result<Fields<'static>, FieldsError> {
        let body = Box::leak(Box::new(ScannedBody::new(text.to_owned().into()).unwrap()));
        Fields::read(body, &body.members(), endpoint)
    }

    #[test]
    fn prompt_may_have_four_types() {
        let check = |raw: &str, want: Option<PromptInput>| assert_eq!(PromptInput::parse(raw).ok(), want, "{raw}");
        check(r#""a\u00d7""#, Some(PromptInput::Texts(vec!["a\u{d7}".into()])));
        check(r#"["a","b"]"#, Some(PromptInput::Texts(vec!["a".into(), "b".into()])));
        check("[1, 2]", Some(PromptInput::Tokens(vec![vec![1, 2]])));
        check("[ [1],[2,3] ]", Some(PromptInput::Tokens(vec![vec![1], vec![2, 3]])));
        check("[1,\"a\"]", None);
        check("[-1]", None);
        check("7", None);
    }

    #[test]
    fn wrong_type_names_the_field() {
        let error = fields(r#"{"model":7,"prompt":"x"}"#, Endpoint::Completions).unwrap_err();
        assert_eq!(error.to_string(), "`model` must be a string (at byte 9)");
        let missing = fields("{}", Endpoint::Chat).unwrap_err();
        assert_eq!(missing.to_string(), "`messages` must be a list of messages");
        let text = r#"{"prompt":"x","stream":true,"stream_options":5}"#;
        assert_eq!(fields(text, Endpoint::Completions).unwrap_err().param, "stream_options");
        assert_eq!(fields("{}", Endpoint::Completions).unwrap_err().param, "prompt");
    }

    #[test]
    fn chat_with_any_prompt_option_is_not_plain() {
        let messages = r#""messages":[{"role":"user","content":"a"}]"#;
        let plain = |more: &str| {
            let text = format!("{{{messages}{more}}}");
            matches!(fields(&text, Endpoint::Chat).unwrap().chat, Some(Chat::Plain(_)))
        };
        assert!(plain("") && plain(r#","model":"m","stream":true,"max_tokens":3,"temperature":0"#));
        assert!(plain(r#","thinking":{"type":"disabled"}"#));
        for option in CHAT_OPTIONS {
            assert!(!plain(&format!(",\"{option}\":true")), "{option}");
            assert!(plain(&format!(",\"{option}\":null")), "{option}");
        }
    }

    #[test]
    fn values_that_engines_convert_are_accepted() {
        let text = r#"{"prompt":"x","max_tokens":100.0,"stream":"true"}"#;
        let got = fields(text, Endpoint::Completions).unwrap();
        assert_eq!((got.max_tokens, got.stream), (Some(100), true));
        let got = fields(r#"{"prompt":"x","max_tokens":"100","stream":1}"#, Endpoint::Completions).unwrap();
        assert_eq!((got.max_tokens, got.stream), (Some(100), true));
        let embeddings = fields(r#"{"prompt_embeds":"AAAA"}"#, Endpoint::Completions).unwrap();
        assert_eq!(embeddings.prompt, None);
        let wrong = fields(r#"{"prompt":"x","max_tokens":"many"}"#, Endpoint::Completions).unwrap_err();
        assert_eq!(wrong.param, "max_tokens");
    }

    #[test]
    fn requests_that_engines_cannot_split_are_recognised() {
        let several = |more: &str| {
            let text = format!(r#"{{"prompt":"x"{more}}}"#);
            fields(&text, Endpoint::Completions).unwrap().several_sequences
        };
        assert!(!several("") && !several(r#","n":1,"best_of":null,"use_beam_search":false"#));
        assert!(several(r#","n":2"#) && several(r#","n":"2""#) && several(r#","use_beam_search":true"#));
        let whole = |more: &str| {
            let text = format!(r#"{{"prompt":"x"{more}}}"#);
            fields(&text, Endpoint::Completions).unwrap().computes_whole_prompt
        };
        assert!(!whole(r#","logprobs":1"#) && !whole(r#","echo":true"#));
        assert!(whole(r#","prompt_logprobs":0"#) && whole(r#","echo":true,"logprobs":1"#));
    }

    #[test]
    fn choices_are_read_where_each_api_has_them() {
        for (text, endpoint, expected) in [
            (r#"{"prompt":"x","n":"8"}"#, Endpoint::Completions, 8),
            (r#"{"messages":[],"n":-8}"#, Endpoint::Chat, 1),
            (r#"{"input":"x","n":8}"#, Endpoint::Responses, 1),
            (r#"{"text":"x","n":8,"sampling_params":{"n":3}}"#, Endpoint::Generate, 3),
            (r#"{"text":["x"],"sampling_params":[{"n":3}]}"#, Endpoint::Generate, 3),
        ] {
            assert_eq!(fields(text, endpoint).unwrap().choices, expected, "{text}");
        }
    }

    #[test]
    fn last_duplicate_counts() {
        let got = fields(
            r#"{"model":"a","model":"b","prompt":"x","stream":true}"#,
            Endpoint::Completions,
        )
        .unwrap();
        assert_eq!(got.model.as_deref(), Some("b"));
        assert!(got.stream);
    }
}
