//! Invalid input: arguments, configurations, data directories and recorded files must give an error that names the fault and the
//! remedy.

use std::path::Path;

use cairn_testkit::{assert_contains, eventually_blocking, free_port, write_file};

use crate::support::{RoleProcess, cairn, run, run_error, run_json, with_input, words};

/// Starts a role with an invalid configuration, and checks the error.
fn assert_rejected(role: &str, config: &str, parts: &[&str]) {
    let folder = tempfile::tempdir().unwrap();
    let error = run_error(&[role, "--config", &write_file(&folder, "config.toml", config)]);
    parts.iter().for_each(|part| assert_contains!(error, part));
}

fn index_config(folder: &Path, cluster: &str, id: u64, port: u16) -> String {
    format!(
        "cluster = \"{cluster}\"\nnode_id = {id}\nlisten = \"127.0.0.1:{port}\"\ndata_dir = \"{}\"\n",
        folder.join("data").display()
    )
}

fn index_node(folder: &Path, name: &str, cluster: &str, id: u64, port: u16) -> Result<RoleProcess, String> {
    RoleProcess::try_start(folder, name, "index", &index_config(folder, cluster, id, port))
}

#[test]
fn invalid_config_error_names_the_key() {
    assert_rejected(
        "index",
        "clutser = \"x\"\n",
        &["line 1", "clutser", "did you mean `cluster`", "--print-config"],
    );
    assert_rejected(
        "router",
        "cluster_token_file = \"/t\"\n",
        &["line 1", "cluster_token_file", "under [security]"],
    );
    assert_rejected(
        "agent",
        "[telemetry]\ndata_dir = \"x\"\n",
        &["line 2", "data_dir", "above the first [section]"],
    );
    assert_rejected("agent", "data_dir = 7\n", &["data_dir", "--print-config"]);
    assert_rejected("router", "listen = \"here\"\n", &["listen", "here"]);
    assert_rejected("engine", "[cache]\nblock_size = 0\n", &["block_size"]);
    assert_rejected("tier", "memory_mib = 1\n", &["memory_mib"]);
    assert_rejected("router", "this is not toml", &["--print-config"]);
}

#[test]
fn duplicate_node_id_error_names_both_addresses() {
    let config = "node_id = 1\n[[initial_members]]\nid = 1\naddress = \"127.0.0.1:7401\"\n[[initial_members]]\nid = 1\naddress = \"127.0.0.1:7402\"\n";
    assert_rejected("index", config, &["id 1", "twice", "7401", "7402"]);
}

#[test]
fn non_loopback_listen_requires_token_and_tls() {
    for (role, config) in [
        ("index", "listen = \"0.0.0.0:0\"\n"),
        ("router", "listen = \"0.0.0.0:0\"\n"),
        ("agent", "[metrics]\nlisten = \"0.0.0.0:0\"\n"),
        ("engine", "listen = \"0.0.0.0:0\"\n"),
    ] {
        assert_rejected(role, config, &["127.0.0.1", "cluster_token_file", "tls_cert_file"]);
    }
    assert_rejected("tier", "listen = \"0.0.0.0:0\"\n", &["127.0.0.1", "password_file"]);
}

#[test]
fn configuration_and_trace_can_come_from_standard_input() {
    let piped = |args: &[&str], input: &[u8]| {
        let output = with_input(&mut cairn(args), input);
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    };
    // As Windows PowerShell writes it.
    let config: Vec<u8> = "\u{feff}memory_mib = 1\r\n"
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    assert_contains!(piped(&["tier", "--config", "-"], &config), "memory_mib: is 1");
    let trace = b"time_ms,prompt_tokens,completion_tokens\n0,100,5\n40,200,5\n";
    let replay = ["replay", "--trace", "-", "--policies", "kv", "--seeds", "1"];
    assert_contains!(
        piped(&replay, trace),
        "standard input (table): 2 requests",
        "300 prompt tokens"
    );
}

#[test]
fn result_that_cant_be_written_is_an_error() {
    for args in [["router", "--print-config"], ["completions", "bash"]] {
        let full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
        let output = cairn(&args).stdout(full).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{args:?}");
        assert_contains!(
            String::from_utf8_lossy(&output.stderr),
            "standard output",
            "incomplete",
            "No space left"
        );
    }
}

#[test]
fn invalid_argument_errors_name_the_remedy() {
    let check = |line, parts: &[&str]| {
        let error = run_error(&words(line, &[]));
        parts.iter().for_each(|part| assert_contains!(error, part));
    };
    check("explain", &["--body", "--request", "--last"]);
    check("up --policy fastest", &["fastest", "least-requests"]);
    check("up --tokenizer /nonexistent", &["/nonexistent", "tokenizer.json"]);
    check(
        "policy pool prefix:prefix_length=8192",
        &["parameters", "[[pool]]", "options"],
    );
    check("index --config /nonexistent/cairn.toml", &["/nonexistent/cairn.toml"]);
    check("up --engines four", &["sim:N", "--engine URL"]);
    check("up --index-nodes 2", &["majority"]);
    check("status --index 127.0.0.1:1", &["127.0.0.1:1", "--index"]);
    check("explain --router http://127.0.0.1:1 --last", &["127.0.0.1:1"]);
    let error = run_error(&["up", "--engine", "not a url", "--port", "0"]);
    assert_contains!(error, "not a url", "http://host:port");
}

/// An engine without models that requires the API key `the-key`.
fn engine_with_key() -> String {
    use std::io::{Read, Write};
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut request = [0; 4096];
            let length = stream.read(&mut request).unwrap_or(0);
            let (status, body) = match String::from_utf8_lossy(&request[..length]).contains("Bearer the-key") {
                true => ("200 OK", r#"{"data":[]}"#),
                // vLLM's response to a request without its key.
                false => ("401 Unauthorized", r#"{"error":"Unauthorized"}"#),
            };
            let head = format!("HTTP/1.1 {status}\r\ncontent-type: application/json\r\nconnection: close\r\n");
            let _ = write!(stream, "{head}content-length: {}\r\n\r\n{body}", body.len());
        }
    });
    url
}

#[test]
fn calibrate_sends_the_key_of_an_engine() {
    let url = engine_with_key();
    assert_contains!(run_error(&["calibrate", "--engine", &url]), "--engine-api-key-file");
    let folder = tempfile::tempdir().unwrap();
    let file = write_file(&folder, "key", "the-key\n");
    let with_key = ["calibrate", "--engine", &url, "--engine-api-key-file", &file];
    assert_contains!(run_error(&with_key), "lists no model");
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn up_names_the_missing_key_of_an_engine() {
    let url = engine_with_key();
    let error = run_error(&words("up --port 0 --index-nodes 1 --routers 1 --engine", &[&url]));
    assert_contains!(error, &url, "API key", "--engine-api-key-file");
}

#[test]
fn port_in_use_error_names_the_remedy() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    assert_contains!(run_error(&["up", "--port", &port]), &port, "--port");
    assert_rejected(
        "router",
        &format!("listen = \"127.0.0.1:{port}\"\n"),
        &[&port, "in use"],
    );
}

#[test]
fn data_of_another_cluster_or_node_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let (port, other) = (free_port(), free_port());
    let node = index_node(folder.path(), "first", "one", 1, port).unwrap();
    assert!(node.stop().success());
    let error = index_node(folder.path(), "second", "two", 1, other);
    assert_contains!(error.err().unwrap(), "one", "two");
    let error = index_node(folder.path(), "third", "one", 9, other);
    assert_contains!(error.err().unwrap(), "9", "1");
    let again = index_node(folder.path(), "fourth", "one", 1, port).unwrap();
    assert!(again.stop().success(), "the node itself can't open its data any more");
}

#[test]
fn locked_or_unusable_data_directory_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let (port, other) = (free_port(), free_port());
    let node = index_node(folder.path(), "first", "one", 1, port).unwrap();
    let error = index_node(folder.path(), "second", "one", 1, other);
    assert_contains!(error.err().unwrap(), "data");
    assert!(node.stop().success());
    let file = folder.path().join("a-file");
    std::fs::write(&file, "not a directory").unwrap();
    let config = format!(
        "listen = \"127.0.0.1:{other}\"\ndata_dir = \"{}\"\n",
        file.join("data").display()
    );
    assert_contains!(
        RoleProcess::try_start(folder.path(), "third", "index", &config)
            .err()
            .unwrap(),
        "a-file"
    );
}

#[test]
fn requests_without_cluster_token_are_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let token = write_file(&folder, "token", "a-cluster-token-of-more-than-32-characters\n");
    let port = free_port();
    let security = format!("[security]\ncluster_token_file = {token:?}\n");
    let config = index_config(folder.path(), "one", 1, port) + &security;
    let node = RoleProcess::start(folder.path(), "node", "index", &config);
    let address = format!("127.0.0.1:{port}");
    let error = run_error(&["status", "--index", &address]);
    assert_contains!(error, "token");
    let status = eventually_blocking("the node replies to a request with the token", || {
        let status = run_json(&["status", "--json", "--index", &address, "--cluster-token-file", &token]);
        (status["leader"] == 1).then_some(status)
    });
    assert_eq!(status["cluster"], "one");
    assert!(!node.logged().contains("a-cluster-token"), "the log contains the token");
    assert!(node.stop().success());
}

/// Decision records of a router with three workers, as `/cairn/decisions` returns them.
fn decisions(number: u64) -> Vec<serde_json::Value> {
    use cairn_routing::{
        Action, Micros, RequestEvent, RequestFacts, Reuse, RouterName, Routing, RoutingConfig, WorkerEvent, WorkerFacts,
    };
    let mut routing = Routing::new(RoutingConfig {
        router: RouterName("r".into()),
        boot: 1,
        seed: 7,
        identity_seed: 7,
    })
    .unwrap();
    for id in (0..3).map(cairn_index::WorkerId) {
        routing.handle_worker(Micros(0), id, WorkerEvent::Facts(WorkerFacts::new(id, "p")));
    }
    let request = RequestFacts {
        pool: "p",
        prompt_tokens: 4_000,
        block_tokens: 16,
        ..RequestFacts::default()
    };
    let reuse = |worker: cairn_index::WorkerId| Reuse {
        gpu: 800 * worker.0,
        ..Reuse::default()
    };
    let mut made = Vec::new();
    for at in 0..number {
        let now = Micros::from_ms(at);
        // The reservations are never released, so that the records contain every term of the cost model.
        let Action::Send(sent) = routing.handle_request(now, &request, &reuse, RequestEvent::Light) else {
            panic!("no worker was chosen")
        };
        made.push(serde_json::to_value(routing.status(now).record(&sent.decision, &request)).unwrap());
    }
    made
}

#[test]
fn replay_verify_reports_a_changed_decision() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("decisions.jsonl");
    let mut records = decisions(40);
    let lines = |records: &[serde_json::Value]| records.iter().map(|r| format!("{r}\n")).collect::<String>();
    // As PowerShell saves a page.
    let saved = format!("\u{feff}{}", lines(&records));
    std::fs::write(
        &file,
        saved.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>(),
    )
    .unwrap();
    let verify = ["replay", "--verify", file.to_str().unwrap()];
    assert_contains!(run(&verify), "40 decisions");
    let chosen = records[31]["chosen"].as_u64().unwrap();
    records[31]["chosen"] = ((chosen + 1) % 3).into();
    std::fs::write(&file, lines(&records)).unwrap();
    let error = run_error(&verify);
    assert_contains!(error, "1 of 40", "decision 32");
    std::fs::write(&file, "{\"record\":{\"version\":17}}\n").unwrap();
    assert_contains!(
        run_error(&verify),
        "decision 1",
        "version 17",
        "the release that wrote it"
    );
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn replay_advise_reports_limits_and_best_parameters() {
    let replay = "replay --trace synthetic:sagemaker-8k --requests 150 --engines 3 --model reference --threads 1";
    let printed = run(&words(replay, &["--advise", "--json"]));
    let advice: serde_json::Value = serde_json::from_str(&printed).unwrap();
    assert_eq!(
        (advice["requests"].as_u64(), advice["advice"].as_array().unwrap().len()),
        (Some(150), 5)
    );
    let of = |name: &str| advice["prefix"][name].as_u64().unwrap();
    assert!((1_024..=65_536).contains(&of("prefix_length")) && (1..=1_024).contains(&of("concurrency_threshold")));
    assert!(advice["now"]["hit"].as_f64().unwrap() <= advice["oracle_hit"].as_f64().unwrap() + 1e-9);
    assert_contains!(printed, "for the first time", "PrefixLength", "one more engine");
}
