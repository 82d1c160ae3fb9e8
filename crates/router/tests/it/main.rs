//! Tests of a router between a client, scripted engines and a minimal index node.
#![allow(clippy::unwrap_used, missing_docs)]

use cairn_router::{Config, EngineConfig, Running};
use cairn_testkit::engine::Engine;
use cairn_testkit::eventually;
use cairn_testkit::http::{get, send};

mod api;
mod changed_keys;
mod cluster;
mod connections;
mod console;
mod disaggregation;
mod engine_requests;
mod engine_states;
mod explain;
mod faults;
mod growth;
mod invalid_input;
mod kv_source;
mod module_graph;
mod parsers;
mod picker;
mod proxy;
mod rendering;
mod routing;
mod slow_link;
mod split_apis;
mod targets;
mod traces;
mod traffic;
mod training;
mod uploads;

/// A configuration with these engines and no index.
pub fn config(engines: &[&Engine]) -> Config {
    config_for(engines.iter().map(|engine| engine.url()))
}

pub fn config_for(urls: impl Iterator<Item = String>) -> Config {
    let engine = |url: String| EngineConfig::at(&url);
    Config {
        listen: "127.0.0.1:0".into(),
        health_check_interval_ms: 100,
        // On a busy machine, the default would route some prompts without their tokens.
        tokenize_budget_ms: 5_000,
        learn_speeds: false,
        engine: urls.map(engine).collect(),
        ..Config::default()
    }
}

/// Starts a router and waits until it is ready.
pub async fn router(mut config: Config) -> Running {
    if config.has_credentials() && config.metrics_listen.is_empty() {
        // Only this port shows the status without a token.
        config.metrics_listen = "127.0.0.1:0".into();
    }
    let running = cairn_router::start(config).await.unwrap();
    let ready = async || send(running.addr, get("/readyz")).await.status == 200;
    eventually("the router to be ready", ready).await;
    running
}
