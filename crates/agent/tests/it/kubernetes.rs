//! Engines that are found in Kubernetes: which Pods get requests, and what failures of the API change.

use std::path::Path;

use cairn_agent::{Config, KubernetesConfig, Running};
use cairn_index::Role;
use cairn_testkit::engine::{Engine, Options};
use cairn_testkit::index::Index;
use cairn_testkit::{eventually, http, metric};
use serde_json::json;

use crate::fake_kubernetes::FakeKubernetes;
use crate::{config, gpu};

pub fn discovering(index: &Index, kubernetes: &FakeKubernetes, dir: &Path) -> Config {
    let mut config = config(index, Vec::new(), dir);
    config.agent.host = String::new();
    config.kubernetes = Some(KubernetesConfig {
        selectors: vec!["app=vllm".into()],
        namespaces: Some(vec!["*".into()]),
        node: "node-1".into(),
        api_server: kubernetes.url(),
        ..KubernetesConfig::default()
    });
    config
}

pub async fn start(index: &Index, kubernetes: &FakeKubernetes, dir: &Path) -> Running {
    cairn_agent::start(discovering(index, kubernetes, dir)).await.unwrap()
}

pub async fn status(agent: &Running) -> String {
    http::ok(agent.ops, http::get("/status")).await.body
}

pub async fn engines(count: usize) -> Vec<Engine> {
    let mut engines = Vec::new();
    for _ in 0..count {
        engines.push(Engine::with_events(Options::default()).await);
    }
    engines
}

/// Waits until the index has exactly the workers of these engines.
pub async fn workers(index: &Index, what: &str, engines: &[&Engine]) {
    let mut expected: Vec<String> = engines.iter().map(|engine| engine.url()).collect();
    expected.sort();
    eventually(what, async || {
        index.workers().iter().map(|worker| &worker.engine_url).eq(&expected)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_ready_pods_are_workers() {
    let (index, kubernetes) = (Index::start().await, FakeKubernetes::start().await);
    let mut engines = engines(2).await;
    let ports: Vec<u16> = engines.iter().map(|engine| engine.addr.port()).collect();
    let not_ready = |pod: &mut serde_json::Value| pod["status"]["conditions"][0]["status"] = json!("False");
    kubernetes.put("a", ports[0], |_| ());
    kubernetes.put("b", ports[1], not_ready);
    let dir = tempfile::tempdir().unwrap();
    let agent = start(&index, &kubernetes, dir.path()).await;
    workers(&index, "the ready Pod's engine", &[&engines[0]]).await;
    assert_eq!(
        agent.agent_id, "node-1",
        "the next agent on the node must have the same id"
    );
    eventually("ready", async || agent.ready().is_ok()).await;
    kubernetes.put("b", ports[1], |_| ());
    workers(&index, "both engines", &[&engines[0], &engines[1]]).await;

    // A Pod that isn't ready for a while keeps its blocks, because the agent remembers the blocks.
    let source = engines[1].source(0);
    engines[1].store(0, 1, 4).await;
    eventually("four blocks", async || gpu(&index, &source) == 4).await;
    kubernetes.put("b", ports[1], not_ready);
    workers(&index, "the engine that is ready", &[&engines[0]]).await;
    kubernetes.put("b", ports[1], |_| ());
    eventually("the same four blocks", async || gpu(&index, &source) == 4).await;

    // The engine of a deleted Pod still responds, and is no worker.
    kubernetes.delete("a");
    workers(&index, "the remaining engine", &[&engines[1]]).await;
    kubernetes.delete("b");
    workers(&index, "no engine", &[]).await;
    eventually(
        "the metrics and checkpoints of gone engines to be removed",
        async || {
            let page = agent.registry().encode();
            let checkpoints = std::fs::read_dir(dir.path().join("checkpoints")).unwrap();
            !engines.iter().any(|engine| page.contains(&engine.url())) && checkpoints.count() == 0
        },
    )
    .await;
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failures_of_the_api_lose_and_invent_no_worker() {
    let (index, kubernetes) = (Index::start().await, FakeKubernetes::start().await);
    let engines = engines(3).await;
    let all: Vec<&Engine> = engines.iter().collect();
    for (name, engine) in ["a", "b", "c"].into_iter().zip(&engines) {
        kubernetes.put(name, engine.addr.port(), |_| ());
    }
    let dir = tempfile::tempdir().unwrap();
    let agent = start(&index, &kubernetes, dir.path()).await;
    workers(&index, "three engines", &all).await;
    let registrations = index.world.lock().registrations.len();

    // A broken connection continues at the same position, without a list.
    let lists = kubernetes.lists();
    kubernetes.break_watches();
    kubernetes.put("a", engines[0].addr.port(), |pod| {
        pod["metadata"]["labels"]["x"] = json!("y")
    });
    // An expired position needs a list.
    kubernetes.expire();
    kubernetes.break_watches();
    eventually("another list", async || kubernetes.lists() > lists).await;
    // Changes during an outage are found afterwards.
    kubernetes.set_down(true);
    eventually("the outage in the metrics", async || {
        metric(&agent.registry().encode(), "cairn_agent_kubernetes_errors_total") > 0.0
    })
    .await;
    assert!(
        agent.ready().is_ok(),
        "an outage of the API must not make the agent unready"
    );
    workers(&index, "three engines during the outage", &all).await;
    assert_eq!(
        index.world.lock().registrations.len(),
        registrations,
        "no engine may be registered again"
    );
    kubernetes.delete("b");
    kubernetes.expire();
    kubernetes.set_down(false);
    workers(&index, "two engines after the outage", &[all[0], all[2]]).await;
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_that_ended_while_the_agent_was_stopped_are_removed() {
    let (index, kubernetes) = (Index::start().await, FakeKubernetes::start().await);
    let engines = engines(2).await;
    kubernetes.put("a", engines[0].addr.port(), |_| ());
    kubernetes.put("b", engines[1].addr.port(), |_| ());
    let dir = tempfile::tempdir().unwrap();
    let agent = start(&index, &kubernetes, dir.path()).await;
    workers(&index, "both engines", &[&engines[0], &engines[1]]).await;
    agent.stop().await;
    workers(&index, "both engines without an agent", &[&engines[0], &engines[1]]).await;
    kubernetes.delete("b");
    // The new agent has no data of the old agent, as after an update of the Pod.
    let empty = tempfile::tempdir().unwrap();
    let agent = start(&index, &kubernetes, empty.path()).await;
    workers(&index, "the remaining engine", &[&engines[0]]).await;
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_rank_of_a_pod_is_a_worker() {
    let (index, kubernetes) = (Index::start().await, FakeKubernetes::start().await);
    let engines = engines(2).await;
    let dir = tempfile::tempdir().unwrap();
    let agent = start(&index, &kubernetes, dir.path()).await;
    let note = "no Pod matches `app=vllm` in all namespaces on node node-1";
    eventually("the selector in the status", async || {
        status(&agent).await.contains(note)
    })
    .await;
    kubernetes.put("a", 0, |pod| {
        let port = |rank: usize| json!({"name": format!("rank{rank}"), "containerPort": engines[rank].addr.port()});
        pod["metadata"]["annotations"] = json!({});
        pod["spec"]["containers"][0]["ports"] = json!([port(0), port(1)]);
    });
    workers(&index, "both ranks", &[&engines[0], &engines[1]]).await;
    kubernetes.delete("a");
    workers(&index, "no engine", &[]).await;
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn workers_follow_an_inference_pool() {
    let (index, kubernetes) = (Index::start().await, FakeKubernetes::start().await);
    let engines = engines(3).await;
    let ports: Vec<u16> = engines.iter().map(|engine| engine.addr.port()).collect();
    kubernetes.put("a", 0, |pod| pod["metadata"]["annotations"] = json!({}));
    let dir = tempfile::tempdir().unwrap();
    let mut config = discovering(&index, &kubernetes, dir.path());
    let section = config.kubernetes.as_mut().unwrap();
    (section.inference_pools, section.selectors) = (vec!["ns/pool".into()], vec!["unused".into()]);
    let agent = cairn_agent::start(config).await.unwrap();
    eventually("ready without the pool", async || agent.ready().is_ok()).await;
    assert!(status(&agent).await.contains("there is no InferencePool ns/pool"));
    kubernetes.set_pool(Some(&ports[..2]));
    workers(&index, "the pool's ports", &[&engines[0], &engines[1]]).await;
    kubernetes.set_pool(Some(&ports[1..]));
    workers(&index, "the pool's new ports", &[&engines[1], &engines[2]]).await;
    kubernetes.put("a", 0, |pod| {
        pod["metadata"]["annotations"] = json!({"llm-d.ai/active-ports": ports[2].to_string()});
    });
    workers(&index, "the active port", &[&engines[2]]).await;
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sglang_with_the_label_decode_serves_whole_requests_unless_it_is_disaggregated() {
    for (mode, role) in [("null", Role::Both), ("decode", Role::Decode)] {
        let (index, kubernetes) = (Index::start().await, FakeKubernetes::start().await);
        let engine = Engine::with_events(Options::default()).await;
        engine.state.lock().sglang = true;
        engine.state.lock().disaggregation_mode = Some(mode);
        kubernetes.put("a", engine.addr.port(), |pod| {
            pod["metadata"]["labels"]["llm-d.ai/role"] = json!("decode");
        });
        let dir = tempfile::tempdir().unwrap();
        let agent = start(&index, &kubernetes, dir.path()).await;
        workers(&index, "the engine", &[&engine]).await;
        assert_eq!(index.workers()[0].role, role);
        agent.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_annotation_reaches_only_its_pods_worker() {
    let (index, kubernetes) = (Index::start().await, FakeKubernetes::start().await);
    let dir = tempfile::tempdir().unwrap();
    let engines = engines(2).await;
    kubernetes.put("a", engines[0].addr.port(), |_| ());
    kubernetes.put("b", engines[1].addr.port(), |_| ());
    let agent = start(&index, &kubernetes, dir.path()).await;
    workers(&index, "both engines", &[&engines[0], &engines[1]]).await;
    kubernetes.put("b", engines[1].addr.port(), |pod| {
        pod["metadata"]["annotations"]["cairn/engine"] = json!(r#"{"stages": 4}"#);
    });
    eventually("the stages", async || {
        let workers = index.workers();
        let stages = |engine: &Engine| {
            let worker = workers.iter().find(|own| own.engine_url == engine.url())?;
            Some(worker.description.stages)
        };
        engines.iter().map(stages).eq([Some(1), Some(4)])
    })
    .await;
    agent.stop().await;
}

/// Starts an agent that takes transfer domains from the label `zone`.
async fn start_with_zones(index: &Index, kubernetes: &FakeKubernetes, dir: &Path) -> Running {
    let mut config = discovering(index, kubernetes, dir);
    config.kubernetes.as_mut().unwrap().transfer_domain_node_label = "zone".into();
    cairn_agent::start(config).await.unwrap()
}

async fn domain(index: &Index, engine: &Engine, expected: &str) {
    eventually(expected, async || {
        let mut workers = index.workers().into_iter();
        workers
            .any(|own| own.engine_url == engine.url() && own.description.transfer_domain.as_deref() == Some(expected))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engine_waits_for_the_transfer_domain_of_its_node() {
    let (index, kubernetes) = (Index::start().await, FakeKubernetes::start().await);
    let dir = tempfile::tempdir().unwrap();
    let engines = engines(2).await;
    kubernetes.put("a", engines[0].addr.port(), |_| ());
    let agent = start_with_zones(&index, &kubernetes, dir.path()).await;
    eventually("the missing right", async || {
        status(&agent).await.contains("to get nodes")
    })
    .await;
    assert!(index.workers().is_empty());
    kubernetes.set_zone("east");
    domain(&index, &engines[0], "east").await;
    kubernetes.put("b", engines[1].addr.port(), |_| ());
    domain(&index, &engines[1], "east").await;
    kubernetes.put("b", engines[1].addr.port(), |pod| {
        pod["metadata"]["labels"]["cairn/transfer-domain"] = json!("rack-7");
    });
    domain(&index, &engines[1], "rack-7").await;
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn transfer_domain_follows_the_nodes_label() {
    let (index, kubernetes) = (Index::start().await, FakeKubernetes::start().await);
    let dir = tempfile::tempdir().unwrap();
    let engines = engines(1).await;
    kubernetes.set_zone("");
    kubernetes.put("a", engines[0].addr.port(), |_| ());
    let agent = start_with_zones(&index, &kubernetes, dir.path()).await;
    workers(&index, "the engine", &[&engines[0]]).await;
    assert_eq!(index.workers()[0].description.transfer_domain.as_deref(), None);
    kubernetes.set_zone("west");
    domain(&index, &engines[0], "west").await;
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_obeys_retry_after_and_lists_after_error_500() {
    let (index, kubernetes) = (Index::start().await, FakeKubernetes::start().await);
    let engines = engines(1).await;
    kubernetes.put("a", engines[0].addr.port(), |_| ());
    kubernetes.throttle();
    let dir = tempfile::tempdir().unwrap();
    let agent = start(&index, &kubernetes, dir.path()).await;
    workers(&index, "the engine", &[&engines[0]]).await;
    assert!(kubernetes.pause().unwrap().as_secs() >= 1);

    let lists = kubernetes.lists();
    kubernetes.set_watch_error(500);
    kubernetes.expire();
    kubernetes.break_watches();
    eventually("another list", async || kubernetes.lists() > lists).await;
    agent.stop().await;
}
