//! A tier as seen by clients.

mod client;
mod lmcache;
mod siblings;

use std::path::Path;

use cairn_testkit::eventually_blocking;
use cairn_testkit::resp::{Client, Reply, ok};
use client::{Server, content};

const PASSWORD: &str = "a-password-for-tests-0123456789ab";

fn user(folder: &Path, name: &str, more: &str) -> String {
    let file = folder.join(name);
    std::fs::write(&file, format!("{PASSWORD}-{name}")).unwrap();
    format!("[[user]]\nname = \"{name}\"\npassword_file = {file:?}\n{more}\n")
}

#[test]
fn values_of_all_sizes_are_returned_exactly() {
    let server = Server::start("memory_mib = 512");
    let mut client = server.client();
    for len in [0, 1, 100, 20_000, 32 << 10, 1 << 20, (1 << 20) + 1, 40 << 20] {
        let key = format!("k{len}");
        let value = content(&key, len);
        assert_eq!(client.words(&format!("EXISTS {key}")), Reply::Integer(0));
        assert_eq!(client.words(&format!("GET {key}")), Reply::Nil);
        assert_eq!(client.call(&[b"SET", key.as_bytes(), &value]), ok());
        assert_eq!(client.words(&format!("EXISTS {key} none {key}")), Reply::Integer(2));
        assert_eq!(client.words(&format!("GET {key}")), Reply::Bulk(value));
        assert_eq!(client.words(&format!("STRLEN {key}")), Reply::Integer(len as i64));
    }
    assert_eq!(client.words("DEL k0 k1 k2"), Reply::Integer(2));
    assert_eq!(client.words("DBSIZE"), Reply::Integer(6));
    assert!(server.metric("cairn_tier_stored_bytes{user=\"default\"}") > 42e6);
    assert!(
        (server.metric("cairn_tier_commands_total{user=\"default\",command=\"get\",result=\"hit\"}") - 8.0).abs() < 0.5
    );
}

#[test]
fn pipelined_commands_are_answered_in_order() {
    let server = Server::start("memory_mib = 64");
    let mut client = server.client();
    let mut sent = Vec::new();
    for i in 0..500 {
        sent.extend(
            format!("*3\r\n$3\r\nSET\r\n$3\r\n{i:03}\r\n$4\r\nv{i:03}\r\n*2\r\n$3\r\nGET\r\n$3\r\n{i:03}\r\n").bytes(),
        );
    }
    // In parts that end anywhere.
    for part in sent.chunks(997) {
        client.send(part);
    }
    for i in 0..500 {
        assert_eq!(client.reply(), ok());
        assert_eq!(client.reply().text(), format!("v{i:03}"));
    }
}

#[test]
fn small_values_never_use_up_the_memory() {
    let server = Server::start("memory_mib = 16");
    let mut client = server.client();
    for part in 0..30 {
        let commands = (0..1_000).map(|i| format!("*3\r\n$3\r\nSET\r\n$5\r\n{:05}\r\n$1\r\nv\r\n", part * 1_000 + i));
        client.send(commands.collect::<String>().as_bytes());
        (0..1_000).for_each(|_| assert_eq!(client.reply(), ok()));
    }
    assert_eq!(client.words("DBSIZE"), Reply::Integer(30_000));
}

#[test]
fn rejected_values_leave_the_connection_usable() {
    let server = Server::start("memory_mib = 16");
    let mut client = server.client();
    assert_eq!(client.call(&[b"SET", b"a", &[1; 100_000]]), ok());
    let large = vec![3; 5 << 20];
    let rejected: [(&[&[u8]], &str); 10] = [
        (&[b"SET", b"a", &[2; 99_999]], "100000 bytes"),
        (&[b"SET", b"b", &large], "memory_mib"),
        (&[b"SET", b"c", &[4; 100_000], b"EX", b"10"], "no options"),
        (&[b"SET", b"c", b"d", b"NX"], "no options"),
        (&[b"GET", &[5; 100_000]], "too long"),
        (&[b"GET"], "number of arguments"),
        (&[b"FLUSHALL"], "unknown command"),
        (&[b"SELECT", b"1"], "out of range"),
        (&[b"AUTH", b"secret"], "without any password"),
        (&[b"CONFIG", b"SET", b"maxmemory", b"1"], "configuration file"),
    ];
    for (command, part) in rejected {
        match client.call(command) {
            Reply::Error(error) => assert!(error.contains(part), "{error}"),
            other => panic!("{part}: {other:?}"),
        }
    }
    assert_eq!(client.words("GET a"), Reply::Bulk(vec![1; 100_000]));
    client.send(b"GET / HTTP/1.1\r\n\r\n");
    assert!(matches!(client.reply(), Reply::Error(error) if error.contains("RESP2")));
    assert_eq!(client.reply(), Reply::Closed);
}

#[test]
fn found_values_can_be_read_under_eviction_pressure() {
    let server = Server::start("memory_mib = 32");
    let len = 100_000;
    std::thread::scope(|scope| {
        for worker in 0..6 {
            let mut client = server.client();
            scope.spawn(move || {
                let mut found = 0;
                for i in 0..600_u64 {
                    // Random keys, of which two thirds fit.
                    let key = ((i * 6 + worker).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 40) % 330;
                    let key = key.to_string();
                    if client.words(&format!("EXISTS {key}")) == Reply::Integer(1) {
                        found += 1;
                        // Others store as much as fits meanwhile.
                        std::thread::yield_now();
                        assert_eq!(client.words(&format!("GET {key}")), Reply::Bulk(content(&key, len)));
                    } else {
                        assert_eq!(client.call(&[b"SET", key.as_bytes(), &content(&key, len)]), ok());
                    }
                }
                assert!(found > 0);
            });
        }
    });
    assert!(server.metric("cairn_tier_evictions_total{user=\"default\"}") > 0.0);
    assert!(server.metric("cairn_tier_stored_bytes{user=\"default\"}") <= f64::from(28 << 20));
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn users_need_a_password_and_have_separate_keys() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let config = format!(
        "memory_mib = 64\n{}{}",
        user(at, "default", ""),
        user(at, "team", "memory_mib = 4")
    );
    let server = Server::start(&config);
    let mut client = server.client();
    for command in [
        "GET a",
        "EXISTS a",
        "PING",
        "INFO",
        "SUBSCRIBE a",
        "CAIRN.GET a",
        "SET a b",
    ] {
        let reply = client.words(command);
        assert!(
            matches!(&reply, Reply::Error(error) if error.starts_with("NOAUTH")),
            "{command}: {reply:?}"
        );
    }
    assert!(matches!(client.words("AUTH wrong"), Reply::Error(error) if error.starts_with("WRONGPASS")));
    assert_eq!(client.words(&format!("AUTH {PASSWORD}-default")), ok());
    assert_eq!(client.words("SET a one"), ok());
    let mut team = server.client();
    assert_eq!(team.words(&format!("AUTH team {PASSWORD}-team")), ok());
    assert_eq!(team.words("GET a"), Reply::Nil);
    for i in 0..20 {
        assert_eq!(team.call(&[b"SET", format!("{i}").as_bytes(), &[0; 500_000]]), ok());
    }
    assert!(matches!(team.words("DBSIZE"), Reply::Integer(5..=8)));
    // At most half of the memory is leased, so that nobody would find this value.
    let large = team.call(&[b"SET", b"large", &[0; 3 << 20]]);
    assert!(
        matches!(&large, Reply::Error(error) if error.contains("at most")),
        "{large:?}"
    );
    assert_eq!(client.words("GET a").text(), "one");
    // The file is read again, also when written on Windows.
    std::fs::write(at.join("default"), "\u{feff}'another-password-for-tests'\r\n").unwrap();
    eventually_blocking("the new password works", || {
        server.client().words("AUTH another-password-for-tests") == ok()
    });
}

#[test]
fn handshakes_of_known_clients_work() {
    let server = Server::start("memory_mib = 16");
    let mut client = server.client();
    assert!(matches!(client.words("HELLO 4"), Reply::Error(error) if error.starts_with("NOPROTO")));
    assert!(matches!(client.words("HELLO 2 SETNAME me"), Reply::Array(fields) if fields.len() == 14));
    assert_eq!(client.words("CLIENT GETNAME").text(), "me");
    assert_eq!(client.words("CLIENT SETINFO LIB-NAME redis-py"), ok());
    assert_eq!(client.words("SELECT 0"), ok());
    assert_eq!(client.words("COMMAND DOCS"), Reply::Array(Vec::new()));
    let Reply::Array(commands) = client.words("COMMAND") else {
        panic!()
    };
    assert_eq!(client.words("COMMAND COUNT"), Reply::Integer(commands.len() as i64));
    assert_eq!(client.words("ECHO x").text(), "x");
    assert_eq!(client.words("PING"), Reply::Status("PONG".to_owned()));
    assert!(client.words("INFO memory").text().contains("maxmemory:"));
    let Reply::Array(settings) = client.words("CONFIG GET notify-keyspace-events maxmemory") else {
        panic!()
    };
    assert_eq!(settings.len(), 4);
    assert_eq!(client.words("QUIT"), ok());
    assert_eq!(client.reply(), Reply::Closed);
}

/// Everything that a follower needs to know the keys: events, and a list at the start.
#[test]
fn events_and_scan_give_the_keys() {
    let server = Server::start("memory_mib = 16");
    let (mut writer, mut follower) = (server.client(), server.client());
    let mut known = std::collections::BTreeSet::new();
    for i in 0..50 {
        writer.words(&format!("SET early{i} x"));
    }
    assert!(matches!(follower.words("PSUBSCRIBE __keyevent@0__:*"), Reply::Array(fields) if fields.len() == 3));
    assert!(matches!(follower.words("GET a"), Reply::Error(error) if error.contains("allowed in this context")));
    let keys = |client: &mut Client| {
        let (mut cursor, mut keys) = ("0".to_owned(), std::collections::BTreeSet::new());
        loop {
            let Reply::Array(fields) = client.words(&format!("SCAN {cursor} MATCH * COUNT 7")) else {
                panic!()
            };
            let [next, Reply::Array(names)] = &fields[..] else {
                panic!()
            };
            keys.extend(names.iter().map(Reply::text));
            cursor = next.text();
            if cursor == "0" {
                return keys;
            }
        }
    };
    known.extend(keys(&mut writer));
    assert_eq!(known.len(), 50);
    for i in 0..60 {
        writer.call(&[b"SET", format!("late{i}").as_bytes(), &[0; 400_000]]);
    }
    writer.words("DEL late59 early1");
    writer.words("SET end x");
    loop {
        let Reply::Array(fields) = follower.reply() else {
            panic!()
        };
        let [kind, _, channel, key] = &fields[..] else { panic!() };
        assert_eq!(kind.text(), "pmessage");
        match channel.text().strip_prefix("__keyevent@0__:").unwrap() {
            "set" => known.insert(key.text()),
            "del" | "evicted" => known.remove(&key.text()),
            other => panic!("{other}"),
        };
        if key.text() == "end" {
            break;
        }
    }
    assert_eq!(known, keys(&mut writer));
    assert!(matches!(follower.words("PUNSUBSCRIBE"), Reply::Array(_)));
    assert_eq!(follower.words("GET end").text(), "x");
}
