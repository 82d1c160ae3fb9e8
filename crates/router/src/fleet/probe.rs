//! Probes: one-token requests with which the router tests a worker.

use std::time::Duration;

use bytes::Bytes;
use cairn_index::Role;
use cairn_routing::{ExchangeEnd, Observed};
use http::{HeaderValue, Method, StatusCode};
use serde_json::json;

use crate::api::{Endpoint, Prompt, StreamFormat};
use crate::fleet::engine_request::EngineRequest;
use crate::fleet::engines::Engine;
use crate::fleet::own_requests::{NoResponse, exchange};
use crate::fleet::pool::Worker;
use crate::headers::DATA_PARALLEL_RANK;
use crate::output::reader::{Expected, ResponseReader};
use crate::upstream::Upstream;

/// A probe: a request for one output token. The prompt is a single token too, so a probe evicts nothing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Probe<'a> {
    /// The API to probe. `None`: SGLang's own check, which also works on engines that only compute prompts or only
    /// decode.
    pub endpoint: Option<Endpoint>,
    /// Whether `/v1/responses` and `/v1/messages` are probed themselves. Otherwise a chat stands for them.
    pub is_exact: bool,
    pub is_streamed: bool,
    /// The value of the rank's header.
    pub rank: Option<u32>,
    /// An additional member of the body: key and JSON value.
    pub member: Option<(&'a str, &'a str)>,
}

impl Probe<'_> {
    /// A probe without a rank or an additional member.
    pub(crate) fn plain(endpoint: Option<Endpoint>) -> Self {
        Self {
            endpoint,
            is_exact: false,
            is_streamed: false,
            rank: None,
            member: None,
        }
    }

    /// For a worker, in the API of a client's request.
    pub(crate) fn like(worker: &Worker, endpoint: Endpoint, is_streamed: bool) -> Self {
        let is_half = !worker.dialect().halves_serve_whole() && worker.spec.role != Role::Both;
        Self {
            is_streamed,
            rank: worker.rank_header(),
            ..Self::plain((!is_half).then_some(endpoint))
        }
    }

    /// Sends the probe. Returns the observation, and the body of the response.
    pub(crate) async fn send(self, engine: &Engine, upstream: &Upstream, timeout: Duration) -> (Observed, Bytes) {
        let (request, expected) = self.request(engine, engine.model().as_deref());
        match exchange(upstream, request, timeout).await {
            Ok((head, body)) => {
                let mut reader = ResponseReader::new(expected, head.status, &head.headers);
                reader.push(body.clone());
                reader.end(ExchangeEnd::Complete);
                match self.endpoint.is_none() && head.status == StatusCode::SERVICE_UNAVAILABLE {
                    true => (Observed::without_response(ExchangeEnd::GivenUp), body),
                    false => (reader.observed(), body),
                }
            }
            Err(NoResponse::Silence(_)) => (Observed::without_response(ExchangeEnd::GivenUp), Bytes::new()),
            Err(NoResponse::Refusal(_)) => (Observed::without_response(ExchangeEnd::Cut), Bytes::new()),
        }
    }

    /// The endpoint that gets the probe for `endpoint`. Any engine that generates has chats and text completions.
    fn stand_in(self, endpoint: Endpoint) -> Endpoint {
        if endpoint == Endpoint::Other {
            return Endpoint::Completions;
        }
        match endpoint.api().prompt {
            Prompt::Converted(_) if !self.is_exact => Endpoint::Chat,
            Prompt::Text { .. } | Prompt::Ids(_) => Endpoint::Completions,
            Prompt::Chat | Prompt::Converted(_) | Prompt::Unread => endpoint,
        }
    }

    /// The probe's path and body, and the expected response.
    fn content(self, model: Option<&str>) -> (&'static str, String, Expected) {
        let endpoint = self
            .endpoint
            .map_or(Endpoint::Other, |endpoint| self.stand_in(endpoint));
        let api = endpoint.api();
        let path = api.paths.first().unwrap_or(&"/health_generate");
        let rest = api.smallest_body;
        let generates = api.stream == StreamFormat::Chunks;
        let stream = if self.is_streamed && generates {
            r#""stream":true,"#
        } else {
            ""
        };
        let member = self.member.map(|(key, value)| format!("\"{key}\":{value},"));
        let model = json!(model);
        let body = format!(r#"{{"model":{model},{stream}{}{rest}}}"#, member.unwrap_or_default());
        let expected = Expected {
            endpoint,
            // A parser may swallow the token, so only a stream's usage event proves the output.
            has_output: generates && (stream.is_empty() || self.member == Some(USAGE)),
            is_streamed: !stream.is_empty(),
            ..Expected::ANYTHING
        };
        (path, body, expected)
    }

    /// The probe's request for a model or adapter, and the expected response.
    pub(crate) fn request(self, engine: &Engine, model: Option<&str>) -> (EngineRequest, Expected) {
        let (path, body, expected) = self.content(model);
        let mut request = EngineRequest::own(engine, path, body.into());
        if self.endpoint.is_none() {
            (request.method, request.body) = (Method::GET, Bytes::new());
        }
        request
            .set
            .extend(self.rank.map(|rank| (DATA_PARALLEL_RANK, rank.into())));
        if !expected.endpoint.api().takes_extra_members
            && let Some(("priority", value)) = self.member
            && let Some(name) = engine.dialect().accepts.priority_header
            && let Ok(value) = HeaderValue::from_str(value)
        {
            request.set.insert(name, value);
        }
        (request, expected)
    }
}

/// The member that requests the usage of a stream.
pub(crate) const USAGE: (&str, &str) = ("stream_options", r#"{"include_usage":true}"#);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_are_golden() {
        let mut text = String::new();
        for endpoint in Endpoint::named().chain([Endpoint::Other]) {
            for (is_exact, is_streamed, member) in [
                (false, false, None),
                (false, true, None),
                (true, false, None),
                (true, true, Some(USAGE)),
            ] {
                let probe = Probe {
                    is_exact,
                    is_streamed,
                    member,
                    ..Probe::plain(Some(endpoint))
                };
                let (path, body, expected) = probe.content(Some("m"));
                text += &format!(
                    "{endpoint:?}, exact {is_exact}, streamed {is_streamed}: {:?}, output {}\n  {path} {body}\n",
                    expected.endpoint, expected.has_output
                );
            }
        }
        cairn_testkit::golden("tests/golden/probes.txt", text);
    }
}
