//! Discovery, ranks, sleep mode and missing events of engines.

use cairn_agent::EngineConfig;
use cairn_index::{DegradedReason, Role, SyncState};
use cairn_testkit::engine::{Engine, Options, hashes, tokens};
use cairn_testkit::index::Index;
use cairn_testkit::{eventually, metric};

use crate::{agent, agent_for, cached, events_at, exact, followed, gpu, started};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vllm_settings_are_discovered_and_updated() {
    let index = Index::start().await;
    let engine = Engine::with_events(Options::with(|o| (o.block_size, o.topic) = (32, "kv@x"))).await;
    let load_adapter = |name: &str| engine.state.lock().models.push((name.into(), Some("tiny".into())));
    load_adapter("lora-a");
    let dir = tempfile::tempdir().unwrap();
    let _agent = agent(&index, &engine, dir.path()).await;
    let (spec, _, _) = index.world.lock().registrations[0].clone();
    assert_eq!(
        (spec.pool.name.as_str(), spec.pool.models.as_slice()),
        ("tiny", ["tiny".to_owned()].as_slice())
    );
    assert_eq!(
        (spec.pool.max_model_len, spec.pool.model_root.as_deref()),
        (Some(8192), Some("/models/tiny"))
    );
    let worker = &spec.worker;
    assert_eq!(
        (worker.engine_block_size, worker.capacity_blocks, worker.ranks),
        (32, 256, 1)
    );
    assert_eq!(
        (worker.description.kind_text(), worker.host.as_str()),
        ("vllm; revision=vllm 0.35.0, model /models/tiny", "test-host")
    );
    assert_eq!(worker.adapters, ["lora-a"]);
    // An adapter that is loaded later is registered in the same incarnation.
    load_adapter("lora-b");
    eventually("the new adapter", async || index.workers()[0].adapters.len() == 2).await;
    assert!(
        index.world.lock().registrations.last().unwrap().2,
        "the registration must resume the incarnation"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sglang_settings_are_discovered_from_server_info() {
    // Older versions have only `/get_server_info`.
    for missing in [vec![], vec!["/server_info", "/ping"]] {
        let index = Index::start().await;
        let mut engine = Engine::with_events(Options::with(|o| o.block_size = 1)).await;
        engine.state.lock().sglang = true;
        engine.state.lock().missing = missing;
        let dir = tempfile::tempdir().unwrap();
        let _agent = agent(&index, &engine, dir.path()).await;
        let (spec, _, _) = index.world.lock().registrations[0].clone();
        assert_eq!(
            (spec.worker.description.kind_text(), spec.worker.role),
            (
                "sglang; revision=sglang 1.0.1, model /models/tiny, kv page 1",
                Role::Prefill
            )
        );
        assert_eq!((spec.worker.engine_block_size, spec.worker.capacity_blocks), (1, 4096));
        assert_eq!(spec.worker.description.bootstrap_text(), Some("127.0.0.1:8998"));
        assert_eq!(spec.pool.model_root.as_deref(), Some("/models/tiny"));
        // SGLang pages have one token here, and a block of the pool has sixteen.
        let (source, names) = (engine.source(0), hashes(1, 40));
        engine
            .publish(0, vec![engine.stored(&names, None, &tokens(1, 3)[..40])])
            .await;
        eventually("two full blocks", async || gpu(&index, &source) == 2).await;
        index
            .load_when(&source, |load| load.kv_usage > 0.4 && load.healthy)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_belong_to_the_rank_of_their_socket() {
    let (index, mut engine, _dir, running) = started(Options::with(|o| o.ranks = 3)).await;
    eventually("three workers", async || index.workers().len() == 3).await;
    // Messages of rank 1 name rank 0.
    engine.state.lock().named_rank = Some(0);
    engine.store(1, 1, 4).await;
    let sources: Vec<String> = (0..3).map(|rank| engine.source(rank)).collect();
    eventually("blocks of rank 1", async || {
        cached(&index, &sources[1], &tokens(1, 4)) == 64
    })
    .await;
    assert_eq!(cached(&index, &sources[0], &tokens(1, 4)), 0);
    eventually("the metrics to count the wrong rank", async || {
        metric(&running.registry().encode(), "cairn_agent_foreign_rank_total") == 1.0
    })
    .await;
    // A clear empties only the rank of the socket, even if the event names another rank.
    engine.state.lock().named_rank = Some(7);
    engine.store(2, 2, 2).await;
    eventually("two blocks of rank 2", async || gpu(&index, &sources[2]) == 2).await;
    engine.state.lock().named_rank = Some(2);
    engine.publish(1, vec![engine.cleared()]).await;
    eventually("rank 1 to be empty", async || gpu(&index, &sources[1]) == 0).await;
    assert_eq!(gpu(&index, &sources[2]), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn configured_event_port_is_incremented_per_rank() {
    let index = Index::start().await;
    let mut engine = Engine::with_events(Options::with(|o| (o.ranks, o.replay) = (2, false))).await;
    let configured = events_at(&engine, format!("tcp://*:{}", engine.event_ports(0).0));
    let dir = tempfile::tempdir().unwrap();
    let running = agent_for(&index, configured, dir.path()).await;
    eventually("ready", async || {
        running.sources().len() == 2 && running.ready().is_ok()
    })
    .await;
    eventually("connected", async || running.sources().values().all(|s| s.connected)).await;
    let source = engine.source(1);
    engine.store(1, 1, 2).await;
    eventually("two blocks of rank 1", async || gpu(&index, &source) == 2).await;
    assert_eq!(gpu(&index, &engine.source(0)), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engine_without_event_sockets_is_registered_as_no_events() {
    let index = Index::start().await;
    let engine = Engine::with_events(Options::default()).await;
    engine.state.lock().missing = vec!["/kv_event_sources"];
    let dir = tempfile::tempdir().unwrap();
    let running = agent(&index, &engine, dir.path()).await;
    let no_events = Some(SyncState::Degraded(DegradedReason::NoEvents));
    eventually("the state no_events", async || {
        index.world.lock().sync_state(&engine.source(0)) == no_events
    })
    .await;
    let error = running.engines()[&engine.url()].last_error.clone().unwrap();
    assert!(
        error.contains("kv_event_sources") && error.contains("events = {"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engine_that_starts_late_is_registered() {
    let index = Index::start().await;
    let mut engine = Engine::with_events(Options::default()).await;
    engine.state.lock().down = true;
    let dir = tempfile::tempdir().unwrap();
    let running = agent_for(&index, EngineConfig::at(&engine.url()), dir.path()).await;
    engine.polled("/v1/models", 2).await;
    assert!(running.sources().is_empty());
    engine.state.lock().down = false;
    let source = engine.source(0);
    eventually("registered", async || {
        running.ready().is_ok() && !running.sources().is_empty()
    })
    .await;
    engine.store(0, 1, 1).await;
    eventually("one block", async || gpu(&index, &source) == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn error_of_a_later_discovery_stays_in_the_status() {
    let (_index, engine, _dir, running) = started(Options::default()).await;
    engine.state.lock().stalled = vec!["/v1/models"];
    let error = || running.engines()[&engine.url()].last_error.clone().unwrap_or_default();
    eventually("the error in the status", async || error().contains("/v1/models")).await;
    engine.polled("/metrics", 4).await;
    assert!(error().contains("/v1/models"), "{}", error());
    engine.state.lock().stalled = Vec::new();
    eventually("a discovery without an error", async || error().is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sleeping_engine_loses_its_blocks() {
    let (index, mut engine, _dir, _agent) = followed(Options::default(), 5).await;
    let source = engine.source(0);
    engine.state.lock().asleep = true;
    eventually("no blocks", async || gpu(&index, &source) == 0).await;
    index.load_when(&source, |load| load.asleep).await;
    engine.state.lock().asleep = false;
    engine.store(0, 2, 1).await;
    eventually("the new block after waking up", async || {
        cached(&index, &source, &tokens(2, 1)) == 16
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_sglang_engine_stays_healthy_and_keeps_reporting() {
    let index = Index::start().await;
    let engine = Engine::with_events(Options::default()).await;
    engine.state.lock().sglang = true;
    let dir = tempfile::tempdir().unwrap();
    let running = agent(&index, &engine, dir.path()).await;
    let source = engine.source(0);
    index.load_when(&source, |_| true).await;
    // SGLang answers these paths between two scheduler steps.
    engine.state.lock().stalled = vec!["/health", "/server_info"];
    eventually("a stalled request", async || engine.running() > 0).await;
    for waiting in 1..=5 {
        engine.state.lock().waiting = waiting;
        let report = index.load_when(&source, |load| load.waiting as usize == waiting).await;
        assert!(report.healthy);
    }
    // A load that doesn't change is reported too.
    let last = index.world.lock().loads[&source].n;
    assert!(index.load_when(&source, |load| load.n > last).await.healthy);
    assert_eq!(engine.cancelled(), 0, "a report waited for a timeout");
    assert_eq!(engine.requests("/health"), 0);
    assert!(running.engines()[&engine.url()].up);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engine_that_refuses_connections_is_down_at_once() {
    let (index, engine, _dir, running) = started(Options::default()).await;
    let (url, source) = (engine.url(), engine.source(0));
    index.load_when(&source, |load| load.healthy).await;
    let failures = || metric(&running.registry().encode(), "cairn_agent_poll_failures_total");
    let before = failures();
    engine.kill();
    // The first polls may fail on connections that were open. A silent engine would stay up for over a hundred polls.
    eventually("five failed polls", async || failures() >= before + 5.0).await;
    assert!(!running.engines()[&url].up);
    index.load_when(&source, |load| !load.healthy).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranks_behind_an_external_load_balancer_are_registered_as_requests_number_them() {
    let (index, mut engine, _dir, running) = started(Options::with(|o| (o.ranks, o.first_rank) = (2, 4))).await;
    eventually("two workers", async || index.workers().len() == 2).await;
    let specs: Vec<_> = index.workers().iter().map(|w| (w.rank, w.ranks)).collect();
    assert_eq!(specs, [(0, 2), (1, 2)], "vLLM rejects requests for ranks 4 and 5");
    engine.store(1, 1, 4).await;
    let source = engine.source(1);
    eventually("the blocks of the second rank", async || gpu(&index, &source) == 4).await;
    index.load_when(&source, |load| load.kv_usage > 0.4).await;
    let page = running.registry().encode();
    assert_eq!(metric(&page, "cairn_agent_foreign_rank_total"), 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranks_on_another_host_are_followed_there() {
    let index = Index::start().await;
    let mut engine = Engine::with_events(Options::with(|o| {
        (o.ranks, o.hosts) = (2, vec!["127.0.0.1", "127.0.0.2"])
    }))
    .await;
    let mut configured = EngineConfig::at(&engine.url());
    configured.rank_hosts = vec!["127.0.0.1".into(), "127.0.0.2".into()];
    let dir = tempfile::tempdir().unwrap();
    let running = agent_for(&index, configured, dir.path()).await;
    eventually("both event sockets", async || {
        let sources = running.sources();
        sources.len() == 2 && sources.values().all(|source| source.connected)
    })
    .await;
    let source = engine.source(1);
    engine.store(1, 1, 3).await;
    eventually("three blocks of the rank on the other host", async || {
        gpu(&index, &source) == 3
    })
    .await;
    eventually("exact", async || exact(&index, &source)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn rank_without_events_under_load_is_reported_silent() {
    let (index, mut engine, _dir, running) = started(Options::with(|o| o.ranks = 3)).await;
    eventually("three sources", async || running.sources().len() == 3).await;
    let states = || [0, 1, 2].map(|rank| index.world.lock().sync_state(&engine.source(rank)));
    eventually("all ranks to be exact", async || {
        states() == [Some(SyncState::Exact); 3]
    })
    .await;
    let (first, second, third) = (engine.source(0), engine.source(1), engine.source(2));
    let silent = Some(SyncState::Degraded(DegradedReason::Silent));
    let mut salt = 0;
    eventually("the rank without events to be silent", async || {
        salt += 1;
        engine.store(0, salt, 1).await;
        let mut state = engine.state.lock();
        state.queries.iter_mut().for_each(|queries| *queries += 160);
        // The third rank has all prompts cached, except for the tokens after the last full block.
        state.hits[2] += 144;
        state.prompts.iter_mut().for_each(|prompts| *prompts += 2);
        index.world.lock().sync_state(&second) == silent
    })
    .await;
    assert!(exact(&index, &first), "the rank with events must stay exact");
    assert!(exact(&index, &third), "full cache hits store nothing");
    engine.store(1, 1, 1).await;
    eventually("the second rank to be exact after its first event", async || {
        exact(&index, &second)
    })
    .await;
}
