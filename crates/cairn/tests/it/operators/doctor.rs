//! `cairn doctor` on a healthy fleet, and with engines that each have one fault.

use std::time::{Duration, SystemTime};

use cairn_testkit::engine::{Engine, Seen};
use cairn_testkit::http::Response;
use cairn_testkit::{eventually_blocking, free_port};
use serde_json::{Value, json};

use crate::operators::{Report, commands};
use crate::support::{Cluster, RoleProcess, run_error, texts};

/// A fault to inject into an engine.
#[derive(Clone, Copy)]
enum Fault {
    Version(&'static str),
    /// A part of the metrics page, and the replacement.
    Metrics(&'static str, &'static str),
    NoMetrics,
    ClockAhead(Duration),
    /// The prompts that the engine tokenizes in another way.
    Tokens(fn(&Value) -> bool),
}

impl Fault {
    /// Changes the response of a healthy engine.
    fn apply(self, request: &Seen, response: &mut Response) {
        match (self, request.path.as_str()) {
            (Self::Version(version), "/version") => response.body = json!({"version": version}).to_string(),
            (Self::Metrics(from, to), "/metrics") => response.body = response.body.replace(from, to),
            (Self::NoMetrics, "/metrics") => response.status = 404.try_into().unwrap(),
            (Self::ClockAhead(ahead), _) => {
                let date = httpdate::fmt_http_date(SystemTime::now() + ahead);
                response.headers.insert("date", date.parse().unwrap());
            }
            (Self::Tokens(differs), "/tokenize") if differs(&request.json()) => {
                response.body = response.body.replace(r#""tokens":["#, r#""tokens":[7,"#);
            }
            _ => {}
        }
    }
}

/// Each fault with the expected check, and a part of what to change.
const FAULTS: [(Fault, &str, &str); 11] = [
    (Fault::Version("0.8.5"), "engine_version", "vLLM 0.9.0"),
    (Fault::NoMetrics, "missing_metric", "--disable-log-stats"),
    (
        Fault::Metrics("vllm:num_requests_waiting", "x"),
        "missing_metric",
        "--disable-log-stats",
    ),
    (
        Fault::Metrics("enable_prefix_caching=\"True\"", "enable_prefix_caching=\"False\""),
        "prefix_caching_off",
        "--enable-prefix-caching",
    ),
    (
        Fault::Metrics("block_size=\"16\"", "block_size=\"32\""),
        "block_size",
        "--block-size 16",
    ),
    (
        Fault::Metrics("hash_algo=\"simulated\"", "hash_algo=\"xxhash\""),
        "block_hashes",
        "--prefix-caching-hash-algo simulated",
    ),
    (
        Fault::ClockAhead(Duration::from_secs(3600)),
        "clock_skew",
        "synchronize",
    ),
    (Fault::Tokens(|_| true), "tokenizer", "--tokenizer"),
    (
        Fault::Tokens(|body| body.get("messages").is_some()),
        "chat_template",
        "--chat-template",
    ),
    (
        Fault::Tokens(|body| body["messages"][0]["content"].is_array()),
        "content_format",
        "--chat-template-content-format",
    ),
    (
        Fault::Tokens(|body| body.get("tools").is_some()),
        "tool_options",
        "--tool-call-parser",
    ),
];

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn healthy_fleet_and_engines_with_one_fault_each() {
    let cluster = Cluster::up(&["--engines", "sim:2", "--routers", "1"]);
    let agents = texts(&cluster.ready["agents"]);
    let (index, router, agents) = (cluster.index(), cluster.router(0), agents.join(","));
    let fleet = ["--index", &index, "--router", &router, "--agent", &agents];
    eventually_blocking("all events have arrived", || {
        let status = cluster.status();
        let mut workers = status["workers"].as_array().unwrap().iter();
        workers.all(|worker| worker["exact"] == true)
    });
    // Routers load tokenizers after startup.
    let healthy = eventually_blocking("the fleet has no finding", || {
        let report = Report::of(&[&fleet[..], &["--probe"]].concat());
        (report.json["findings"] == json!([])).then_some(report)
    });
    assert_eq!(healthy.json["not_checked"], json!([]));
    let checked = json!({"index_nodes": 3, "routers": 1, "agents": 2, "engines": 2});
    assert_eq!((healthy.code, &healthy.json["checked"]), (0, &checked));

    // An engine of the other type without a fault.
    let folder = tempfile::tempdir().unwrap();
    let sglang = "listen = \"127.0.0.1:0\"\nmodel = \"other\"\n[events]\nevent_format = \"sglang-0.5.23\"\n";
    let sglang = RoleProcess::start(folder.path(), "sglang", "engine", sglang);
    let sglang = sglang.ready["http"].as_str().unwrap();
    let dead = format!("http://127.0.0.1:{}", free_port());
    let (runtime, mut faulty) = (tokio::runtime::Runtime::new().unwrap(), Vec::new());
    let upstream = cluster.engine(0).trim_start_matches("http://").parse().unwrap();
    let mut start = |fault: Fault| {
        faulty.push(runtime.block_on(Engine::relaying(upstream, move |seen, reply| fault.apply(seen, reply))));
        faulty.last().unwrap().url()
    };
    let urls = FAULTS.map(|(fault, ..)| start(fault));
    // The version of a source build says nothing about the supported features.
    let built_from_source = start(Fault::Version("0.1.dev123+g4ebd320"));
    let engines = format!("{},{sglang},{built_from_source},{dead}", urls.join(","));
    let report = Report::of(&[&fleet[..], &["--engine", &engines]].concat());
    assert_eq!(report.code, 1);
    for (url, (_, check, change)) in urls.iter().zip(FAULTS) {
        let found = report.at(url);
        assert_eq!(found.len(), 1, "{check}: {found:?} in {}", report.json);
        assert!(found[0].0 == check && found[0].1.contains(change), "{check}: {found:?}");
    }
    assert_eq!(report.at(&dead)[0].0, "unreachable");
    for healthy in [
        sglang,
        &built_from_source,
        &cluster.engine(0),
        &cluster.engine(1),
        &router,
    ] {
        assert!(report.at(healthy).is_empty(), "{healthy}: {}", report.json);
    }
    let findings = report.json["findings"].as_array().unwrap().iter();
    let ranks = findings.map(|finding| {
        ["error", "warning", "note"]
            .iter()
            .position(|name| finding["severity"] == *name)
    });
    assert!(ranks.is_sorted(), "the worst is first");

    let other_seed = "listen = \"127.0.0.1:0\"\nmodel = \"cairn-demo\"\nseed = 2\n";
    let other_seed = RoleProcess::start(folder.path(), "other-seed", "engine", other_seed);
    let other_seed = other_seed.ready["http"].as_str().unwrap();
    let report = Report::of(&[&fleet[..], &["--probe", "--engine", other_seed]].concat());
    assert_eq!(report.code, 0, "without a shared store it costs nothing");
    let found = report.at(other_seed);
    assert!(
        found.len() == 1 && found[0].0 == "hash_seed" && found[0].1.contains("PYTHONHASHSEED"),
        "{found:?}"
    );

    commands::agree(&cluster);
    commands::explain_any_id(&cluster);
    cluster.stop();
}

#[test]
fn wrong_arguments_are_no_findings() {
    for (option, value) in [
        ("--engine", "127.0.0.1:8000"),
        ("--engine-api-key-file", "/nonexistent"),
    ] {
        let error = run_error(&["doctor", option, value]);
        assert!(error.contains(option) && error.contains(value), "{error}");
    }
}

#[test]
fn unreachable_index_is_no_finding() {
    let index = format!("127.0.0.1:{}", free_port());
    let router = format!("http://127.0.0.1:{}", free_port());
    let report = Report::of(&["--index", &index, "--router", &router]);
    assert_eq!((report.code, &report.json["findings"]), (2, &json!([])));
    assert_eq!(
        report.json["not_checked"].as_array().unwrap().len(),
        2,
        "{}",
        report.json
    );
}
