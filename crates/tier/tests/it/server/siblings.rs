//! Tiers that serve each other's misses.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use cairn_testkit::resp::{Client, Reply, ok};
use cairn_testkit::{eventually, eventually_blocking, tls, with_frozen_clock, write_file};
use tokio::task::spawn_blocking;

use crate::server::client::{Server, content};

const LEN: usize = 300_000;
const DOWN: &str = "cairn_tier_siblings{state=\"down\"}";

fn tier(siblings: &[SocketAddr]) -> Server {
    let siblings: Vec<String> = siblings.iter().map(ToString::to_string).collect();
    Server::start(&format!(
        "memory_mib = 128\nsibling_refresh_ms = 100\nsiblings = {siblings:?}"
    ))
}

fn set(client: &mut Client, keys: std::ops::Range<usize>) {
    for key in keys {
        let key = key.to_string();
        assert_eq!(client.call(&[b"SET", key.as_bytes(), &content(&key, LEN)]), ok());
    }
}

/// Waits until `EXISTS` finds a key.
fn found(client: &mut Client, key: &str) {
    let command = format!("EXISTS {key}");
    eventually_blocking(&command, || client.words(&command) == Reply::Integer(1));
}

#[test]
fn missing_value_comes_from_a_sibling_and_survives_it() {
    let first = tier(&[]);
    set(&mut first.client(), 0..20);
    let second = tier(&[first.address]);
    let mut client = second.client();
    found(&mut client, "0");
    assert_eq!(client.words("GET 7"), Reply::Bulk(content("7", LEN)));
    for key in 1..5 {
        assert_eq!(client.words(&format!("EXISTS {key}")), Reply::Integer(1));
    }
    assert_eq!(client.words("EXISTS other"), Reply::Integer(0));
    drop(first);
    for key in 0..5 {
        let key = key.to_string();
        assert_eq!(client.words(&format!("GET {key}")), Reply::Bulk(content(&key, LEN)));
    }
    assert_eq!(client.words("EXISTS 19"), Reply::Integer(0));
    assert_eq!(client.words("GET 18"), Reply::Nil);
    assert!(second.metric("cairn_tier_commands_total{user=\"default\",command=\"exists\",result=\"sibling\"}") >= 5.0);
}

#[test]
fn sibling_with_a_value_that_is_too_large_here_stays_up() {
    let first = tier(&[]);
    let mut client = first.client();
    set(&mut client, 0..3);
    // A tier with 16 MiB stores at most 2 MiB.
    assert_eq!(client.call(&[b"SET", b"large", &[1; 3 << 20]]), ok());
    let second = Server::start(&format!(
        "memory_mib = 16\nsibling_refresh_ms = 60000\nsiblings = [\"{}\"]",
        first.address
    ));
    let mut client = second.client();
    found(&mut client, "0");
    assert_eq!(client.words("EXISTS large"), Reply::Integer(0));
    assert_eq!(client.words("EXISTS 1"), Reply::Integer(1));
}

#[test]
fn tier_is_not_its_own_sibling() {
    let other = tier(&[]);
    let port = cairn_net::HeldPort::hold(0).unwrap();
    let address = port.address();
    let siblings = format!("siblings = [\"{address}\", \"{}\"]", other.address);
    let server = Server::start(&format!(
        "memory_mib = 16\nlisten = \"{address}\"\nsibling_refresh_ms = 100\n{siblings}"
    ));
    let count = |state: &str| server.metric(&format!("cairn_tier_siblings{{state=\"{state}\"}}"));
    let mut unchanged = 0;
    eventually_blocking("only the other tier counts", || {
        std::thread::sleep(Duration::from_millis(50));
        let is_alone = (count("up") as u32, count("down") as u32) == (1, 0);
        unchanged = if is_alone { unchanged + 1 } else { 0 };
        unchanged == 10
    });
    assert_eq!(server.client().words("GET a"), Reply::Nil);
}

#[test]
fn name_without_an_address_counts_as_down() {
    let directory = tempfile::tempdir().unwrap();
    let password = directory.path().join("password");
    std::fs::write(&password, "a-password-of-more-than-16-characters").unwrap();
    // DNS permits 63 characters, so no name server is queried.
    let server = Server::start(&format!(
        "memory_mib = 16\nsiblings = [\"{}:6380\"]\n[[user]]\nname = \"default\"\npassword_file = {password:?}",
        "x".repeat(64)
    ));
    eventually_blocking("the sibling is counted", || server.metric(DOWN) == 1.0);
}

#[derive(Default)]
struct Outage {
    is_on: AtomicBool,
    /// Requests for values that arrived meanwhile.
    requests: AtomicU32,
}

/// A relay to a tier that stops forwarding on request, like a host that loses its network.
fn relay(target: SocketAddr) -> (SocketAddr, Arc<Outage>) {
    let outage = Arc::new(Outage::default());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let flag = outage.clone();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let client = client.unwrap();
            let Ok(server) = TcpStream::connect(target) else { return };
            for (mut from, mut to) in [
                (client.try_clone().unwrap(), server.try_clone().unwrap()),
                (server, client),
            ] {
                let outage = flag.clone();
                std::thread::spawn(move || {
                    let mut buffer = [0; 65_536];
                    while let Ok(len @ 1..) = from.read(&mut buffer) {
                        if outage.is_on.load(Ordering::Relaxed)
                            && buffer[..len].windows(9).any(|word| word == b"CAIRN.GET")
                        {
                            outage.requests.fetch_add(1, Ordering::Relaxed);
                        }
                        while outage.is_on.load(Ordering::Relaxed) {
                            std::thread::sleep(Duration::from_millis(10));
                        }
                        if to.write_all(&buffer[..len]).is_err() {
                            return;
                        }
                    }
                });
            }
        }
    });
    (address, outage)
}

#[test]
fn silent_sibling_delays_only_one_command() {
    let first = tier(&[]);
    set(&mut first.client(), 0..100);
    let (address, outage) = relay(first.address);
    let second = tier(&[address]);
    let mut client = second.client();
    found(&mut client, "0");
    outage.is_on.store(true, Ordering::Relaxed);
    for key in 1..100 {
        assert_eq!(client.words(&format!("EXISTS {key}")), Reply::Integer(0));
        assert_eq!(second.metric(DOWN), 1.0);
    }
    assert!(outage.requests.load(Ordering::Relaxed) <= 1);
    outage.is_on.store(false, Ordering::Relaxed);
    found(&mut client, "50");
    assert_eq!(client.words("GET 50"), Reply::Bulk(content("50", LEN)));
}

#[tokio::test]
async fn command_waits_less_than_a_second_for_a_silent_sibling() {
    let start = async |more: &str| {
        let config = format!("listen = \"127.0.0.1:0\"\nmemory_mib = 16\nsibling_refresh_ms = 100\n{more}");
        cairn_tier::start(toml::from_str(&config).unwrap()).await.unwrap()
    };
    let call = |address, command: &'static str| spawn_blocking(move || Client::connect(address).words(command));
    let first = start("").await;
    for command in ["SET a 1", "SET b 2"] {
        assert_eq!(call(first.address, command).await.unwrap(), ok());
    }
    let (address, outage) = relay(first.address);
    let second = start(&format!("siblings = [\"{address}\"]")).await;
    let is_found = async || call(second.address, "EXISTS a").await.unwrap() == Reply::Integer(1);
    eventually("the sibling is up", is_found).await;
    let miss = async {
        outage.is_on.store(true, Ordering::Relaxed);
        let reply = call(second.address, "EXISTS b");
        while outage.requests.load(Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
        tokio::time::advance(Duration::from_millis(990)).await;
        reply.await.unwrap()
    };
    assert_eq!(with_frozen_clock("the miss", miss).await, Reply::Integer(0));
}

#[test]
fn clients_and_siblings_use_tls() {
    let folder = tempfile::tempdir().unwrap();
    let certificate = tls::Authority::default().certify(folder.path(), &["localhost"]);
    let password = write_file(&folder, "password", "a-password-for-tests-0123456789ab");
    let section = format!("[[user]]\nname = \"default\"\npassword_file = {password:?}\n[security]\n{certificate}");
    let first = Server::start(&format!("memory_mib = 64\n{section}"));
    let siblings = format!("siblings = [\"localhost:{}\"]", first.address.port());
    let second = Server::start(&format!(
        "memory_mib = 64\nsibling_refresh_ms = 100\n{siblings}\n{section}"
    ));
    let connect = |server: &Server| {
        let mut client = Client::connect_tls(server.address, folder.path());
        assert_eq!(client.words("AUTH a-password-for-tests-0123456789ab"), ok());
        client
    };
    set(&mut connect(&first), 0..3);
    let mut client = connect(&second);
    found(&mut client, "2");
    assert_eq!(client.words("GET 2"), Reply::Bulk(content("2", LEN)));
    let (mut plain, mut reply) = (TcpStream::connect(first.address).unwrap(), Vec::new());
    plain.write_all(b"PING\r\n").unwrap();
    // Ends with an error if the server closes the connection before reading everything.
    let _ = plain.read_to_end(&mut reply);
    assert!(!reply.starts_with(b"+"), "{reply:?}");
}
