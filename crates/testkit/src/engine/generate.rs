//! The mock engine's responses to inference requests.

use std::sync::Arc;

use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{Mode, Seen, State, rooms};
use crate::http::{Body, post, reply, send, streamed};

pub(super) async fn generate(state: Arc<Mutex<State>>, request: Request<Incoming>) -> Response<Body> {
    let (head, mut body) = request.into_parts();
    let mut bytes = Vec::new();
    while let Some(Ok(frame)) = body.frame().await {
        let data = frame.into_data().unwrap_or_default();
        state.lock().received += data.len();
        bytes.extend_from_slice(&data);
    }
    let seen = Seen {
        path: head.uri.path().into(),
        target: head.uri.to_string(),
        headers: head.headers,
        body: String::from_utf8_lossy(&bytes).into_owned(),
    };
    if [r#""prompt":"1","max_tokens":1}"#, r#""content":"1"}],"max_tokens":1}"#]
        .iter()
        .any(|end| seen.body.ends_with(end))
    {
        // A router's probe or test. An engine that holds requests for a test is busy, and hasn't stalled.
        return match state.lock().mode {
            Mode::Status(status) => reply(status, json!({"error": {"message": "scripted error"}})),
            _ => reply(200, json!({"choices": []})),
        };
    }
    let relay = state.lock().relay.clone();
    if let Some((upstream, edit)) = relay {
        let mut request = post(&seen.target, seen.body.clone());
        *request.method_mut() = head.method;
        let mut theirs = send(upstream, request).await;
        edit(&seen, &mut theirs);
        theirs.headers.remove("content-length");
        let mut response = reply(theirs.status.into(), theirs.body);
        *response.headers_mut() = theirs.headers;
        return response;
    }
    let request = seen.json();
    state.lock().seen.push(seen);
    let other_half = rooms::enter(&request);
    if state.lock().mode == Mode::Hang {
        return hang(state).await;
    }
    let response = state.lock().respond_at_once(&request);
    let succeeds = response.as_ref().is_none_or(|response| response.status().is_success());
    if let Some(arrival) = other_half.filter(|_| succeeds) {
        arrival.await.ok();
    }
    response.unwrap_or_else(|| stream(&state, &request))
}

/// Runs until the client disconnects.
pub(super) async fn hang(state: Arc<Mutex<State>>) -> Response<Body> {
    let _running = Running::new(state);
    std::future::pending().await
}

impl State {
    /// `None` if the response is a stream.
    fn respond_at_once(&self, request: &Value) -> Option<Response<Body>> {
        if let Some(model) = request["model"].as_str().filter(|_| self.checks_model)
            && !self.models.iter().any(|(known, _)| known == model)
        {
            let message = format!("The model `{model}` does not exist.");
            let error = json!({"error": {"message": message, "type": "NotFoundError", "code": 404}});
            return Some(reply(404, error));
        }
        if let Mode::Status(status) = self.mode {
            let mut response = reply(status, json!({"error": {"message": "scripted error"}}));
            if let Some(seconds) = self.retry_after {
                response.headers_mut().insert("retry-after", seconds.into());
            }
            return Some(response);
        }
        let transfer = &request["kv_transfer_params"];
        if transfer["do_remote_decode"] == true {
            let params = json!({"do_remote_prefill": true, "do_remote_decode": false, "remote_engine_id": "p1",
                                "remote_block_ids": [[1, 2]]});
            // vLLM's beam search ignores the parameters, and so does an engine without a connector.
            let params = (self.transfers && request["use_beam_search"] != true).then_some(params);
            let prefill = json!({"choices": [{"text": "x"}], "usage": self.usage(), "kv_transfer_params": params});
            return Some(reply(200, prefill));
        }
        let has_several_sequences = request["n"].as_u64() > Some(1) || request["prompt"][0].is_array();
        if transfer["do_remote_prefill"] == true && has_several_sequences {
            // The first sequence fetches the blocks, and the prefill engine frees the blocks. The others fail.
            return Some(reply(500, json!({"error": {"message": "KV load failed", "code": 500}})));
        }
        if request["stream"] == true {
            return None;
        }
        if let Mode::Break { .. } = self.mode {
            let (sender, body) = streamed();
            sender.try_send(None).unwrap();
            return Some(Response::new(body));
        }
        let whole = json!({"choices": [{"text": "hello"}], "usage": self.usage(), "model": request["model"]});
        Some(reply(200, whole))
    }

    fn usage(&self) -> Value {
        // The prompt isn't tokenized. Routers would take any other length for a sign of wrong token ids.
        json!({"prompt_tokens": 0, "completion_tokens": 3, "prompt_tokens_details": {"cached_tokens": self.cached_tokens}})
    }
}

fn stream(state: &Arc<Mutex<State>>, request: &Value) -> Response<Body> {
    let running = Running::new(state.clone());
    let state = state.lock();
    let (mode, usage, mut released) = (state.mode.clone(), state.usage(), state.released.subscribe());
    let (announces, forces_usage) = (state.announces, state.forces_usage);
    drop(state);
    let with_usage = forces_usage || request["stream_options"]["include_usage"] == true;
    let chunks = match mode {
        Mode::Respond { chunks } | Mode::Break { after: chunks } | Mode::Hold { after: chunks } => chunks,
        Mode::Status(_) | Mode::Hang => 0,
    };
    let (sender, body) = streamed();
    tokio::spawn(async move {
        let event = |data: Value| sender.send(Some(format!("data: {data}\n\n")));
        if announces {
            let created = "event: response.created\ndata: {\"type\":\"response.created\"}\n\n: keep-alive\n\n";
            sender.send(Some(created.into())).await?;
        }
        for i in 0..chunks {
            let mut chunk = json!({"choices": [{"delta": {"content": format!("t{i}")}}]});
            if forces_usage {
                chunk["usage"] = usage.clone();
            }
            event(chunk).await?;
        }
        if let Mode::Break { .. } = mode {
            running.finish();
            return sender.send(None).await;
        }
        if let Mode::Hold { .. } = mode {
            tokio::select! {
                _ = released.wait_for(|released| *released) => {}
                () = sender.closed() => return Ok(()),
            }
        }
        if announces {
            event(json!({"choices": [{"delta": {"content": "t"}}]})).await?;
        }
        if with_usage {
            event(json!({"choices": [], "usage": usage})).await?;
        }
        running.finish();
        sender.send(Some("data: [DONE]\n\n".into())).await
    });
    let response = Response::builder().header("content-type", "text/event-stream; charset=utf-8");
    response.body(body).unwrap()
}

/// Counts a request as running, and as cancelled if dropped before the end.
struct Running {
    state: Arc<Mutex<State>>,
    finished: bool,
}

impl Running {
    fn new(state: Arc<Mutex<State>>) -> Self {
        state.lock().running += 1;
        Self { state, finished: false }
    }

    fn finish(mut self) {
        self.finished = true;
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        state.running -= 1;
        state.cancelled += usize::from(!self.finished);
    }
}
