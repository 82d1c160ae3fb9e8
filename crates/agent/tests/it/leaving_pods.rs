//! Pods that are being deleted or taken out of service, and deletion costs.

use cairn_testkit::engine::Engine;
use cairn_testkit::eventually;
use cairn_testkit::index::Index;
use serde_json::{Value, json};

use crate::fake_kubernetes::FakeKubernetes;
use crate::gpu;
use crate::kubernetes::{discovering, engines, start, status, workers};

fn terminating(pod: &mut Value) {
    pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    pod["status"]["conditions"][0]["status"] = json!("False");
}

fn labelled(pod: &mut Value) {
    pod["metadata"]["labels"]["cairn/drain"] = json!("true");
}

/// Waits until the engine is the only worker, and drains or doesn't.
async fn drains(index: &Index, what: &str, engine: &Engine, expected: bool) {
    eventually(what, async || {
        index.workers().len() == 1 && index.draining().contains(&engine.url()) == expected
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn terminating_pod_drains_with_its_cache_until_its_engine_ends() {
    let (index, kubernetes) = (Index::start().await, FakeKubernetes::start().await);
    let mut engine = engines(1).await.remove(0);
    let (port, source, dir) = (engine.addr.port(), engine.source(0), tempfile::tempdir().unwrap());
    kubernetes.put("a", port, |_| ());
    let agent = start(&index, &kubernetes, dir.path()).await;
    drains(&index, "a worker", &engine, false).await;
    engine.store(0, 1, 4).await;
    eventually("four blocks", async || gpu(&index, &source) == 4).await;
    let registered = index.world.lock().source(&source);

    kubernetes.put("a", port, terminating);
    drains(&index, "the drain", &engine, true).await;
    engine.store(0, 2, 2).await;
    eventually("the blocks of the draining engine", async || gpu(&index, &source) == 6).await;

    agent.stop().await;
    let agent = start(&index, &kubernetes, dir.path()).await;
    engine.store(0, 3, 1).await;
    eventually("the blocks after a restart", async || gpu(&index, &source) == 7).await;
    assert_eq!(index.draining(), [engine.url()]);
    assert_eq!(index.world.lock().source(&source), registered, "it was never removed");

    engine.kill();
    workers(&index, "no worker, although the Pod exists", &[]).await;
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hook_that_hands_over_has_time_to_start() {
    let (index, kubernetes) = (Index::start().await, FakeKubernetes::start().await);
    let (engine, dir) = (engines(1).await.remove(0), tempfile::tempdir().unwrap());
    kubernetes.put("a", engine.addr.port(), |_| ());
    let agent = start(&index, &kubernetes, dir.path()).await;
    drains(&index, "a worker", &engine, false).await;
    let deleted = std::time::Instant::now();
    kubernetes.put("a", engine.addr.port(), |pod| {
        terminating(pod);
        let command = json!(["curl", "https://cairn-router/cairn/drain?seconds=300"]);
        pod["spec"]["containers"][0]["lifecycle"] = json!({"preStop": {"exec": {"command": command}}});
    });
    drains(&index, "the drain", &engine, true).await;
    assert!(deleted.elapsed().as_secs() >= 2);
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_pod_at_the_same_address_does_not_drain() {
    for is_agent_stopped in [false, true] {
        let (index, kubernetes) = (Index::start().await, FakeKubernetes::start().await);
        let (engine, dir) = (engines(1).await.remove(0), tempfile::tempdir().unwrap());
        kubernetes.put("old", engine.addr.port(), terminating);
        let mut agent = start(&index, &kubernetes, dir.path()).await;
        drains(&index, "the old Pod to drain", &engine, true).await;
        if is_agent_stopped {
            agent.stop().await;
            kubernetes.delete("old");
            kubernetes.put("new", engine.addr.port(), |_| ());
            agent = start(&index, &kubernetes, dir.path()).await;
        } else {
            // The API can still list the old Pod.
            kubernetes.put("new", engine.addr.port(), |_| ());
        }
        drains(&index, "the new Pod to serve", &engine, false).await;
        agent.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registration_tells_pods_apart_by_their_uid() {
    let (index, kubernetes) = (Index::start().await, FakeKubernetes::start().await);
    let (engine, dir) = (engines(1).await.remove(0), tempfile::tempdir().unwrap());
    let pod = || index.workers().first()?.description.pod;
    kubernetes.put("a", engine.addr.port(), |_| ());
    let agent = start(&index, &kubernetes, dir.path()).await;
    let first = eventually("a worker with its Pod", async || pod()).await;

    agent.stop().await;
    let registrations = index.world.lock().registrations.len();
    let agent = start(&index, &kubernetes, dir.path()).await;
    eventually("another registration", async || {
        index.world.lock().registrations.len() > registrations
    })
    .await;
    assert_eq!(pod(), Some(first));

    // A StatefulSet's next Pod has the same name.
    kubernetes.delete("a");
    kubernetes.put("a", engine.addr.port(), |pod| pod["metadata"]["uid"] = json!("next"));
    eventually("the next Pod", async || pod().is_some_and(|pod| pod != first)).await;
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn label_takes_a_pod_out_of_service_until_it_is_removed() {
    let (index, kubernetes) = (Index::start().await, FakeKubernetes::start().await);
    let (engine, dir) = (engines(1).await.remove(0), tempfile::tempdir().unwrap());
    kubernetes.put("a", engine.addr.port(), |_| ());
    let agent = start(&index, &kubernetes, dir.path()).await;
    drains(&index, "a worker", &engine, false).await;
    let registered = index.world.lock().source(&engine.source(0));
    kubernetes.put("a", engine.addr.port(), labelled);
    drains(&index, "the drain", &engine, true).await;
    kubernetes.put("a", engine.addr.port(), |_| ());
    drains(&index, "the end of the drain", &engine, false).await;
    assert_eq!(index.world.lock().source(&engine.source(0)), registered);
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_right_to_set_deletion_costs_is_named() {
    let (index, kubernetes) = (Index::start().await, FakeKubernetes::start().await);
    let (engines, dir) = (engines(2).await, tempfile::tempdir().unwrap());
    kubernetes.put("a", engines[0].addr.port(), labelled);
    kubernetes.put("b", engines[1].addr.port(), labelled);
    let mut config = discovering(&index, &kubernetes, dir.path());
    let section = config.kubernetes.as_mut().unwrap();
    (section.deletion_cost, section.deletion_cost_interval_s) = (true, 1);
    let started = std::time::Instant::now();
    let agent = cairn_agent::start(config).await.unwrap();
    eventually("the right in the status", async || {
        let advice = "in namespace ns; allow its service account to patch pods";
        status(&agent).await.contains(advice)
    })
    .await;
    assert!(kubernetes.patches() <= started.elapsed().as_secs(), "one per interval");
    eventually("ready", async || agent.ready().is_ok()).await;
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_in_a_shared_range_affects_only_its_own_engine() {
    let (index, kubernetes) = (Index::start().await, FakeKubernetes::start().await);
    let dir = tempfile::tempdir().unwrap();
    let mut engines = engines(2).await;
    engines.sort_by_key(|engine| engine.addr.port());
    let ports = format!("{},{}", engines[0].addr.port(), engines[1].addr.port());
    let put = |number: usize, change: fn(&mut Value)| {
        kubernetes.put(&format!("m-{number}"), 1, |pod| {
            pod["metadata"]["annotations"]["cairn/port"] = json!(ports);
            pod["metadata"]["labels"]["apps.kubernetes.io/pod-index"] = json!(number.to_string());
            pod["spec"]["hostNetwork"] = json!(true);
            change(pod);
        });
    };
    put(0, |_| ());
    put(1, |pod| pod["status"]["conditions"][0]["status"] = json!("False"));
    let agent = start(&index, &kubernetes, dir.path()).await;
    workers(&index, "the ready Pod's engine", &[&engines[0]]).await;
    let registered = index.world.lock().source(&engines[0].source(0));
    assert_eq!(engines[1].requests("/v1/models"), 0);

    put(1, |_| ());
    workers(&index, "both engines", &[&engines[0], &engines[1]]).await;
    put(0, labelled);
    eventually("the label's drain", async || index.draining() == [engines[0].url()]).await;
    put(0, |_| ());
    put(1, terminating);
    eventually("the deletion's drain", async || index.draining() == [engines[1].url()]).await;
    assert_eq!(index.world.lock().source(&engines[0].source(0)), registered);
    agent.stop().await;
}
