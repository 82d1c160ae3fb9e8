//! Reads responses that have the form of the engines' own: vLLM 0.36 and SGLang 1.0.1.

#![allow(clippy::unwrap_used, missing_docs)]

mod parsers;
mod sglang;
mod vllm;

use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};

use cairn_facts::{Api, EngineMetrics, Route, Settings};
use cairn_index::EngineType;
use serde_json::Value;

/// An engine's bodies or statuses by path. The empty path stands for all others. Status 0: no response.
#[derive(Clone, Default)]
struct Pages(BTreeMap<&'static str, Result<Vec<u8>, u16>>);

impl Pages {
    fn with(mut self, path: &'static str, response: Result<Vec<u8>, u16>) -> Self {
        self.0.insert(path, response);
        self
    }

    fn json(self, path: &'static str, body: &Value) -> Self {
        self.with(path, Ok(body.to_string().into()))
    }

    fn settings(&self, engine_type: EngineType, before: Option<&Settings>) -> Option<Settings> {
        let metrics = now(EngineMetrics::read(self, engine_type)).ok()?;
        now(Settings::read(self, engine_type, metrics.as_ref(), before)).ok()
    }
}

impl Api for Pages {
    type Error = u16;

    async fn get(&self, route: Route, take: &mut (dyn FnMut(&[u8]) + Send)) -> Result<(), u16> {
        let response = self.0.get(route.path).or(self.0.get("")).unwrap_or(&Err(404));
        response.clone().map(|body| take(&body))
    }

    fn status(error: &u16) -> Option<u16> {
        Some(*error).filter(|status| *status > 0)
    }
}

/// The result of a reading that never waits.
fn now<T>(reading: impl Future<Output = T>) -> T {
    match std::pin::pin!(reading).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("the reading waits"),
    }
}
