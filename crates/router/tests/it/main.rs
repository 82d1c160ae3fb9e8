//! Tests of a router between a client, scripted engines and a minimal index node.
#![allow(clippy::unwrap_used, missing_docs)]

mod api;
mod changed_keys;
mod client;
mod connections;
mod console;
mod disaggregation;
mod engine;
mod engine_states;
mod explain;
mod faults;
mod index;
mod invalid_input;
mod kv_source;
mod module_graph;
mod parsers;
mod proxy;
mod rendering;
mod routing;
mod traces;
mod uploads;
use cairn_testkit::watch;

use cairn_router::{Config, EngineConfig, Running};
use engine::Engine;

/// A configuration with these engines and no index.
pub fn config(engines: &[&Engine]) -> Config {
    Config {
        listen: "127.0.0.1:0".into(),
        health_check_interval_ms: 100,
        engine: engines
            .iter()
            .map(|engine| EngineConfig {
                url: engine.url(),
                role: "both".into(),
                ranks: 1,
                pool: String::new(),
                allow_link_local: false,
                api_key_file: String::new(),
            })
            .collect(),
        ..Config::default()
    }
}

/// Starts a router and waits until it is ready.
pub async fn router(config: Config) -> Running {
    let running = cairn_router::start(config).await.unwrap();
    let deadline = tokio::time::Instant::now() + client::BOUND;
    loop {
        if client::send(running.addr, client::get("/ready")).await.status == 200 {
            return running;
        }
        assert!(tokio::time::Instant::now() < deadline, "the router didn't become ready");
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
}
