//! A store isn't exact while events are missing, and a cluster is followed beyond the failure of the configured node.

use super::*;

fn without_config(events: &str) -> Redis {
    Redis::start(&[
        "--rename-command",
        "CONFIG",
        "HIDDEN",
        "--notify-keyspace-events",
        events,
    ])
}

fn write(redis: &Redis, chunks: std::ops::Range<u64>) {
    redis.call_all(chunks.map(|chunk| set(&one_value(chunk))));
}

/// The store's chunks and state in the index.
fn known(index: &Index, url: &str) -> (u64, &'static str) {
    let state = index.world.lock().sync_state(&source(url));
    (chunks(index, url), state.map_or("", |state| state.as_str()))
}

async fn until_known(index: &Index, url: &str, expected: (u64, &str)) {
    eventually(&format!("{expected:?}"), async || match known(index, url) {
        found if found == expected => Ok(()),
        found => Err(found),
    })
    .await;
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn store_without_config_is_exact_only_with_events() {
    let (redis, index, dir) = (without_config(""), index().await, tempfile::tempdir().unwrap());
    let url = redis.url();
    write(&redis, 0..4);
    let _agent = follow(&index, &url, dir.path(), "one").await;
    until_known(&index, &url, (4, "no_events")).await;
    write(&redis, 4..20);
    until_known(&index, &url, (20, "silent")).await;
    redis.call(&["HIDDEN", "SET", "notify-keyspace-events", EVENTS]);
    write(&redis, 20..21);
    until_known(&index, &url, (21, "exact")).await;

    // The number of keys stays the same, as in a full store.
    redis.call(&["HIDDEN", "SET", "notify-keyspace-events", ""]);
    redis.call(&["RENAME", &one_value(0), &one_value(99)]);
    until_known(&index, &url, (21, "silent")).await;
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn store_that_announces_only_writes_is_degraded() {
    let (redis, index, dir) = (without_config("E$"), index().await, tempfile::tempdir().unwrap());
    let url = redis.url();
    write(&redis, 0..4);
    let _agent = follow(&index, &url, dir.path(), "one").await;
    until_known(&index, &url, (4, "no_events")).await;
    write(&redis, 4..5);
    until_known(&index, &url, (5, "exact")).await;
    redis.call(&["PEXPIRE", &one_value(0), "1"]);
    until_known(&index, &url, (4, "silent")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn changes_during_listings_are_not_missing_events() {
    let (redis, index, dir) = (without_config(EVENTS), index().await, tempfile::tempdir().unwrap());
    let url = redis.url();
    write(&redis, 0..1);
    let _agent = follow(&index, &url, dir.path(), "one").await;
    until_known(&index, &url, (1, "no_events")).await;
    write(&redis, 1..100);
    until_known(&index, &url, (100, "exact")).await;
    // Each listing ends with a PING.
    let listings = || {
        let stats = redis.call(&["INFO", "commandstats"]).text();
        stats
            .split_once("cmdstat_ping:calls=")?
            .1
            .split(',')
            .next()?
            .parse::<u64>()
            .ok()
    };
    let (before, mut first) = (listings().unwrap(), 0);
    eventually("three more listings", async || {
        let replace = |chunk| [set(&one_value(chunk + 100)), vec!["DEL".to_owned(), one_value(chunk)]];
        redis.call_all((first..first + 500).flat_map(replace));
        first += 500;
        assert_eq!(known(&index, &url).1, "exact");
        listings() >= Some(before + 3)
    })
    .await;
    until_known(&index, &url, (100, "exact")).await;
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn swapped_database_and_changed_setting_are_noticed() {
    let (redis, index, dir) = (Redis::with_events(), index().await, tempfile::tempdir().unwrap());
    let url = redis.url();
    write(&redis, 0..9);
    redis.call(&["SWAPDB", "0", "1"]);
    write(&redis, 20..24);
    let agent = follow(&index, &url, dir.path(), "one").await;
    until_known(&index, &url, (4, "exact")).await;
    redis.call(&["SWAPDB", "0", "1"]);
    until_known(&index, &url, (9, "exact")).await;
    redis.call(&["CONFIG", "SET", "notify-keyspace-events", "E$g"]);
    eventually("a degraded state", async || known(&index, &url).1 == "replaying").await;
    assert!(status(&agent).last_error.unwrap().contains("sends no keyspace events"));
}

fn cluster_node(bus: &HeldPort) -> Redis {
    let port = bus.address().port();
    let arguments = format!(
        "--cluster-enabled yes --cluster-port {port} --notify-keyspace-events {EVENTS} --repl-diskless-sync-delay 0"
    );
    Redis::start(&arguments.split(' ').collect::<Vec<_>>())
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn cluster_is_followed_after_its_named_node_fails_over() {
    let bus = [(); 2].map(|()| HeldPort::hold(0).unwrap());
    let [mut named, replica] = bus.each_ref().map(cluster_node);
    named.call(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    let (port, bus_port) = (replica.port.to_string(), bus[1].address().port().to_string());
    named.call(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus_port]);
    let id = named.call(&["CLUSTER", "MYID"]).text();
    eventually("a replica", async || {
        replica.call(&["CLUSTER", "REPLICATE", &id]) == ok()
    })
    .await;
    let (index, dir, url) = (index().await, tempfile::tempdir().unwrap(), named.url());
    let agent = follow(&index, &url, dir.path(), "one").await;
    let id = replica.call(&["CLUSTER", "MYID"]).text();
    eventually("the agent has saved the replica", async || {
        write(&named, 0..10);
        let files = std::fs::read_dir(dir.path().join("checkpoints/stores"))
            .into_iter()
            .flatten();
        let mut saved = files.filter_map(|file| std::fs::read(file.ok()?.path()).ok());
        saved.any(|bytes| String::from_utf8_lossy(&bytes).contains(&id))
            && replica.call(&["DBSIZE"]) == Reply::Integer(10)
    })
    .await;
    until_known(&index, &url, (10, "exact")).await;

    named.stop();
    replica.call(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    eventually("a new primary", async || {
        replica.call(&["SET", &one_value(10), "value"]) == ok()
    })
    .await;
    until_known(&index, &url, (11, "exact")).await;
    agent.stop().await;
    write(&replica, 11..15);
    let agent = follow(&index, &url, dir.path(), "one").await;
    until_known(&index, &url, (15, "exact")).await;
    agent.stop().await;

    // One node isn't the whole store.
    replica.call(&["ACL", "SETUSER", "default", "-cluster"]);
    let agent = follow(&index, &replica.url(), dir.path(), "one").await;
    let error = eventually("an error", async || status(&agent).last_error).await;
    assert!(error.contains("rejects CLUSTER SLOTS"), "{error}");
    write(&replica, 15..16);
    until_known(&index, &replica.url(), (16, "no_events")).await;
}
