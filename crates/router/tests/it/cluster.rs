//! A mock index with mock engines, and the routes that show what a router knows about the cluster.

use cairn_index::{Role, WorkerSpec};
use cairn_router::{Config, Running};
use cairn_testkit::engine::Engine;
use cairn_testkit::http::{get, json_when, ok, post, send};
use cairn_testkit::index::{Index, Registered};
use serde_json::Value;

/// An index node and engines. Worker `i` is the registration of engine `i`.
pub struct TestCluster {
    pub index: Index,
    pub engines: Vec<Engine>,
    pub workers: Vec<Registered>,
}

impl TestCluster {
    pub async fn start(n: usize) -> Self {
        Self::start_with(n, |_, _| ()).await
    }

    /// `change` gets the number and the registration of each worker.
    pub async fn start_with(n: usize, change: impl Fn(usize, &mut WorkerSpec)) -> Self {
        let (index, mut engines, mut workers) = (Index::start().await, Vec::new(), Vec::new());
        for i in 0..n {
            let engine = Engine::start("m").await;
            engine.state.lock().models.push(("alias/of-m".into(), None));
            workers.push(index.register_as(&engine.url(), Role::Both, 0, 1, |worker| change(i, worker)));
            engines.push(engine);
        }
        Self {
            index,
            engines,
            workers,
        }
    }

    pub fn config(&self) -> Config {
        Config {
            index: vec![self.index.url()],
            ..super::config(&[])
        }
    }

    /// Starts a router and waits until the router has caught up.
    pub async fn router(&self) -> Running {
        self.router_with(self.config()).await
    }

    pub async fn router_with(&self, config: Config) -> Running {
        let running = super::router(config).await;
        self.caught_up(&running).await;
        running
    }

    /// Waits until the router has applied all commits, knows that all engines are healthy and has loaded the tokenizer.
    pub async fn caught_up(&self, running: &Running) {
        let applied = self.index.world.lock().state.applied().0;
        status_when(running, |status| {
            status["view"]["applied_index"].as_u64() >= Some(applied)
                && workers(status).filter(|w| w["health"] == "healthy").count() == self.workers.len()
                && status["pools"][0]["tokenizer"].to_string().contains("built in")
        })
        .await;
    }

    /// Number of requests that each engine got.
    pub fn counts(&self) -> Vec<usize> {
        self.engines.iter().map(|engine| engine.seen().len()).collect()
    }
}

pub async fn status(running: &Running) -> Value {
    let (address, path) = status_page(running);
    send(address, get(path)).await.json()
}

fn status_page(running: &Running) -> (std::net::SocketAddr, &'static str) {
    running
        .ops_addr
        .map_or((running.addr, "/cairn/status"), |address| (address, "/status"))
}

pub async fn status_when(running: &Running, condition: impl Fn(&Value) -> bool) -> Value {
    let (address, path) = status_page(running);
    json_when(address, path, condition).await
}

/// The rows of a status.
pub fn workers(status: &Value) -> impl Iterator<Item = &Value> {
    status["workers"].as_array().unwrap().iter()
}

pub async fn explain(running: &Running, body: String) -> Value {
    ok(running.addr, post("/cairn/explain", body)).await.json()
}

pub fn tokens(from: u32, n: u32) -> Vec<u32> {
    (0..n).map(|i| (from * 7919 + i * 31) % 4000).collect()
}

pub fn token_body(tokens: &[u32]) -> String {
    serde_json::json!({ "model": "m", "prompt": tokens }).to_string()
}
