//! `cairn up --load` and `cairn bench chat`.

use std::path::Path;

use cairn_testkit::{assert_contains, eventually_blocking};
use serde_json::Value;

use crate::support::{self, Cluster, items, metric_at, words};

fn config(cluster: &Cluster, name: &str) -> toml::Table {
    let file = Path::new(cluster.ready["data"].as_str().unwrap()).join(format!("config/{name}.toml"));
    std::fs::read_to_string(file).unwrap().parse().unwrap()
}

/// The value of an option of the printed trial.
fn trial_option(cluster: &Cluster, option: &str) -> String {
    let trial = cluster.ready["load"]["trial"].as_str().unwrap();
    let mut words = trial.split(' ').skip_while(|word| *word != option);
    words.nth(1).unwrap().to_owned()
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn load_runs_and_kv_wins_its_trial_in_a_replay() {
    let cluster = Cluster::up(&["--load", "--index-nodes", "1"]);
    let trial = cluster.ready["load"]["trial"].as_str().unwrap();
    for i in 0..2 {
        assert_contains!(trial, &format!("--router {} ", cluster.router(i)));
        let router = cluster.router(i);
        eventually_blocking("the router has judged requests, and later turns hit the cache", || {
            let sum = |name| metric_at(&router, name);
            (sum("cairn_router_target_requests_total") > 0.0 && sum("cairn_router_cached_tokens_total") > 800.0)
                .then_some(())
        });
    }
    let (engine, folder) = (config(&cluster, "engine-1"), tempfile::tempdir().unwrap());
    let [against, spare, ttft, tpot] =
        ["--against", "--spare", "--slo-ttft", "--slo-tpot"].map(|option| trial_option(&cluster, option));
    let (rate, engines) = (
        cluster.ready["load"]["rate"].to_string(),
        items(&cluster.ready["engines"]).len(),
    );
    cluster.stop();

    let [trace, costs] = ["trace.jsonl", "costs.json"].map(|name| folder.path().join(name).display().to_string());
    std::fs::write(&costs, serde_json::to_string(&engine["timing"]["custom"]).unwrap()).unwrap();
    support::run(&words(
        "bench chat --duration 4m --rate",
        &[&rate, "--write-trace", &trace],
    ));
    let capacity = engine["cache"]["gpu_blocks"].as_integer().unwrap() * 16;
    let attainment = |policy: &str, engines: usize| {
        let replay = format!(
            "replay --json --no-sizing --seeds 1 --routers 2 --policies {policy} --engines {engines} --capacity-tokens {capacity} \
             --slo-ttft {ttft} --slo-tpot {tpot} --target-ttft {ttft} --target-tpot {tpot}"
        );
        let report = support::run_json(&words(&replay, &["--trace", &trace, "--timing", &costs]));
        report["runs"][0]["goodput"]["request_share"].as_f64().unwrap()
    };
    assert_eq!((engines, spare.as_str()), (6, "2"));
    let (present, cairn) = (attainment(&against, 6), attainment("kv", 4));
    assert!((0.6..0.92).contains(&present) && cairn > 0.97, "{present} {cairn}");
}

#[test]
fn router_config_keeps_the_slos_that_it_does_not_name() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "[queue]\ntarget_ttft_ms = 1500").unwrap();
    let cluster = Cluster::small(&words(
        "--load --engines sim:1 --router-config",
        &[file.path().to_str().unwrap()],
    ));
    let queue = &config(&cluster, "router-1")["queue"];
    assert_eq!(queue["target_ttft_ms"].as_integer(), Some(1_500));
    assert_eq!(trial_option(&cluster, "--slo-ttft"), "1500ms");
    assert_eq!(
        trial_option(&cluster, "--slo-tpot"),
        format!("{}ms", queue["target_tpot_ms"])
    );
    cluster.stop();
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn running_engines_are_loaded_only_by_bench_chat() {
    let cluster = Cluster::small(&["--engines", "sim:1", "--sim-speed", "0"]);
    let engine = cluster.engine(0);
    let error = support::run_error(&words("up --port 0 --load --engine", &[&engine]));
    assert_contains!(error, "only for simulated engines", "cairn bench chat");

    let chat = |more: &str| -> Value {
        let line = format!("bench chat --json --rate 20 --duration 1s --url {engine} {more}");
        support::run_json(&words(&line, &[]))
    };
    let (easy, hard) = (chat("--slo-ttft 1m"), chat("--slo-ttft 1ms"));
    assert!(easy["requests"].as_u64() > Some(1) && easy["failed"] == 0, "{easy}");
    assert_eq!(easy["within_slos"], easy["requests"]);
    assert!(hard["within_slos"].as_u64() < hard["requests"].as_u64(), "{hard}");
    assert!(
        hard["cached_tokens"].as_u64() > easy["cached_tokens"].as_u64(),
        "{hard}"
    );

    let unknown = words("bench chat --duration 1ms --model none --url", &[&engine]);
    let output = support::cairn(&unknown).output().unwrap();
    assert!(!output.status.success());
    assert_contains!(
        String::from_utf8_lossy(&output.stderr),
        "status 404",
        "all requests failed"
    );
    assert_contains!(
        support::run_error(&words("bench chat --rate 0 --url", &[&engine])),
        "0.01 to 200"
    );
    cluster.stop();
}
