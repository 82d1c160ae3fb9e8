//! Tiers on two hosts serve each other's misses.

use std::path::Path;
use std::time::Duration;

use crate::support::eventually;
use crate::support::hosts::Hosts;
use crate::support::watch::Watch;
use serde_json::{Value, json};

const PASSWORD: &str = "a-password-for-tests";
const KEYS: usize = 60;

/// A client for a host of its own. Sends the commands of its last argument one after the other, and prints the replies.
/// Values are 100,000 bytes that follow from the key; a GET that returns them prints `true`.
const CLIENT: &str = r#"
import json, socket, sys
host, password, commands = sys.argv[1], sys.argv[2], json.loads(sys.argv[3])
connection = socket.create_connection((host, 6380), timeout=30)
stream = connection.makefile("rb")
def value(key): return (key.encode() * 100000)[:100000]
def call(*words):
    words = [word if isinstance(word, bytes) else word.encode() for word in words]
    connection.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words))
    line = stream.readline().decode().strip()
    if line[:1] != "$" or line == "$-1": return line
    return stream.read(int(line[1:]) + 2)[:-2] == value(words[1].decode())
assert call("AUTH", password) == "+OK"
print(json.dumps([call(command, key, *([value(key)] if command == "SET" else [])) for command, key in commands]))
"#;

/// Sends a command for each key from `host` to the tier there. Returns the replies.
fn call(hosts: &Hosts, host: usize, command: &str, keys: std::ops::Range<usize>) -> Vec<Value> {
    let commands: Vec<Value> = keys.map(|key| json!([command, format!("key-{key}")])).collect();
    let (address, commands) = (format!("10.77.1.{}", host + 1), json!(commands).to_string());
    let output = hosts.output(host, "python3", &["-c", CLIENT, &address, PASSWORD, &commands]);
    let result: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"));
    result.as_array().unwrap().clone()
}

fn config(folder: &Path, host: usize) -> String {
    let password = folder.join("password");
    std::fs::write(&password, PASSWORD).unwrap();
    let (own, sibling) = (host + 1, 2 - host);
    format!(
        "listen = \"10.77.1.{own}:6380\"\nmemory_mib = 64\nsibling_refresh_ms = 200\nsiblings = [\"10.77.1.{sibling}:6380\"]\n\
         [[user]]\nname = \"default\"\npassword_file = {password:?}\n"
    )
}

#[test]
fn lost_host_takes_only_its_own_copies() {
    let Some(hosts) = Hosts::create("tier", 2) else { return };
    let folder = tempfile::tempdir().unwrap();
    let start = |host: usize| {
        hosts.start(
            host,
            folder.path(),
            &format!("tier-{host}"),
            "tier",
            &config(folder.path(), host),
        )
    };
    let (first, _second) = (start(0), start(1));
    let all_found = |host, keys: std::ops::Range<usize>| {
        eventually("the sibling's keys are found", || {
            call(&hosts, host, "EXISTS", keys.clone())
                .iter()
                .all(|reply| reply == ":1")
                .then_some(())
        });
    };
    assert!(call(&hosts, 0, "SET", 0..KEYS).iter().all(|reply| reply == "+OK"));
    assert!(call(&hosts, 1, "SET", 100..110).iter().all(|reply| reply == "+OK"));
    all_found(1, 0..10);
    all_found(0, 100..110);
    assert!(call(&hosts, 1, "GET", 0..20).iter().all(|reply| *reply == true));

    // Without its network, the first host doesn't even refuse connections.
    hosts.ip(0, "link set to1 down");
    let sent = Watch::start();
    let replies = call(&hosts, 1, "EXISTS", 20..40);
    sent.within(Duration::from_secs(1), "misses while the sibling is unreachable");
    assert!(replies.iter().all(|reply| reply == ":0"), "{replies:?}");
    hosts.ip(0, "link set to1 up");
    all_found(1, 20..30);

    first.crash();
    let sent = Watch::start();
    let replies = call(&hosts, 1, "GET", 0..KEYS);
    sent.within(Duration::from_secs(1), "misses after the sibling crashed");
    assert!(replies[..30].iter().all(|reply| *reply == true), "{replies:?}");
    assert!(replies[30..].iter().all(|reply| reply == "$-1"), "{replies:?}");
}
