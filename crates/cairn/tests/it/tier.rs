//! Tiers on two hosts serve each other's misses.

use std::path::Path;

use cairn_testkit::{eventually_blocking, metric};
use serde_json::{Value, json};

use crate::support::hosts::Hosts;

const PASSWORD: &str = "a-password-for-tests-0123456789ab";
const KEYS: usize = 60;

/// A client for a separate host. Sends the commands of the last argument one after the other, and prints the replies.
/// Values are 100,000 bytes that follow from the key; a GET that returns these bytes prints `true`.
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
#[ignore = "needs root and network namespaces"]
fn lost_host_takes_only_its_own_copies_needs_netns() {
    let hosts = Hosts::create("tier", 2);
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let start = |host: usize| hosts.start(host, at, &format!("tier-{host}"), "tier", &config(at, host));
    let (first, second) = (start(0), start(1));
    // No command waits for a sibling that counts as down.
    let siblings_down = || {
        let url = format!("http://{}/metrics", second.ready["ops"].as_str().unwrap());
        let page = String::from_utf8(hosts.output(1, "curl", &["--silent", &url]).stdout).unwrap();
        metric(&page, "cairn_tier_siblings{state=\"down\"}")
    };
    let all_found = |host, keys: std::ops::Range<usize>| {
        eventually_blocking("the sibling's keys are found", || {
            call(&hosts, host, "EXISTS", keys.clone())
                .iter()
                .all(|reply| reply == ":1")
        });
    };
    assert!(call(&hosts, 0, "SET", 0..KEYS).iter().all(|reply| reply == "+OK"));
    assert!(call(&hosts, 1, "SET", 100..110).iter().all(|reply| reply == "+OK"));
    all_found(1, 0..10);
    all_found(0, 100..110);
    assert!(call(&hosts, 1, "GET", 0..20).iter().all(|reply| *reply == true));

    // Without a network, the first host doesn't even refuse connections.
    hosts.ip(0, "link set to1 down");
    let replies = call(&hosts, 1, "EXISTS", 20..40);
    assert_eq!(siblings_down(), 1.0);
    assert!(replies.iter().all(|reply| reply == ":0"), "{replies:?}");
    hosts.ip(0, "link set to1 up");
    all_found(1, 20..30);

    first.crash();
    let replies = call(&hosts, 1, "GET", 0..KEYS);
    assert_eq!(siblings_down(), 1.0);
    assert!(replies[..30].iter().all(|reply| *reply == true), "{replies:?}");
    assert!(replies[30..].iter().all(|reply| reply == "$-1"), "{replies:?}");
}
