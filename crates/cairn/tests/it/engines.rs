//! Ways to run engines: on several hosts, and behind vLLM's external load balancer.

use crate::support;

use std::path::Path;
use std::time::Duration;

use crate::support::hosts::Hosts;
use crate::support::secrets::Secrets;
use crate::support::{RoleProcess, chat, eventually, eventually_within, free_port, post, prose, run_json};
use serde_json::{Value, json};

/// An engine that serves other hosts. They need the cluster's token as its API key.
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
    let args = [
        "status",
        "--json",
        "--index",
        "127.0.0.1:7400",
        "--cluster-token-file",
        secrets.token.to_str().unwrap(),
        "--tls-ca-file",
        secrets.ca.to_str().unwrap(),
    ];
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
fn engines_on_several_hosts_are_found_at_their_own_addresses() {
    let Some(mut hosts) = Hosts::create("addresses", 4) else {
        return;
    };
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
    // This engine listens on loopback only, so no other host can reach it.
    let closed = "listen = \"127.0.0.1:8000\"\nmodel = \"cairn-demo\"\n";
    processes.push(hosts.start(3, at, "engine-3", "engine", closed));
    let third = start_agent(3);
    let expected = ["http://10.77.1.2:8000", "http://10.77.2.2:8000"];
    eventually("both workers are exact", || {
        let workers = workers(&hosts, &secrets);
        let mut exact: Vec<&str> = workers
            .iter()
            .filter(|worker| worker["exact"] == true)
            .filter_map(|worker| worker["engine_url"].as_str())
            .collect();
        exact.sort_unstable();
        (exact == expected).then_some(())
    });
    eventually("the third agent says why its engine is missing", || {
        let log = std::fs::read_to_string(&third.log).unwrap();
        (log.contains("listens on loopback only") && log.contains("--host 0.0.0.0")).then_some(())
    });
    assert_eq!(workers(&hosts, &secrets).len(), 2);

    let router = format!(
        "listen = \"127.0.0.1:8080\"\nindex = [\"https://127.0.0.1:7400\"]\npolicy = \"round-robin\"\n\
         engine_api_key_file = {:?}\n{}",
        secrets.token, secrets.section
    );
    let _router = hosts.start(0, at, "router", "router", &router);
    eventually("the router reaches both engines", || {
        let status = hosts.json(0, "https://127.0.0.1:8080/cairn/status", None)?;
        let workers = status["workers"].as_array()?;
        (workers.len() == 2 && workers.iter().all(|worker| worker["eligible"] == true)).then_some(())
    });
    for seed in 0..4 {
        let body = chat("system", &prose(seed, 50), false);
        let response = hosts.json(0, "https://127.0.0.1:8080/v1/chat/completions", Some(&body));
        assert!(response.is_some_and(|response| response["choices"][0]["message"]["content"].is_string()));
    }
}

#[test]
fn engine_is_followed_again_after_its_host_vanished() {
    let Some(mut hosts) = Hosts::create("vanished", 2) else {
        return;
    };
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
    eventually("the engine's blocks are in the index", &mut has_new_blocks);
    // The host loses power: nobody closes the connections.
    hosts.ip(1, "link set eth0 down");
    before.crash();
    let _after = hosts.start(1, at, "engine", "engine", &engine);
    eventually("the worker is shown as unreachable", || {
        (workers(&hosts, &secrets).first()?["reason"] == "unreachable").then_some(())
    });
    hosts.ip(1, "link set eth0 up");
    eventually_within(
        "the new engine's blocks are in the index",
        Duration::from_secs(40),
        has_new_blocks,
    );
}

#[test]
fn ranks_behind_an_external_load_balancer_get_the_requests_that_they_accept() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let (index_port, router_port) = (free_port(), free_port());
    let index = format!("http://127.0.0.1:{index_port}");
    let index_config = format!(
        "cluster = \"ranks\"\nlisten = \"127.0.0.1:{index_port}\"\nadvertise = \"127.0.0.1:{index_port}\"\ndata_dir = {:?}\n",
        at.join("index")
    );
    let _index = RoleProcess::start(at, "index", "index", &index_config);
    let mut engines = Vec::new();
    let mut sections = String::new();
    for rank in [0, 1] {
        let port = free_port();
        let config = format!(
            "listen = \"127.0.0.1:{port}\"\nmodel = \"cairn-demo\"\nfirst_rank = {rank}\n[timing]\nspeed = 0.0\n"
        );
        engines.push(RoleProcess::start(at, &format!("engine-{rank}"), "engine", &config));
        if rank == 0 {
            sections = agent(&at.join("agent"), &index, &format!("http://127.0.0.1:{port}"), "");
        } else {
            sections += &format!("[[engine]]\nurl = \"http://127.0.0.1:{port}\"\n");
        }
    }
    let _agent = RoleProcess::start(at, "agent", "agent", &sections);
    let router = format!("listen = \"127.0.0.1:{router_port}\"\nindex = [\"{index}\"]\npolicy = \"round-robin\"\n");
    let _router = RoleProcess::start(at, "router", "router", &router);
    let router = format!("http://127.0.0.1:{router_port}");
    eventually("both workers are eligible", || {
        let status: Value = serde_json::from_str(&support::get(&format!("{router}/cairn/status")).1).ok()?;
        let workers = status["workers"].as_array()?;
        (workers.len() == 2 && workers.iter().all(|worker| worker["eligible"] == true)).then_some(())
    });
    // vLLM numbers the ranks of each API server from 0 in requests, and rejects other numbers.
    for seed in 0..6 {
        let (status, response) = post(
            &format!("{router}/v1/chat/completions"),
            &chat("system", &prose(seed, 50), false),
        );
        assert_eq!(status, 200, "{response}");
    }

    engines.pop().unwrap().crash();
    eventually_within(
        "the dead engine is shown as unreachable",
        Duration::from_secs(10),
        || {
            let status = run_json(&["status", "--json", "--index", &format!("127.0.0.1:{index_port}")]);
            let workers = status["workers"].as_array()?;
            let unreachable = workers
                .iter()
                .filter(|worker| worker["reason"] == "unreachable")
                .count();
            let exact = workers.iter().filter(|worker| worker["exact"] == true).count();
            (unreachable == 1 && exact == 1).then_some(())
        },
    );
}
