//! Tiers that serve each other's misses.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use crate::server::client::{Client, Reply, Server, content, ok};
use crate::server::watch::Watch;

const LEN: usize = 300_000;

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
    let deadline = Instant::now() + Duration::from_secs(20);
    while client.words(&format!("EXISTS {key}")) != Reply::Integer(1) {
        assert!(Instant::now() < deadline, "{key} was never found");
        std::thread::sleep(Duration::from_millis(20));
    }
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
    let deadline = Instant::now() + Duration::from_secs(20);
    let mut unchanged = 0;
    while unchanged < 10 {
        assert!(Instant::now() < deadline, "{} up, {} down", count("up"), count("down"));
        std::thread::sleep(Duration::from_millis(50));
        let is_alone = (count("up") as u32, count("down") as u32) == (1, 0);
        unchanged = if is_alone { unchanged + 1 } else { 0 };
    }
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
    let deadline = Instant::now() + Duration::from_secs(20);
    while server.metric("cairn_tier_siblings{state=\"down\"}") as u32 != 1 {
        assert!(Instant::now() < deadline, "the sibling isn't counted");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A relay to a tier that stops forwarding on request, like a host that loses its network.
fn relay(target: SocketAddr) -> (SocketAddr, std::sync::Arc<std::sync::atomic::AtomicBool>) {
    use std::sync::atomic::{AtomicBool, Ordering};
    let stopped = std::sync::Arc::new(AtomicBool::new(false));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let flag = stopped.clone();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let client = client.unwrap();
            let Ok(server) = TcpStream::connect(target) else { return };
            for (mut from, mut to) in [
                (client.try_clone().unwrap(), server.try_clone().unwrap()),
                (server, client),
            ] {
                let stopped = flag.clone();
                std::thread::spawn(move || {
                    let mut buffer = [0; 65_536];
                    while let Ok(len @ 1..) = from.read(&mut buffer) {
                        while stopped.load(Ordering::Relaxed) {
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
    (address, stopped)
}

#[test]
fn silent_sibling_delays_all_commands_by_less_than_a_second() {
    let first = tier(&[]);
    set(&mut first.client(), 0..100);
    let (address, stopped) = relay(first.address);
    let second = tier(&[address]);
    let mut client = second.client();
    found(&mut client, "0");
    stopped.store(true, std::sync::atomic::Ordering::Relaxed);
    let start = Watch::start();
    for key in 1..100 {
        assert_eq!(client.words(&format!("EXISTS {key}")), Reply::Integer(0));
    }
    start.within(Duration::from_secs(1), "99 misses");
    stopped.store(false, std::sync::atomic::Ordering::Relaxed);
    found(&mut client, "50");
    assert_eq!(client.words("GET 50"), Reply::Bulk(content("50", LEN)));
}

#[test]
fn clients_and_siblings_use_tls() {
    let folder = tempfile::tempdir().unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    let mut authority = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let authority_cert = authority.self_signed(&key).unwrap();
    let issuer = rcgen::Issuer::new(authority, key);
    let host_key = rcgen::KeyPair::generate().unwrap();
    let host = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    let host = host.signed_by(&host_key, &issuer).unwrap();
    let write = |name: &str, text: String| {
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        format!("{path:?}")
    };
    let section = format!(
        "[[user]]\nname = \"default\"\npassword_file = {}\n[security]\ntls_cert_file = {}\ntls_key_file = {}\ntls_ca_file = {}\n",
        write("password", "a-password-for-tests".to_owned()),
        write("host.pem", host.pem()),
        write("host.key", host_key.serialize_pem()),
        write("ca.pem", authority_cert.pem()),
    );
    let first = Server::start(&format!("memory_mib = 64\n{section}"));
    let siblings = format!("siblings = [\"localhost:{}\"]", first.address.port());
    let second = Server::start(&format!(
        "memory_mib = 64\nsibling_refresh_ms = 100\n{siblings}\n{section}"
    ));
    let connect = |server: &Server| {
        let mut client = Client::connect_tls(server.address, authority_cert.der());
        assert_eq!(client.words("AUTH a-password-for-tests"), ok());
        client
    };
    set(&mut connect(&first), 0..3);
    let mut client = connect(&second);
    found(&mut client, "2");
    assert_eq!(client.words("GET 2"), Reply::Bulk(content("2", LEN)));
    let (mut plain, mut reply) = (TcpStream::connect(first.address).unwrap(), Vec::new());
    plain.write_all(b"PING\r\n").unwrap();
    // Ends with an error if the server closes the connection before it has read everything.
    let _ = plain.read_to_end(&mut reply);
    assert!(!reply.starts_with(b"+"), "{reply:?}");
}
