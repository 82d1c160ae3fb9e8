//! The agent follows real Redis servers that have keys in LMCache's format.

mod needs_redis;

use cairn_agent::{Config, Running, StoreConfig, StoreStatus};
use cairn_blocks::chunk_key;
use cairn_index::{Command, FeatureLevel, Reach, Role, Tier};
use cairn_net::HeldPort;
use cairn_testkit::engine::{Engine, Options};
use cairn_testkit::index::{Index, SEED};
use cairn_testkit::resp::{Reply, ok};
use cairn_testkit::{bounded, eventually};

use crate::config;
use crate::redis::{EVENTS, Redis};

const MODEL: &str = "org/model";

/// The values of a chunk, in the format of the connector for `redis://`.
fn two_values(chunk: u64) -> [Vec<String>; 2] {
    ["kv_bytes", "metadata"].map(|value| set(&format!("{MODEL}@1@0@{chunk:x}@bfloat16{value}")))
}

fn set(key: &str) -> Vec<String> {
    vec!["SET".to_owned(), key.to_owned(), "value".to_owned()]
}

/// The key of a chunk, in the format of the connector for `resp://`.
fn one_value(chunk: u64) -> String {
    format!("{MODEL}@1@0@{chunk:x}@bfloat16")
}

async fn index() -> Index {
    let index = Index::start().await;
    let level = FeatureLevel::LATEST;
    index.commit(&Command::SetFeatureLevel { level });
    index
}

/// An agent that has no engines, only a store.
async fn follow(index: &Index, url: &str, dir: &std::path::Path, id: &str) -> Running {
    let mut config = config(index, Vec::new(), dir);
    config.agent.id = id.to_owned();
    config.stores = vec![StoreConfig::at(url)];
    cairn_agent::start(config).await.unwrap()
}

fn source(url: &str) -> String {
    format!("{url}#{MODEL}")
}

/// Number of the store's chunks in the index.
fn chunks(index: &Index, url: &str) -> u64 {
    index.world.lock().blocks(&source(url)).first().copied().unwrap_or(0)
}

async fn until_chunks(index: &Index, url: &str, count: u64) {
    eventually(&format!("{count} chunks"), async || chunks(index, url) == count).await;
}

fn status(agent: &Running) -> StoreStatus {
    agent.stores().into_values().next().unwrap_or_default()
}

fn is_exact(store: &StoreStatus) -> bool {
    store.pools.get(MODEL).is_some_and(|pool| pool.exact)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn listing_and_events_keep_the_index_up_to_date_needs_redis() {
    let (redis, index, dir) = (Redis::with_events(), index().await, tempfile::tempdir().unwrap());
    redis.call_all((0..30).flat_map(two_values));
    redis.call_all([set("session:1"), set(&one_value(100)), two_values(101)[0].clone()]);
    let agent = follow(&index, &redis.url(), dir.path(), "one").await;
    until_chunks(&index, &redis.url(), 31).await;
    {
        let world = index.world.lock();
        let worker = &world.state.registry().workers.values().next().unwrap().spec;
        assert_eq!(
            (worker.role, worker.description.kind_text()),
            (Role::Store, "lmcache; chunk=256; hash=builtin")
        );
        let holder = &world.state.registry().holders.values().next().unwrap().spec;
        assert_eq!(
            (holder.tier, &holder.reach),
            (Tier::Cpu, &Reach::Host("test-host".to_owned()))
        );
        let mut depths = Vec::new();
        world
            .state
            .residency()
            .match_prefix(&[chunk_key(SEED, MODEL, None, 7)], &mut depths);
        assert_eq!(depths, [1]);
    }

    redis.call_all([two_values(101)[1].clone(), set(&one_value(102))]);
    until_chunks(&index, &redis.url(), 33).await;
    redis.call(&["DEL", &one_value(102), &format!("{MODEL}@1@0@0@bfloat16metadata")]);
    until_chunks(&index, &redis.url(), 31).await;
    redis.call(&["PEXPIRE", &one_value(100), "1"]);
    until_chunks(&index, &redis.url(), 30).await;
    eventually("an exact state", async || {
        let store = status(&agent);
        store.up && store.last_error.is_none() && is_exact(&store)
    })
    .await;

    // No event says that all keys are gone.
    redis.call(&["FLUSHALL"]);
    until_chunks(&index, &redis.url(), 0).await;
    redis.call_all([set(&one_value(7))]);
    until_chunks(&index, &redis.url(), 1).await;
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn no_event_is_lost_when_many_arrive_at_once_needs_redis() {
    let (redis, index, dir) = (Redis::with_events(), index().await, tempfile::tempdir().unwrap());
    let url = redis.url();
    redis.call_all([set(&one_value(0))]);
    let _agent = follow(&index, &url, dir.path(), "one").await;
    until_chunks(&index, &url, 1).await;
    redis.call_all((1..60_000).map(|chunk| set(&one_value(chunk))));
    until_chunks(&index, &url, 60_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn password_is_not_in_the_error_of_a_store_without_authentication_needs_redis() {
    let (redis, index) = (Redis::start(&["--rename-command", "AUTH", ""]), index().await);
    let dir = tempfile::tempdir().unwrap();
    let password = dir.path().join("password");
    std::fs::write(&password, "canary-password").unwrap();
    let mut config = config(&index, Vec::new(), &dir.path().join("agent"));
    config.stores = vec![StoreConfig {
        password_file: Some(password),
        ..StoreConfig::at(&redis.url())
    }];
    let agent = cairn_agent::start(config).await.unwrap();
    eventually("the rejected command in the status", async || {
        status(&agent)
            .last_error
            .is_some_and(|error| error.contains("rejected AUTH"))
    })
    .await;
    let error = status(&agent).last_error.unwrap();
    assert!(!error.contains("canary"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn lost_connections_and_restarts_are_made_up_for_needs_redis() {
    let (mut redis, index, dir) = (Redis::with_events(), index().await, tempfile::tempdir().unwrap());
    let url = redis.url();
    redis.call_all((0..50).map(|chunk| set(&one_value(chunk))));
    let agent = follow(&index, &url, dir.path(), "one").await;
    until_chunks(&index, &url, 50).await;

    redis.call(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    redis.call_all((40..70).map(|chunk| set(&one_value(chunk))));
    redis.call(&["DEL", &one_value(0)]);
    until_chunks(&index, &url, 69).await;

    redis.restart();
    redis.call_all((0..5).map(|chunk| set(&one_value(chunk))));
    until_chunks(&index, &url, 5).await;

    // The next agent on this host continues the registration.
    agent.stop().await;
    redis.call_all([set(&one_value(9))]);
    let again = follow(&index, &url, dir.path(), "one").await;
    until_chunks(&index, &url, 6).await;
    let (_, resume, resumed) = index.world.lock().registrations.last().unwrap().clone();
    assert!(resume.is_some() && resumed);

    // The chunks of an unreachable store aren't credited.
    redis.stop();
    until_chunks(&index, &url, 0).await;
    let store = status(&again);
    assert!(!store.up && store.last_error.is_some(), "{store:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn store_without_events_is_reported_with_the_remedy_needs_redis() {
    let (redis, index, dir) = (Redis::start(&[]), index().await, tempfile::tempdir().unwrap());
    redis.call_all([set(&one_value(1))]);
    let agent = follow(&index, &redis.url(), dir.path(), "one").await;
    let remedy = format!(
        "redis-cli -h 127.0.0.1 -p {} config set notify-keyspace-events '{EVENTS}'",
        redis.port
    );
    eventually("the remedy in the status", async || {
        status(&agent).last_error.is_some_and(|error| error.contains(&remedy))
    })
    .await;
    assert_eq!(chunks(&index, &redis.url()), 0);
    redis.call(&["CONFIG", "SET", "notify-keyspace-events", EVENTS]);
    until_chunks(&index, &redis.url(), 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn hundred_thousand_keys_are_listed_and_evicted_needs_redis() {
    let (redis, index, dir) = (Redis::with_events(), index().await, tempfile::tempdir().unwrap());
    let url = redis.url();
    redis.call_all((0..100_000).map(|chunk| set(&one_value(chunk))));
    let agent = follow(&index, &url, dir.path(), "one").await;
    until_chunks(&index, &url, 100_000).await;
    redis.call(&["CONFIG", "SET", "maxmemory-policy", "allkeys-random"]);
    redis.call(&["CONFIG", "SET", "maxmemory", "6mb"]);
    // The server evicts until the limit is met, some keys with each command.
    eventually("the evictions in the index", async || {
        matches!(redis.call(&["DBSIZE"]), Reply::Integer(left @ ..90_000) if chunks(&index, &url) == left as u64)
    })
    .await;
    eventually("an exact state", async || is_exact(&status(&agent))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn all_primaries_of_a_cluster_are_followed_needs_redis() {
    // The cluster bus port is the client port plus 10,000, unless configured.
    let bus: Vec<HeldPort> = (0..2).map(|_| HeldPort::hold(0).unwrap()).collect();
    let start = |bus: &HeldPort| {
        let port = bus.address().port().to_string();
        Redis::start(&[
            "--cluster-enabled",
            "yes",
            "--cluster-port",
            &port,
            "--notify-keyspace-events",
            EVENTS,
        ])
    };
    let nodes: Vec<Redis> = bus.iter().map(start).collect();
    nodes[0].call(&["CLUSTER", "ADDSLOTSRANGE", "0", "8191"]);
    nodes[1].call(&["CLUSTER", "ADDSLOTSRANGE", "8192", "16383"]);
    let (port, bus_port) = (nodes[1].port.to_string(), bus[1].address().port().to_string());
    nodes[0].call(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus_port]);
    for node in &nodes {
        eventually("the cluster to work", async || {
            let line = node.call(&["CLUSTER", "INFO"]).text();
            line.contains("cluster_state:ok") && line.contains("cluster_known_nodes:2")
        })
        .await;
    }
    let (index, dir) = (index().await, tempfile::tempdir().unwrap());
    let agent = follow(&index, &nodes[0].url(), dir.path(), "one").await;
    eventually("both nodes", async || status(&agent).nodes == 2).await;
    // Each key belongs to a single node, and is rejected by the other node.
    let stored = nodes.iter().map(|node| {
        let replies = node.call_all((0..100).map(|chunk| set(&one_value(chunk))));
        replies.iter().filter(|reply| **reply == ok()).count()
    });
    let stored: Vec<usize> = stored.collect();
    assert!(
        stored.iter().sum::<usize>() == 100 && !stored.contains(&0),
        "{stored:?}"
    );
    until_chunks(&index, &nodes[0].url(), 100).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn second_agent_waits_and_takes_over_needs_redis() {
    let (redis, index) = (Redis::with_events(), index().await);
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let url = redis.url();
    redis.call_all((0..10).map(|chunk| set(&one_value(chunk))));
    let first = follow(&index, &url, dir.path(), "one").await;
    until_chunks(&index, &url, 10).await;
    let second = follow(&index, &url, other.path(), "two").await;
    let held = async || {
        status(&second)
            .pools
            .get(MODEL)
            .is_some_and(|pool| pool.state == "held")
    };
    eventually("the second agent to wait", held).await;
    second.ready().unwrap();
    first.stop().await;
    redis.call_all((10..15).map(|chunk| set(&one_value(chunk))));
    index.expire_lease(&source(&url));
    eventually("the second agent to take over", async || {
        status(&second)
            .pools
            .get(MODEL)
            .is_some_and(|pool| pool.state == "registered")
            && chunks(&index, &url) == 15
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn chunks_belong_to_the_pool_of_the_engines_with_their_model_needs_redis() {
    let (redis, index, dir) = (Redis::with_events(), index().await, tempfile::tempdir().unwrap());
    let engine = Engine::with_events(Options::default()).await;
    let mut engine_config = cairn_agent::EngineConfig::at(&engine.url());
    engine_config.pool = "chat".to_owned();
    let mut config: Config = config(&index, vec![engine_config], dir.path());
    config.stores = vec![StoreConfig::at(&redis.url())];
    redis.call_all([set("other/model@1@0@1@bfloat16"), set("/models/tiny@1@0@2@bfloat16")]);
    let agent = cairn_agent::start(config).await.unwrap();
    let source = format!("{}#chat", redis.url());
    eventually("the chunk of the known model", async || {
        index.world.lock().blocks(&source) == [1]
    })
    .await;
    eventually("the unknown model in the status", async || {
        status(&agent).unknown_models == ["other/model"]
    })
    .await;
    bounded("the agent to stop", agent.stop()).await;
}
