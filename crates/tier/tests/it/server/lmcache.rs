//! The commands that LMCache's clients send. `tests/lmcache` runs the real clients.

use cairn_testkit::eventually_blocking;

use cairn_testkit::resp::{Client, Reply, ok};

use super::client::Server;

const LEN: usize = 256 << 10;

fn key(chunk: usize, suffix: &str) -> String {
    format!("model@1@0@{chunk:x}@bfloat16{suffix}")
}

fn set(client: &mut Client, key: &str) {
    assert_eq!(client.call(&[b"SET", key.as_bytes(), &vec![7; LEN]]), ok());
}

fn set_pair(client: &mut Client, chunk: usize) {
    set(client, &key(chunk, "kv_bytes"));
    assert_eq!(client.words(&format!("SET {} shape", key(chunk, "metadata"))), ok());
}

fn exists(client: &mut Client, key: &str) -> bool {
    client.words(&format!("EXISTS {key}")) == Reply::Integer(1)
}

fn get(client: &mut Client, key: &str) -> Reply {
    client.words(&format!("GET {key}"))
}

fn loads(client: &mut Client, key: &str) -> bool {
    get(client, key) == Reply::Bulk(vec![7; LEN])
}

/// Stores twice as much as a tier of 16 MiB keeps.
fn fill(server: &Server, round: usize) {
    let mut other = server.client();
    (0..128).for_each(|i| set(&mut other, &format!("{round}-{i}")));
}

#[test]
fn pair_is_leased_until_its_content_is_read() {
    let server = Server::start("memory_mib = 16\nlease_ms = 600000");
    let mut client = server.client();
    let (metadata, content) = (key(1, "metadata"), key(1, "kv_bytes"));
    set_pair(&mut client, 1);
    assert!(exists(&mut client, &metadata));
    fill(&server, 0);
    assert_eq!(get(&mut client, &metadata).text(), "shape");
    fill(&server, 1);
    assert!(loads(&mut client, &content));
    fill(&server, 2);
    assert!(!exists(&mut client, &metadata) && !exists(&mut client, &content));
    // The content was evicted between the two commands that store a pair.
    assert_eq!(client.words(&format!("SET {metadata} shape")), ok());
    assert!(!exists(&mut client, &metadata));
    assert_eq!(client.words("SET other-metadata x"), ok());
    assert!(exists(&mut client, "other-metadata"));
}

#[test]
fn events_and_scan_have_both_keys_of_a_pair_or_none() {
    let server = Server::start("memory_mib = 16");
    let (mut client, mut follower) = (server.client(), server.client());
    follower.words("PSUBSCRIBE __keyevent@0__:*");
    (0..100)
        .flat_map(|chunk| [chunk, chunk / 2])
        .for_each(|chunk| set_pair(&mut client, chunk));
    assert_eq!(client.words(&format!("DEL {}", key(99, "metadata"))), Reply::Integer(1));
    client.words("SET end x");
    let mut known = std::collections::BTreeSet::new();
    while !known.contains("end") {
        let Reply::Array(event) = follower.reply() else {
            panic!()
        };
        if event[2].text().ends_with(":set") {
            known.insert(event[3].text());
        } else {
            assert!(known.remove(&event[3].text()));
        }
    }
    let Reply::Array(page) = client.words("SCAN 0 COUNT 1000") else {
        panic!()
    };
    let Reply::Array(names) = &page[1] else { panic!() };
    assert_eq!(known, names.iter().map(Reply::text).collect());
    assert_eq!(client.words("DBSIZE"), Reply::Integer(known.len() as i64));
    assert!((50..150).contains(&known.len()));
    assert!((0..100).all(|chunk| known.contains(&key(chunk, "metadata")) == known.contains(&key(chunk, "kv_bytes"))));
}

#[test]
fn lookup_copies_the_whole_pair_from_a_sibling() {
    let first = Server::start("memory_mib = 16");
    set_pair(&mut first.client(), 1);
    let second = Server::start(&format!(
        "memory_mib = 16\nlease_ms = 600000\nsibling_refresh_ms = 100\nsiblings = [\"{}\"]",
        first.address
    ));
    let mut client = second.client();
    eventually_blocking("the pair is found", || exists(&mut client, &key(1, "metadata")));
    drop(first);
    fill(&second, 0);
    assert_eq!(get(&mut client, &key(1, "metadata")).text(), "shape");
    assert!(loads(&mut client, &key(1, "kv_bytes")));
}

#[test]
fn late_load_is_a_miss_unless_the_client_is_native() {
    let server = Server::start("memory_mib = 16\nlease_ms = 10");
    let keys = ["model@01000100@0@7f3a", "model@01000100@0@7f3b"];
    let mut clients = [(); 2].map(|()| server.client());
    assert_eq!(clients[1].words("CLIENT SETINFO LIB-NAME glide"), ok());
    for (client, key) in clients.iter_mut().zip(keys) {
        set(client, key);
        assert!(exists(client, key));
    }
    eventually_blocking("the last lease expires", || server.metric("cairn_tier_leases") < 1.5);
    fill(&server, 0);
    let [adapter, ordinary] = &mut clients;
    assert!(loads(adapter, keys[0]));
    assert_eq!(get(ordinary, keys[1]), Reply::Nil);
    let mut reports = |count| {
        let line = format!("lmcache_resp_adapter_clients:{count}\r\n");
        ordinary.words("INFO").text().contains(&line)
    };
    assert!(reports(1));
    // The native client takes this failure for a miss.
    assert_eq!(get(adapter, keys[1]), Reply::Closed);
    eventually_blocking("the closed connection isn't counted", || reports(0));
}

#[test]
fn engine_with_resp_or_valkey_url_stores_and_finds_nothing() {
    let server = Server::start("memory_mib = 16");
    let [mut resp, mut valkey] = [(); 2].map(|()| server.client());
    assert_eq!(valkey.words("CLIENT SETINFO LIB-NAME glide"), ok());
    for client in [&mut resp, &mut valkey] {
        set(client, &key(1, ""));
        assert!(!exists(client, &key(1, "")));
        assert_eq!(get(client, &key(1, "")), Reply::Nil);
    }

    let mut ordinary = server.client();
    assert_eq!(ordinary.words("DBSIZE"), Reply::Integer(0));
    assert!(ordinary.words("INFO").text().contains("lmcache_resp_url_clients:2\r\n"));
}

#[test]
fn engines_get_no_error_for_a_rejected_value_and_dont_misread_the_stored_one() {
    let server = Server::start("memory_mib = 16");
    let mut other = server.client();
    assert_eq!(other.words("CLIENT SETINFO LIB-NAME glide"), ok());
    assert_eq!(
        other.call(&[b"SET", key(2, "kv_bytes").as_bytes(), &vec![0; 5 << 20]]),
        ok()
    );
    assert!(!exists(&mut other, &key(2, "kv_bytes")));
    set_pair(&mut other, 3);
    for suffix in ["kv_bytes", "metadata"] {
        assert_eq!(other.words(&format!("SET {} other", key(3, suffix))), ok());
    }
    assert_eq!(get(&mut other, &key(3, "metadata")).text(), "shape");
    assert!(loads(&mut other, &key(3, "kv_bytes")));
}
