//! `cairn status` and `cairn doctor` report stores whose chunks routers can't credit.

use std::process::Command;

use cairn_blocks::ChunkRule;
use cairn_testkit::resp::{Client, ok};
use cairn_testkit::{eventually_blocking, free_port};
use serde_json::{Value, json};

use crate::support::{CAIRN, RoleProcess, post, run_json};

const MODEL: &str = "cairn-tiny";
const DEFAULT: &str = "chunk=256; hash=builtin";
/// What routers send to engines of this model with the revision `r`. Stored chunks keep their names only while this value stays.
const SALT: &str = "b89fdaf132d00d295647c3fb0eebf24f";

/// An engine, and tiers that the agent follows with the default rule.
struct Fleet {
    index: String,
    router: String,
    agent: String,
    tiers: Vec<String>,
    _processes: Vec<RoleProcess>,
    _directory: tempfile::TempDir,
}

impl Fleet {
    fn start(tiers: usize) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let at = directory.path();
        let address = || format!("127.0.0.1:{}", free_port());
        let (index, engine, router, metrics) = (address(), address(), address(), address());
        let tiers: Vec<String> = (0..tiers).map(|_| address()).collect();
        let mut processes = Vec::new();
        let mut start = |role: &str, config: String| {
            let name = format!("{role}-{}", processes.len());
            processes.push(RoleProcess::start(at, &name, role, &config));
        };
        let (data, timing) = (at.join("index"), "lease_ms = 60000\nfeature_level_delay_s = 0");
        start(
            "index",
            format!("listen = '{index}'\nadvertise = '{index}'\ndata_dir = {data:?}\n{timing}"),
        );
        start("engine", format!("listen = '{engine}'\n[timing]\nspeed = 0.0"));
        let data = at.join("agent");
        let mut agent =
            format!("data_dir = {data:?}\nindex = ['http://{index}']\n[[engine]]\nurl = 'http://{engine}'\n");
        agent += "revision = 'r'\nrevision_only = true\n";
        for tier in &tiers {
            start("tier", format!("listen = '{tier}'\nmemory_mib = 64"));
            agent += &format!("[[store]]\nurl = 'redis://{tier}'\n");
        }
        start("agent", format!("{agent}[metrics]\nlisten = '{metrics}'"));
        start("router", format!("listen = '{router}'\nindex = ['http://{index}']"));
        Self {
            index,
            router: format!("http://{router}"),
            agent: metrics,
            tiers,
            _processes: processes,
            _directory: directory,
        }
    }

    /// Stores the chunks of a prompt under LMCache's keys: the LMCache server's for `blake3`, otherwise the pairs of
    /// `redis://` in an engine's process.
    fn store(&self, tier: usize, rule: &str, prompt: &[u32]) {
        let mut client = Client::connect(self.tiers[tier].parse().unwrap());
        client.words("PING");
        Self::store_with(client, rule, &["kv_bytes", "metadata"], prompt);
    }

    fn store_with(mut client: Client, rule: &str, suffixes: &[&str], prompt: &[u32]) -> Client {
        for hash in rule.parse::<ChunkRule>().unwrap().hashes(prompt) {
            let keys = match rule.contains("blake3") {
                true => vec![format!("{MODEL}@01000100@0@{hash:016x}{:048}@{SALT}", 0)],
                false => Vec::from_iter(suffixes.iter().map(|end| format!("{MODEL}@1@0@{hash:x}@bfloat16{end}"))),
            };
            for key in keys {
                assert_eq!(client.call(&[b"SET", key.as_bytes(), b"v"]), ok());
            }
        }
        client
    }

    fn send(&self, path: &str, prompt: &[u32], salt: Option<&str>) -> Value {
        let body = json!({"model": MODEL, "prompt": prompt, "max_tokens": 1, "cache_salt": salt});
        post(&format!("{}{path}", self.router), &body).1
    }

    /// Whether `cairn status` shows these states for the tiers.
    fn shows(&self, states: &[&str]) -> Result<(), Value> {
        let mut status = run_json(&["status", "--json", "--index", &self.index]);
        let is_equal = self.tiers.iter().zip(states).all(|(tier, state)| {
            let mut stores = status["stores"].as_array().unwrap().iter();
            stores.any(|store| {
                store["store"].to_string().contains(tier) && store["reason"].as_str().unwrap_or("exact") == *state
            })
        });
        is_equal.then_some(()).ok_or(status["stores"].take())
    }

    /// Whether one finding of `cairn doctor` has all these words.
    fn finds(&self, words: &[&str]) -> Result<(), Value> {
        self.finds_with(&[], words)
    }

    fn finds_with(&self, more: &[&str], words: &[&str]) -> Result<(), Value> {
        let args = ["doctor", "--json", "--index", &self.index, "--router", &self.router];
        let report: Value =
            serde_json::from_slice(&Command::new(CAIRN).args(args).args(more).output().unwrap().stdout).unwrap();
        let mut findings = report["findings"].as_array().unwrap().iter().map(Value::to_string);
        let is_found = findings.any(|finding| words.iter().all(|word| finding.contains(word)));
        is_found.then_some(()).ok_or(report)
    }
}

fn prompt(number: u32) -> Vec<u32> {
    (0..600).map(|at| 10 + (number + at * 7) % 3_900).collect()
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn other_rules_are_named_and_salted_requests_rejected() {
    let rules = [
        DEFAULT,
        "chunk=128; hash=builtin; seed=42",
        "chunk=256; hash=sha256_cbor",
        "chunk=512; hash=blake3",
    ];
    let fleet = Fleet::start(rules.len());
    for (tier, rule) in rules.iter().enumerate() {
        fleet.store(tier, rule, &prompt(0));
    }
    eventually_blocking("the wrong rules in the status", || {
        fleet.send("/cairn/explain", &prompt(0), None);
        fleet.shows(&["exact", "mismatch", "mismatch", "mismatch"])
    });
    for (tier, rule) in fleet.tiers.iter().zip(rules).skip(1) {
        fleet.finds(&["store_chunks", tier, rule]).unwrap();
    }
    let salted = fleet.send("/v1/completions", &prompt(0), Some("tenant"));
    assert_eq!(salted["error"]["code"], "salt_ignored", "{salted}");
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn unknown_rule_is_a_mismatch_until_engines_are_corrected() {
    let (fleet, mut number) = (Fleet::start(1), 0);
    let mut serve_until = |rule, state| {
        eventually_blocking(state, || {
            number += 1;
            fleet.send("/v1/completions", &prompt(number), None);
            fleet.store(0, rule, &prompt(number));
            fleet.shows(&[state])
        })
    };
    serve_until("chunk=256; hash=builtin; seed=918273", "mismatch");
    fleet.finds(&["store_chunks", "PYTHONHASHSEED"]).unwrap();
    serve_until(DEFAULT, "exact");
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn chunks_of_servers_and_engines_are_credited_by_default() {
    for (number, rule) in (0..).zip(["chunk=256; hash=blake3", DEFAULT]) {
        let fleet = Fleet::start(1);
        fleet.store(0, rule, &prompt(number));
        eventually_blocking(rule, || {
            let explained = fleet.send("/cairn/explain", &prompt(number), None);
            (explained["candidates"][0]["cpu_tokens"] == 512)
                .then_some(())
                .ok_or(explained)
        });
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn native_clients_of_a_tier_are_reported_while_connected() {
    let fleet = Fleet::start(1);
    // LMCache's native client sends no handshake.
    let native = || Client::connect(fleet.tiers[0].parse().unwrap());
    let clients = [DEFAULT, "chunk=256; hash=blake3"].map(|rule| Fleet::store_with(native(), rule, &[""], &prompt(0)));
    let ways: [&[&str]; 2] = [&[], &["--agent", &fleet.agent]];
    for way in ways {
        for words in [["tier_resp_url", "error"], ["tier_resp_adapter", "warning"]] {
            eventually_blocking(words[0], || fleet.finds_with(way, &words));
        }
    }
    drop(clients);
    for way in ways {
        eventually_blocking("no finding", || fleet.finds_with(way, &["tier_resp"]).is_err());
    }
}
