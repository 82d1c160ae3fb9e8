//! Ways to run engines: on several hosts, and behind vLLM's external load balancer.

use std::path::Path;
use std::time::Duration;

use cairn_testkit::eventually_blocking;
use serde_json::{Value, json};

use crate::support::hosts::Hosts;
use crate::support::secrets::Secrets;
use crate::support::{self, chat, post, prose, roles, run_json, words};

/// An engine that serves other hosts, which need the cluster's token as the API key.
fn open_engine(secrets: &Secrets, events: &str) -> String {
    format!(
        "allow_remote = true\nlisten = \"0.0.0.0:8000\"\nmodel = \"cairn-demo\"\n[timing]\nspeed = 0.0\n\
         [events]\nendpoint = \"tcp://*:5557\"\n{events}\n[security]\ncluster_token_file = {:?}\n",
        secrets.token
    )
}

/// The rest of the configuration of an agent whose engine has an API key.
fn with_key(secrets: &Secrets) -> String {
    format!("api_key_file = {:?}\n{}", secrets.token, secrets.section)
}

/// An agent with one engine.
fn agent(folder: &Path, index: &str, engine: &str, more: &str) -> String {
    format!("data_dir = {folder:?}\nindex = [\"{index}\"]\n[[engine]]\nurl = \"{engine}\"\n{more}")
}

/// The workers in `cairn status`, called on the host of the index.
fn workers(hosts: &Hosts, secrets: &Secrets) -> Vec<Value> {
    let args = words("status --json --index 127.0.0.1:7400", &secrets.options());
    let output = hosts.output(0, support::CAIRN, &args);
    let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    status["workers"].as_array().cloned().unwrap_or_default()
}

fn index(folder: &Path, secrets: &Secrets) -> String {
    let data = folder.join("index");
    format!(
        "cluster = \"hosts\"\nlisten = \"0.0.0.0:7400\"\nadvertise = \"10.77.1.1:7400\"\ndata_dir = {data:?}\n{}",
        secrets.section
    )
}

#[test]
#[ignore = "needs root and network namespaces"]
fn engines_on_several_hosts_are_found_at_their_own_addresses_needs_netns() {
    let mut hosts = Hosts::create("addresses", 4);
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let secrets = Secrets::create(at, &["localhost", "127.0.0.1", "10.77.1.1", "10.77.2.1", "10.77.3.1"]);
    hosts.curl_options = secrets.curl_options();
    let _index = hosts.start(0, at, "index", "index", &index(at, &secrets));
    let mut processes = Vec::new();
    // The documented configuration of a GPU host, the same on all.
    let start_agent = |host: usize| {
        let index = format!("https://10.77.{host}.1:7400");
        let config = agent(
            &at.join(format!("agent-{host}")),
            &index,
            "http://127.0.0.1:8000",
            &with_key(&secrets),
        );
        hosts.start(host, at, &format!("agent-{host}"), "agent", &config)
    };
    for host in [1, 2] {
        processes.push(hosts.start(
            host,
            at,
            &format!("engine-{host}"),
            "engine",
            &open_engine(&secrets, ""),
        ));
        processes.push(start_agent(host));
    }
    // This engine listens on loopback only, so no other host can reach the engine.
    let closed = "listen = \"127.0.0.1:8000\"\nmodel = \"cairn-demo\"\n";
    processes.push(hosts.start(3, at, "engine-3", "engine", closed));
    let third = start_agent(3);
    let expected = [
        "http://10.77.1.2:8000",
        "http://10.77.2.2:8000",
        "http://127.0.0.1:8000",
    ];
    eventually_blocking("all workers are exact", || {
        let workers = workers(&hosts, &secrets);
        let mut exact: Vec<&str> = workers
            .iter()
            .filter(|worker| worker["exact"] == true)
            .filter_map(|worker| worker["engine_url"].as_str())
            .collect();
        exact.sort_unstable();
        exact == expected
    });
    eventually_blocking("the third agent warns", || {
        let log = third.logged();
        log.contains("listens on loopback only") && log.contains("--host 0.0.0.0")
    });

    let router = format!(
        "listen = \"127.0.0.1:8080\"\nindex = [\"https://127.0.0.1:7400\"]\npolicy = \"round-robin\"\n\
         engine_api_key_file = {:?}\n{}",
        secrets.token, secrets.section
    );
    let _router = hosts.start(0, at, "router", "router", &router);
    eventually_blocking("the router reaches both engines", || {
        let status = hosts.json(0, "https://127.0.0.1:8080/cairn/status", None)?;
        let workers = status["workers"].as_array()?;
        (workers.iter().filter(|worker| worker["eligible"] == true).count() == 2).then_some(())
    });
    for seed in 0..4 {
        let body = chat("system", &prose(seed, 50), false);
        let response = hosts.json(0, "https://127.0.0.1:8080/v1/chat/completions", Some(&body));
        assert!(response.is_some_and(|response| response["choices"][0]["message"]["content"].is_string()));
    }
}

#[test]
#[ignore = "needs root and network namespaces"]
fn engine_is_followed_again_after_its_host_vanished_needs_netns() {
    let mut hosts = Hosts::create("vanished", 2);
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let secrets = Secrets::create(at, &["localhost", "127.0.0.1"]);
    hosts.curl_options = secrets.curl_options();
    let _index = hosts.start(0, at, "index", "index", &index(at, &secrets));
    // Without a replay socket, the agent depends on the connection to the event socket.
    let engine = open_engine(&secrets, "replay_endpoint = \"\"");
    let before = hosts.start(1, at, "engine", "engine", &engine);
    let config = agent(
        &at.join("agent"),
        "https://127.0.0.1:7400",
        "http://10.77.1.2:8000",
        &with_key(&secrets),
    );
    let _agent = hosts.start(0, at, "agent", "agent", &config);
    let blocks = || {
        workers(&hosts, &secrets)
            .first()
            .and_then(|worker| worker["blocks"]["gpu"].as_u64())
    };
    let mut seed = 0;
    let mut has_new_blocks = || {
        seed += 1;
        let before = blocks()?;
        let body = json!({"model": "cairn-demo", "prompt": prose(seed, 200), "max_tokens": 1});
        hosts.json(1, "http://127.0.0.1:8000/v1/completions", Some(&body))?;
        std::thread::sleep(Duration::from_millis(300));
        (blocks()? > before).then_some(())
    };
    eventually_blocking("the engine's blocks are in the index", &mut has_new_blocks);
    // The host loses power: nobody closes the connections.
    hosts.ip(1, "link set eth0 down");
    before.crash();
    let _after = hosts.start(1, at, "engine", "engine", &engine);
    eventually_blocking("the worker is shown as unreachable", || {
        (workers(&hosts, &secrets).first()?["reason"] == "unreachable").then_some(())
    });
    hosts.ip(1, "link set eth0 up");
    eventually_blocking("the new engine's blocks are in the index", has_new_blocks);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn ranks_behind_an_external_load_balancer_get_the_requests_that_they_accept() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let [(_first, first), (last, second)] = [0, 1].map(|rank| {
        let config = format!("first_rank = {rank}\n[timing]\nspeed = 0.0\n");
        roles::engine(at, &format!("engine-{rank}"), &config)
    });
    let (_roles, index) = roles::index(at, &[(&first, "both"), (&second, "both")], "");
    let (_router, router) = roles::router(at, 2, &format!("index = [\"{index}\"]\npolicy = \"round-robin\"\n"));
    // vLLM numbers the ranks of each API server from 0 in requests, and rejects other numbers.
    for seed in 0..6 {
        let (status, response) = post(
            &format!("{router}/v1/chat/completions"),
            &chat("system", &prose(seed, 50), false),
        );
        assert_eq!(status, 200, "{response}");
    }

    last.crash();
    eventually_blocking("the dead engine is shown as unreachable", || {
        let status = run_json(&["status", "--json", "--index", &index]);
        let workers = status["workers"].as_array()?;
        let unreachable = workers
            .iter()
            .filter(|worker| worker["reason"] == "unreachable")
            .count();
        let exact = workers.iter().filter(|worker| worker["exact"] == true).count();
        (unreachable == 1 && exact == 1).then_some(())
    });
}
