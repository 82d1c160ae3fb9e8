//! Discovery, ranks, sleep mode and missing events of engines.

use cairn_agent::{EngineConfig, EventsAt, EventsConfig};
use cairn_index::{DegradedReason, Role, SyncState};

use crate::fake_engine::{FakeEngine, Options};
use crate::fake_index::FakeIndex;
use crate::watch::Watch;
use crate::{TIMEOUT, agent, config, exact, gpu, hashes, tokens, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vllm_settings_are_discovered_and_updated() {
    let index = FakeIndex::start().await;
    let engine = FakeEngine::start(Options {
        block_size: 32,
        topic: "kv@x".into(),
        ..Options::default()
    })
    .await;
    engine.http_state.lock().adapters = vec!["lora-a".into()];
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
        (worker.engine_kind.as_str(), worker.host.as_str()),
        ("vllm", "test-host")
    );
    assert_eq!(worker.adapters, ["lora-a"]);
    // An adapter that is loaded later is registered in the same incarnation.
    engine.http_state.lock().adapters.push("lora-b".into());
    until("the new adapter", || {
        let world = index.world.lock();
        world
            .state
            .registry()
            .workers
            .values()
            .any(|w| w.spec.adapters.len() == 2)
    })
    .await;
    assert!(
        index.world.lock().registrations.last().unwrap().2,
        "the registration must resume the incarnation"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sglang_settings_are_discovered_from_server_info() {
    for old_server_info in [false, true] {
        let index = FakeIndex::start().await;
        let options = Options {
            sglang: true,
            old_server_info,
            block_size: 1,
            ..Options::default()
        };
        let mut engine = FakeEngine::start(options).await;
        let dir = tempfile::tempdir().unwrap();
        let _agent = agent(&index, &engine, dir.path()).await;
        let (spec, _, _) = index.world.lock().registrations[0].clone();
        assert_eq!(
            (spec.worker.engine_kind.as_str(), spec.worker.role),
            ("sglang", Role::Prefill)
        );
        assert_eq!((spec.worker.engine_block_size, spec.worker.capacity_blocks), (1, 4096));
        assert_eq!(spec.worker.bootstrap.as_deref(), Some("127.0.0.1:8998"));
        assert_eq!(spec.pool.model_root.as_deref(), Some("/models/tiny"));
        // SGLang pages have one token here, and a block of the pool has sixteen.
        let (source, names) = (engine.source(0), hashes(1, 40));
        engine
            .publish(0, vec![engine.stored(&names, None, &tokens(1, 3)[..40])])
            .await;
        until("two full blocks", || gpu(&index, &source) == 2).await;
        until("load from SGLang's metrics", || {
            index
                .world
                .lock()
                .loads
                .get(&source)
                .is_some_and(|load| load.kv_usage > 0.4 && load.healthy)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_belong_to_the_rank_of_their_socket() {
    let index = FakeIndex::start().await;
    let mut engine = FakeEngine::start(Options {
        ranks: 3,
        ..Options::default()
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let running = agent(&index, &engine, dir.path()).await;
    until("three workers", || {
        index.world.lock().state.registry().workers.len() == 3
    })
    .await;
    // Messages of rank 1 name rank 0.
    engine.named_rank = Some(0);
    engine
        .publish(1, vec![engine.stored(&hashes(1, 4), None, &tokens(1, 4))])
        .await;
    let sources: Vec<String> = (0..3).map(|rank| engine.source(rank)).collect();
    until("blocks of rank 1", || {
        index.overlap("tiny", &sources[1], &tokens(1, 4)).gpu == 64
    })
    .await;
    assert_eq!(index.overlap("tiny", &sources[0], &tokens(1, 4)).gpu, 0);
    until("the metrics to count the wrong rank", || {
        let page = running.registry().encode();
        page.lines()
            .any(|l| l.starts_with("cairn_agent_foreign_rank") && l.ends_with(" 1"))
    })
    .await;
    // A clear empties only the rank of its socket, even if it names another one.
    engine.named_rank = Some(7);
    engine
        .publish(2, vec![engine.stored(&hashes(2, 2), None, &tokens(2, 2))])
        .await;
    until("two blocks of rank 2", || gpu(&index, &sources[2]) == 2).await;
    engine.named_rank = Some(2);
    engine.publish(1, vec![engine.cleared()]).await;
    until("rank 1 to be empty", || gpu(&index, &sources[1]) == 0).await;
    assert_eq!(gpu(&index, &sources[2]), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn configured_event_port_is_incremented_per_rank() {
    let index = FakeIndex::start().await;
    let options = Options {
        ranks: 2,
        sources_route: false,
        replay: false,
        adjacent_ports: true,
        ..Options::default()
    };
    let mut engine = FakeEngine::start(options).await;
    let first = engine.http_state.lock().event_ports[0].0;
    let endpoint = format!("tcp://*:{first}");
    let mut configured = EngineConfig::at(&engine.url());
    configured.events = EventsConfig::At(EventsAt {
        endpoint,
        replay_endpoint: None,
        topic: String::new(),
        bind: false,
        allow_remote: false,
    });
    let dir = tempfile::tempdir().unwrap();
    let running = cairn_agent::start(config(&index, vec![configured], dir.path()))
        .await
        .unwrap();
    until("ready", || running.sources().len() == 2 && running.ready().is_ok()).await;
    until("connected", || running.sources().values().all(|s| s.connected)).await;
    let source = engine.source(1);
    engine
        .publish(1, vec![engine.stored(&hashes(1, 2), None, &tokens(1, 2))])
        .await;
    until("two blocks of rank 1", || gpu(&index, &source) == 2).await;
    assert_eq!(gpu(&index, &engine.source(0)), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engine_without_event_sockets_is_registered_as_no_events() {
    let index = FakeIndex::start().await;
    let engine = FakeEngine::start(Options {
        sources_route: false,
        ..Options::default()
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let running = agent(&index, &engine, dir.path()).await;
    let no_events = Some(SyncState::Degraded(DegradedReason::NoEvents));
    until("the state no_events", || {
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
    let index = FakeIndex::start().await;
    let mut engine = FakeEngine::start(Options::default()).await;
    engine.http_state.lock().down = true;
    let dir = tempfile::tempdir().unwrap();
    let running = cairn_agent::start(config(&index, vec![EngineConfig::at(&engine.url())], dir.path()))
        .await
        .unwrap();
    until("two discovery attempts", || engine.http_state.lock().requests.len() > 1).await;
    assert!(running.sources().is_empty());
    engine.http_state.lock().down = false;
    let source = engine.source(0);
    until("registered", || {
        running.ready().is_ok() && !running.sources().is_empty()
    })
    .await;
    engine
        .publish(0, vec![engine.stored(&hashes(1, 1), None, &tokens(1, 1))])
        .await;
    until("one block", || gpu(&index, &source) == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_of_a_later_discovery_stays_in_the_status() {
    let index = FakeIndex::start().await;
    let engine = FakeEngine::start(Options::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let running = agent(&index, &engine, dir.path()).await;
    engine.http_state.lock().stalled = vec!["/v1/models"];
    let error = || running.engines()[&engine.url()].last_error.clone().unwrap_or_default();
    until("the error in the status", || error().contains("/v1/models")).await;
    let before = engine.polls();
    until("more load reports", || engine.polls() > before + 3).await;
    assert!(error().contains("/v1/models"), "{}", error());
    engine.http_state.lock().stalled = Vec::new();
    until("a discovery without an error", || error().is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sleeping_engine_loses_its_blocks() {
    let index = FakeIndex::start().await;
    let mut engine = FakeEngine::start(Options::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let _agent = agent(&index, &engine, dir.path()).await;
    let source = engine.source(0);
    engine
        .publish(0, vec![engine.stored(&hashes(1, 5), None, &tokens(1, 5))])
        .await;
    until("five blocks", || gpu(&index, &source) == 5).await;
    engine.http_state.lock().asleep = true;
    until("no blocks", || gpu(&index, &source) == 0).await;
    until("a load report with sleep mode", || {
        index.world.lock().loads[&source].asleep
    })
    .await;
    engine.http_state.lock().asleep = false;
    engine
        .publish(0, vec![engine.stored(&hashes(2, 1), None, &tokens(2, 1))])
        .await;
    until("the new block after waking up", || {
        index.overlap("tiny", &source, &tokens(2, 1)).gpu == 16
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_sglang_engine_stays_healthy_and_keeps_reporting() {
    let index = FakeIndex::start().await;
    let engine = FakeEngine::start(Options {
        sglang: true,
        ..Options::default()
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let running = agent(&index, &engine, dir.path()).await;
    let source = engine.source(0);
    until("the first load report", || {
        index.world.lock().loads.contains_key(&source)
    })
    .await;
    // SGLang answers these between two scheduler steps.
    engine.http_state.lock().stalled = vec!["/health", "/server_info"];
    let mut last = index.world.lock().loads[&source].n;
    let start = std::time::Instant::now();
    // Longer than the timeout of the agent's requests.
    while start.elapsed() < std::time::Duration::from_secs(5) {
        let waiting = Watch::start();
        let running_requests = engine.http_state.lock().running + 1;
        engine.http_state.lock().running = running_requests;
        until("a newer load report", || index.world.lock().loads[&source].n > last).await;
        let report = index.world.lock().loads[&source].clone();
        last = report.n;
        assert!(report.healthy);
        // Routers use a report for 3 s.
        waiting.within(std::time::Duration::from_secs(2), "a newer load report");
    }
    assert!(running.engines()[&engine.url()].up);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_engine_is_reported_within_seconds() {
    let index = FakeIndex::start().await;
    let engine = FakeEngine::start(Options::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let running = agent(&index, &engine, dir.path()).await;
    let (url, source) = (engine.url(), engine.source(0));
    let healthy = || index.world.lock().loads.get(&source).map(|load| load.healthy);
    until("a load report", || healthy() == Some(true)).await;
    drop(engine);
    let start = Watch::start();
    until("a report that the engine is down", || healthy() == Some(false)).await;
    start.within(std::time::Duration::from_secs(5), "a report that the engine is down");
    assert!(!running.engines()[&url].up);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranks_behind_an_external_load_balancer_are_registered_as_requests_number_them() {
    let index = FakeIndex::start().await;
    let mut engine = FakeEngine::start(Options {
        ranks: 2,
        first_rank: 4,
        ..Options::default()
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let running = agent(&index, &engine, dir.path()).await;
    until("two workers", || index.world.lock().state.registry().workers.len() == 2).await;
    let mut specs: Vec<(u32, u32)> = index
        .world
        .lock()
        .state
        .registry()
        .workers
        .values()
        .map(|worker| (worker.spec.rank, worker.spec.ranks))
        .collect();
    specs.sort_unstable();
    assert_eq!(specs, [(0, 2), (1, 2)], "vLLM rejects requests for ranks 4 and 5");
    engine
        .publish(1, vec![engine.stored(&hashes(1, 4), None, &tokens(1, 4))])
        .await;
    let source = engine.source(1);
    until("the blocks of the second rank", || gpu(&index, &source) == 4).await;
    until("its load", || {
        index
            .world
            .lock()
            .loads
            .get(&source)
            .is_some_and(|load| load.kv_usage > 0.4)
    })
    .await;
    let page = running.registry().encode();
    let mut mismatches = page.lines().filter(|line| line.starts_with("cairn_agent_foreign_rank"));
    assert!(mismatches.all(|line| line.ends_with(" 0")), "{page}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranks_on_another_host_are_followed_there() {
    let index = FakeIndex::start().await;
    let mut engine = FakeEngine::start(Options {
        ranks: 2,
        hosts: vec!["127.0.0.1", "127.0.0.2"],
        ..Options::default()
    })
    .await;
    let mut configured = EngineConfig::at(&engine.url());
    configured.rank_hosts = vec!["127.0.0.1".into(), "127.0.0.2".into()];
    let dir = tempfile::tempdir().unwrap();
    let running = cairn_agent::start(config(&index, vec![configured], dir.path()))
        .await
        .unwrap();
    until("both event sockets", || {
        let sources = running.sources();
        sources.len() == 2 && sources.values().all(|source| source.connected)
    })
    .await;
    let source = engine.source(1);
    engine
        .publish(1, vec![engine.stored(&hashes(1, 3), None, &tokens(1, 3))])
        .await;
    until("three blocks of the rank on the other host", || {
        gpu(&index, &source) == 3
    })
    .await;
    until("exact", || exact(&index, &source)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rank_without_events_under_load_is_reported_silent() {
    let index = FakeIndex::start().await;
    let mut engine = FakeEngine::start(Options {
        ranks: 3,
        ..Options::default()
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let running = agent(&index, &engine, dir.path()).await;
    until("three sources", || running.sources().len() == 3).await;
    let states = || [0, 1, 2].map(|rank| index.world.lock().sync_state(&engine.source(rank)));
    until("all ranks to be exact", || states() == [Some(SyncState::Exact); 3]).await;
    let http_state = engine.http_state.clone();
    let traffic = tokio::spawn(async move {
        loop {
            {
                let mut state = http_state.lock();
                state.queries.iter_mut().for_each(|queries| *queries += 160);
                // The third rank has all prompts in its cache, except for the tokens after the last full block.
                state.hits[2] += 144;
                state.prompts.iter_mut().for_each(|prompts| *prompts += 2);
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    });
    let (first, second, third) = (engine.source(0), engine.source(1), engine.source(2));
    let silent = Some(SyncState::Degraded(DegradedReason::Silent));
    let mut salt = 0;
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while index.world.lock().sync_state(&second) != silent {
        assert!(
            tokio::time::Instant::now() < deadline,
            "the rank without events must be reported as silent"
        );
        salt += 1;
        engine
            .publish(
                0,
                vec![engine.stored(&hashes(salt, 1), None, &tokens(u32::try_from(salt).unwrap(), 1))],
            )
            .await;
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    assert!(exact(&index, &first), "the rank with events must stay exact");
    assert!(exact(&index, &third), "full cache hits store nothing");
    traffic.abort();
    engine
        .publish(1, vec![engine.stored(&hashes(1, 1), None, &tokens(1, 1))])
        .await;
    until("the second rank to be exact after its first event", || {
        exact(&index, &second)
    })
    .await;
}
