//! LMCache's coordinator API. The bodies come from LMCache 0.5.6.

use std::net::SocketAddr;
use std::sync::Arc;

use cairn_blocks::{BlockSize, ChunkRule, chunk_keys};
use cairn_index::Query;
use cairn_index_node::Config;
use cairn_testkit::eventually;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::agent::{register, spec};
use crate::feed::{View, follow};
use crate::harness::{Cluster, status_of, token_and_certificate};

const MODEL: &str = "model";

async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    method: &str,
    path: &str,
    authorization: &str,
    body: &str,
) -> (u16, Value) {
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: x\r\n{authorization}connection: close\r\ncontent-length: {length}\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.write_all(body.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    // Without a closing message, TLS reports an error after the complete response.
    let _ = stream.read_to_end(&mut response).await;
    let response = String::from_utf8(response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, serde_json::from_str(body).unwrap_or(Value::Null))
}

async fn call(address: SocketAddr, method: &str, path: &str, body: &Value) -> (u16, Value) {
    let stream = TcpStream::connect(address).await.unwrap();
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    exchange(stream, method, path, "", &body).await
}

/// A cluster whose nodes serve LMCache, with an engine on host `a`.
async fn cluster(size: usize) -> (Cluster, Vec<SocketAddr>) {
    let cluster = Cluster::start_with(size, |config| {
        config.lmcache_listen = Some(([127, 0, 0, 1], 0).into());
        config.feature_level_delay_s = 0;
        config.lease_ms = 60_000;
    })
    .await;
    let addresses: Vec<String> = (0..size).map(|i| cluster.address(i)).collect();
    register(&addresses, &spec("a", "a"), 0).await;
    eventually("the cluster permits stores", async || {
        let status = status_of(&addresses[0]).await?;
        (status.feature_level >= 2).then_some(())
    })
    .await;
    let ports = cluster
        .running()
        .map(|(_, node)| node.lmcache_address.unwrap())
        .collect();
    (cluster, ports)
}

/// An instance's event stream.
struct Instance {
    run: u64,
    seq: u64,
}

impl Instance {
    fn batch(&mut self, kind: &str, tier: &str, chunks: &[u64]) -> Value {
        self.seq += 1;
        let entry = |chunk: &u64| {
            let hash = format!("{chunk:016x}{}", "ab".repeat(24));
            let key = json!({
                "chunk_hash_hex": hash, "model_name": MODEL, "kv_rank": 0x0100_0100, "object_group_id": 0, "cache_salt": ""
            });
            json!({"key": key, "size_bytes": 4096, "token_ids": [], "token_offset": -1})
        };
        let entries: Vec<Value> = chunks.iter().map(entry).collect();
        json!({
            "instance_id": "mp-1", "incarnation": self.run, "seq": self.seq, "event_type": kind, "tier": tier, "backend": "dram",
            "entries": entries, "shared": false, "ts": 1766325600.5, "capacity_bytes": 0, "capacity_revision": 0
        })
    }
}

async fn register_instance(address: SocketAddr) {
    let body = json!({
        "instance_id": "mp-1", "ip": "a", "http_port": 8080, "metadata": {}, "p2p_advertised_url": "", "mq_port": 0
    });
    let (status, reply) = call(address, "POST", "/instances", &body).await;
    assert_eq!((status, &reply["instance_id"]), (200, &json!("mp-1")), "{reply}");
}

async fn send(address: SocketAddr, batches: &[Value]) -> Value {
    let (status, reply) = call(address, "POST", "/events", &json!({"batches": batches})).await;
    assert_eq!(status, 200, "{reply}");
    reply
}

/// Which chunks the node at `address` places in an instance's tier.
async fn placed(address: SocketAddr, tier: &str, chunks: std::ops::Range<u64>) -> Vec<u64> {
    let key = |chunk| json!({"chunk_hash_hex": format!("{chunk:016x}"), "model_name": MODEL, "kv_rank": 0x0100_0100});
    let keys: Vec<Value> = chunks.clone().map(key).collect();
    let (status, reply) = call(address, "POST", "/directory/lookup", &json!({"keys": keys})).await;
    assert_eq!(status, 200, "{reply}");
    let results = reply["results"].as_array().unwrap();
    let is_placed = |result: &Value| {
        result["placements"]
            .as_array()
            .unwrap()
            .iter()
            .any(|place| place["tier"] == tier)
    };
    chunks
        .zip(results)
        .filter(|(_, result)| is_placed(result))
        .map(|(chunk, _)| chunk)
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_are_committed_before_the_response() {
    let (cluster, ports) = cluster(3).await;
    let follower = ports[cluster.follower().await];
    let leader = ports[cluster.leader().await];
    let mut instance = Instance { run: 100, seq: 0 };
    let (status, _) = call(follower, "PUT", "/instances/mp-1/heartbeat", &Value::Null).await;
    assert_eq!(status, 404, "the server then registers");
    register_instance(follower).await;
    let batches = [
        instance.batch("config", "l1", &[]),
        instance.batch("store", "l1", &[1, 2, 3]),
        instance.batch("store", "l2", &[2]),
        instance.batch("delete", "l1", &[1]),
    ];
    let applied = |applied: u64, duplicates: u64, stale: u64| json!({"applied": applied, "duplicates": duplicates, "stale": stale});
    assert_eq!(send(follower, &batches).await, applied(4, 0, 0));
    // The leader has applied the committed entries.
    assert_eq!(placed(leader, "l1", 0..5).await, [2, 3]);
    assert_eq!(placed(leader, "l2", 0..5).await, [2]);
    assert_eq!(send(follower, &batches[1..3]).await, applied(0, 2, 0));
    let (status, _) = call(follower, "PUT", "/instances/mp-1/heartbeat", &Value::Null).await;
    assert_eq!(status, 200);

    // Another node continues, also without the registration.
    assert_eq!(
        send(leader, &[instance.batch("store", "l1", &[4])]).await,
        applied(1, 0, 0)
    );
    assert_eq!(placed(leader, "l1", 0..5).await, [2, 3, 4]);
    cluster.agree().await;
    assert_eq!(
        send(follower, &[instance.batch("delete", "l1", &[3])]).await,
        applied(1, 0, 0)
    );
    assert_eq!(placed(leader, "l1", 0..5).await, [2, 4]);

    // A restarted server has an empty L1. The L2 is still there.
    let mut restarted = Instance { run: 101, seq: 0 };
    cluster.agree().await;
    assert_eq!(
        send(follower, &[restarted.batch("store", "l1", &[0])]).await,
        applied(1, 0, 0)
    );
    assert_eq!(
        send(follower, &[instance.batch("store", "l1", &[1])]).await,
        applied(0, 0, 1)
    );
    assert_eq!(
        (placed(leader, "l1", 0..5).await, placed(leader, "l2", 0..5).await),
        (vec![0], vec![2])
    );

    let (status, _) = call(follower, "DELETE", "/instances/mp-1", &Value::Null).await;
    assert_eq!(status, 204);
    assert_eq!(
        (placed(leader, "l1", 0..5).await, placed(leader, "l2", 0..5).await),
        (vec![], vec![2])
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_counts_as_lost_events() {
    let (mut cluster, ports) = cluster(1).await;
    let mut instance = Instance { run: 7, seq: 0 };
    register_instance(ports[0]).await;
    send(
        ports[0],
        &["l1", "l2"].map(|tier| instance.batch("store", tier, &[1, 2])),
    )
    .await;
    let (mut backup, mut feed) = (View::default(), follow(&cluster.address(0), 0, 0).await);
    backup.reach(&mut feed, cluster.agree().await.0).await;
    drop(feed);
    cluster.stop(0).await;
    cluster.configs[0].data_dir = cluster.directory.path().join("restored");
    cairn_index_node::restore(cluster.configs[0].clone(), backup.state)
        .await
        .unwrap();
    cluster.restart(0).await;
    let stores = crate::harness::status_of(&cluster.address(0)).await.unwrap().stores;
    let stores: Vec<_> = stores.iter().map(|store| (store.chunks, &*store.reason)).collect();
    assert_eq!(stores, [(0, "gap"), (2, "gap")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_events_empty_the_l1_until_chunks_are_read() {
    let (_cluster, ports) = cluster(1).await;
    let mut instance = Instance { run: 7, seq: 0 };
    register_instance(ports[0]).await;
    send(
        ports[0],
        &[
            instance.batch("store", "l1", &[1, 2, 3]),
            instance.batch("store", "l2", &[1, 2, 3]),
        ],
    )
    .await;
    instance.batch("delete", "l1", &[1]);
    send(ports[0], &[instance.batch("access", "l1", &[2])]).await;
    assert_eq!(placed(ports[0], "l1", 0..5).await, [2]);
    assert_eq!(placed(ports[0], "l2", 0..5).await, [1, 2, 3]);
    let many: Vec<u64> = (10..4_010).collect();
    send(ports[0], &[instance.batch("store", "l1", &many)]).await;
    assert_eq!(placed(ports[0], "l1", 0..5_000).await.len(), 4_001);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn events_that_fail_without_a_majority_are_noticed_as_lost() {
    let (mut cluster, ports) = cluster(3).await;
    let (leader, old) = (cluster.leader().await, cluster.follower().await);
    let left = 3 - leader - old;
    let mut instance = Instance { run: 7, seq: 0 };
    register_instance(ports[old]).await;
    send(ports[old], &[instance.batch("store", "l1", &[1, 2, 3])]).await;
    cluster.agree().await;
    for i in [leader, old] {
        cluster.stop(i).await;
    }
    // The first events that this node sees of the instance.
    let lost = json!({"batches": [instance.batch("delete", "l1", &[1])]});
    assert_eq!(call(ports[left], "POST", "/events", &lost).await.0, 503);
    for i in [leader, old] {
        cluster.restart(i).await;
    }
    let next = json!({"batches": [instance.batch("access", "l1", &[2])]});
    eventually("events are accepted again", async || {
        let (status, _) = call(ports[left], "POST", "/events", &next).await;
        status == 200
    })
    .await;
    assert_eq!(placed(ports[left], "l1", 0..5).await, [2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_events_are_noticed_after_another_registration() {
    let (_cluster, ports) = cluster(1).await;
    let mut instance = Instance { run: 7, seq: 0 };
    register_instance(ports[0]).await;
    send(ports[0], &[instance.batch("store", "l1", &[1, 2, 3])]).await;
    instance.batch("delete", "l1", &[1]);
    register_instance(ports[0]).await;
    send(ports[0], &[instance.batch("access", "l1", &[2])]).await;
    assert_eq!(placed(ports[0], "l1", 0..5).await, [2]);
    // In one request: what came before the gap may be gone.
    let before = instance.batch("store", "l1", &[3]);
    instance.batch("delete", "l1", &[3]);
    send(ports[0], &[before, instance.batch("store", "l1", &[4])]).await;
    assert_eq!(placed(ports[0], "l1", 0..5).await, [4]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prompts_are_looked_up_and_invalid_requests_are_rejected() {
    let (cluster, ports) = cluster(1).await;
    let mut instance = Instance { run: 7, seq: 0 };
    register_instance(ports[0]).await;
    let tokens: Vec<u32> = (0..600).collect();
    let rule: ChunkRule = "chunk=256; hash=blake3".parse().unwrap();
    let hashes = rule.hashes(&tokens);
    send(ports[0], &[instance.batch("store", "l1", &hashes[..1])]).await;
    let prompt = json!({"token_ids": tokens, "model_name": MODEL, "world_size": 1});
    let (_, reply) = call(ports[0], "POST", "/directory/lookup", &prompt).await;
    let found: Vec<usize> = reply["results"]
        .as_array()
        .unwrap()
        .iter()
        .map(|result| result["placements"].as_array().unwrap().len())
        .collect();
    assert_eq!((&reply["chunks"], found), (&json!(2), vec![1, 0]));

    // The chunk has the key that routers compute, and counts for the engine on the instance's host.
    let (mut view, applied) = (View::default(), cluster.agree().await.0);
    view.reach(&mut follow(&cluster.address(0), 0, 0).await, applied).await;
    let seed = view.state.registry().seed.unwrap();
    let (mut overlaps, chunks) = (Vec::new(), [chunk_keys(seed, "pool", None, &hashes)]);
    let query = Query {
        pool: "pool",
        keys: &[],
        prompt_tokens: 600,
        block_size: BlockSize::new(16).unwrap(),
        chunks: &chunks,
    };
    view.state.overlap(&query, &mut overlaps);
    assert_eq!((overlaps.len(), overlaps[0].overlap.cpu), (1, 256));

    for (path, body, part) in [
        ("/instances", json!({"ip": "", "http_port": 1}), "ip"),
        ("/instances", json!({"ip": "a"}), "http_port"),
        (
            "/instances",
            json!({"ip": "a", "http_port": 1, "instance_id": "a/b"}),
            "instance_id",
        ),
        (
            "/instances",
            json!({"ip": "a", "http_port": 1, "metadata": {"a": "b".repeat(20_000)}}),
            "metadata",
        ),
        ("/events", json!({"batches": [{"instance_id": "mp-1"}]}), "incarnation"),
        ("/directory/lookup", json!({}), "keys or token_ids"),
        (
            "/directory/lookup",
            json!({"token_ids": vec![1; 256 * 600], "model_name": MODEL, "world_size": 255}),
            "fewer tokens",
        ),
        (
            "/directory/lookup",
            json!({"keys": [{"chunk_hash_hex": "x", "model_name": "m", "kv_rank": 1}]}),
            "hash",
        ),
    ] {
        let (status, reply) = call(ports[0], "POST", path, &body).await;
        assert!(
            status == 422 && reply["detail"].as_str().unwrap().contains(part),
            "{path} {status} {reply}"
        );
    }
    let mut stranger = instance.batch("store", "l1", &[1]);
    stranger["instance_id"] = json!("mp-2");
    let (status, reply) = call(ports[0], "POST", "/events", &json!({"batches": [stranger]})).await;
    assert_eq!(status, 409, "{reply}");
    assert_eq!(
        call(ports[0], "GET", "/healthz", &Value::Null).await,
        (200, json!({"status": "healthy"}))
    );
    let (_, instances) = call(ports[0], "GET", "/instances", &Value::Null).await;
    assert_eq!(instances["instances"][0]["http_port"], 8080);
    assert_eq!(call(ports[0], "GET", "/quota", &Value::Null).await.0, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn port_requires_tls_and_the_token_if_they_are_configured() {
    let open = Config {
        lmcache_listen: Some("0.0.0.0:0".parse().unwrap()),
        ..Config::default()
    };
    assert!(open.validate().unwrap_err().to_string().contains("cluster_token_file"));

    let (_directory, security) = token_and_certificate();
    let cluster = Cluster::start_with(1, |config| {
        config.security = security.clone();
        config.lmcache_listen = Some(([127, 0, 0, 1], 0).into());
    })
    .await;
    let port = cluster.running().next().unwrap().1.lmcache_address.unwrap().port();
    let tls = tokio_rustls::TlsConnector::from(Arc::clone(&security.load().unwrap().engine_tls()));
    let call = |authorization: &'static str| {
        let tls = tls.clone();
        async move {
            let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            let name = tokio_rustls::rustls::pki_types::ServerName::try_from("127.0.0.1").unwrap();
            let stream = tls.connect(name, stream).await.unwrap();
            exchange(stream, "GET", "/instances", authorization, "").await
        }
    };
    assert_eq!(call("").await.0, 401);
    assert_eq!(call("authorization: Basic bG1jYWNoZTp3cm9uZw==\r\n").await.0, 401);
    // The password is the token.
    let basic = "authorization: Basic bG1jYWNoZTphLXRva2VuLW9mLW1vcmUtdGhhbi0xNi1jaGFyYWN0ZXJz\r\n";
    assert_eq!(call(basic).await, (200, json!({"instances": []})));
}

/// Why the instance's cache in this tier isn't exact; empty if exact.
async fn reason(cluster: &Cluster, tier: &str) -> String {
    let status = status_of(&cluster.address(0)).await.unwrap();
    let mut stores = status.stores.into_iter();
    stores
        .find(|store| store.url.contains(&format!("/{tier}")))
        .unwrap()
        .reason
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_chunk_size_lets_engines_start_but_another_one_isnt_exact() {
    let (cluster, ports) = cluster(1).await;
    let bind = async |size: i64| call(ports[0], "PUT", "/config/chunk-size", &json!({"chunk_size": size})).await;
    for size in [256, 512] {
        assert_eq!(bind(size).await, (200, json!({"chunk_size": size})));
    }
    assert_eq!((bind(0).await.0, bind(-1).await.0), (422, 422));
    let mut instance = Instance { run: 7, seq: 0 };
    register_instance(ports[0]).await;
    let mut stored = instance.batch("store", "l1", &[1]);
    stored["entries"][0]["token_ids"] = vec![5; 512].into();
    send(ports[0], &[stored]).await;
    send(ports[0], &[instance.batch("access", "l1", &[1])]).await;
    assert_eq!(reason(&cluster, "l1").await, "mismatch");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_ran_before_the_index_isnt_exact_until_it_restarts() {
    let (cluster, ports) = cluster(1).await;
    register_instance(ports[0]).await;
    for (run, seq, expected) in [(7, 40, "gap"), (8, 0, "")] {
        let mut instance = Instance { run, seq };
        send(ports[0], &[instance.batch("config", "l1", &[])]).await;
        send(ports[0], &[instance.batch("store", "l1", &[1])]).await;
        assert_eq!(reason(&cluster, "l1").await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l2_that_evicts_on_its_own_isnt_exact_and_is_left_to_an_agent() {
    let (cluster, ports) = cluster(1).await;
    let mut instance = Instance { run: 7, seq: 0 };
    register_instance(ports[0]).await;
    let mut store = async |chunk| {
        let mut stored = instance.batch("store", "l2", &[chunk]);
        stored["backend"] = "valkey".into();
        send(ports[0], &[stored]).await;
        (placed(ports[0], "l2", 0..5).await, reason(&cluster, "l2").await)
    };
    assert_eq!(store(1).await, (vec![1], "no_events".to_owned()));
    let mut followed = crate::stores::store_spec();
    followed.name = "store".to_owned();
    followed.worker.as_mut().unwrap().engine_url = "redis://a:6380".to_owned();
    register(&[cluster.address(0)], &followed, 0).await;
    assert_eq!(store(2).await, (vec![], String::new()));
}
