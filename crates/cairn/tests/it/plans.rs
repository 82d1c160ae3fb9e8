//! Plans for traffic with a peak, and `cairn up` with the advised settings.

use std::fmt::Write as _;

use cairn_testkit::{assert_contains, eventually_blocking};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::{Cluster, get_json, items, run, run_error, words};

/// Slow engines, which keep the traces small. An engine serves a prompt of 1,000 tokens in about 4 s.
const COSTS: &str = r#"{"step_base_s": 0.2, "prefill_token_s": 0.0033, "prefill_pair_s": 0, "decode_sequence_s": 0.001,
    "decode_context_s": 0, "tokens": 40000}"#;

/// A trace with its engines.
struct Traffic(TempDir);

impl Traffic {
    /// `rate` gives the requests per second for each minute.
    fn new(minutes: u32, rate: impl Fn(u32) -> f64) -> Self {
        let (folder, mut rows, mut at) = (tempfile::tempdir().unwrap(), String::new(), 0.0);
        while at < f64::from(minutes * 60) {
            writeln!(rows, "{at:.3},1000,2").unwrap();
            at += 1.0 / rate((at / 60.0) as u32);
        }
        std::fs::write(
            folder.path().join("t.csv"),
            format!("time_s,prompt_tokens,completion_tokens\n{rows}"),
        )
        .unwrap();
        std::fs::write(folder.path().join("costs.json"), COSTS).unwrap();
        Self(folder)
    }

    /// Two hours, in which five minutes have most of the load.
    fn with_peak() -> Self {
        Self::new(120, |minute| if (50..55).contains(&minute) { 2.0 } else { 0.4 })
    }

    fn file(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn replay(&self, options: &str) -> String {
        let (trace, costs) = (self.file("t.csv"), self.file("costs.json"));
        let line = format!("replay --seeds 1 --block-size 512 --slo-ttft 12s {options} --trace");
        run(&words(&line, &[&trace, "--timing", &costs]))
    }

    fn json(&self, options: &str) -> Value {
        serde_json::from_str(&self.replay(&format!("--json {options}"))).unwrap()
    }
}

fn engines(need: &Value) -> u64 {
    need["engines"].as_u64().unwrap()
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn day_leads_with_the_fleet_of_its_peak() {
    let (day, options) = (Traffic::with_peak(), "--policies least-requests --target-share 0.8");
    let report = day.json(options);
    let (whole, peak) = (&report["sizing"][0], &report["peak"]["sizing"][0]);
    assert!(engines(whole) < engines(peak), "{report}");
    assert_eq!(report["engines_needed"]["least-requests"], whole["engines"]);
    assert!(
        (peak["period"]["from_s"].as_f64().unwrap() - 3_000.0).abs() < 5.0,
        "{peak}"
    );
    assert_contains!(report["doubts"].to_string(), "too few for the busiest 5 minutes");
    assert_contains!(
        day.replay(options),
        &format!("least-requests needs {} engines", engines(peak))
    );

    // The number for all requests is the smallest that serves the whole trace, and the number for the peak matches the
    // peak's load.
    let run = |engines: u64| day.json(&format!("{options} --no-sizing --engines {engines}"))["runs"][0].take();
    let [fewer, found] = [engines(whole) - 1, engines(whole)].map(run);
    assert!(
        fewer["goodput"]["request_share"].as_f64() < Some(0.8) || fewer["ttft_ms"]["p99"].as_f64() > Some(6.0 * 12e3)
    );
    assert_eq!(found["goodput"]["request_share"], whole["share"]);
    let even = Traffic::new(30, |_| 2.0).json(options);
    assert!(even["peak"].is_null());
    assert_eq!(engines(&even["sizing"][0]), engines(peak));
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn plan_has_gpus_money_and_the_need_over_time() {
    let day = Traffic::with_peak();
    let page = day.file("plan.html");
    let report = day.json(&format!(
        "--advise --no-queue --target-share 0.8 --gpus-per-engine 4 --gpu-price <b>2.5 --html {page}"
    ));
    let (plan, page) = (&report["plan"], std::fs::read_to_string(page).unwrap());
    let (best, over_time) = (&plan["peak"]["best"], &plan["peak"]["over_time"]);
    assert!(engines(&plan["best"]) < engines(best) && plan["settings"]["engines"] == plan["best"]["engines"]);
    assert_eq!(best["gpus"], engines(best) * 4);
    assert_eq!(best["monthly_cost"], engines(best) as f64 * 4.0 * 2.5 * 730.0);
    assert_contains!(
        plan["verdict"].as_str().unwrap(),
        &format!("needs {} engines", engines(best)),
        "GPUs, for <b>"
    );

    let needs: Vec<u64> = items(&over_time["steps"]).map(engines).collect();
    assert_eq!(needs.iter().max(), Some(&engines(best)));
    assert!(needs[2] == 2 && needs[20] == 2, "{needs:?}");
    assert!(
        over_time["autoscaling"]["saved_share"].as_f64() > Some(0.1),
        "{over_time}"
    );
    assert_contains!(
        page,
        "Made on 20",
        "GPUs, for &lt;b&gt;",
        "Need over time",
        "Autoscaling would save"
    );
    assert!(!page.contains("<b>"));

    for plan in [plan, &plan["peak"]] {
        let equals = items(&plan["choices"]).filter(|choice| choice["engines"] == plan["best"]["engines"]);
        assert!(
            equals
                .into_iter()
                .all(|choice| choice["share"].as_f64() < plan["best"]["share"].as_f64().map(|share| share + 0.02))
        );
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn hopeless_fleets_are_given_up() {
    let report = Traffic::new(20, |_| 4.0).json("--policies kv --engines 2");
    let need = &report["sizing"][0];
    let complete: Vec<u64> = items(&need["points"]).map(engines).collect();
    assert!(items(&need["given_up"]).any(|size| size == 3), "{need}");
    assert!(
        complete.contains(&2) && !complete.contains(&3) && engines(need) == 14,
        "{need}"
    );
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn large_trace_is_simulated_only_in_parts() {
    let traffic = Traffic::new(3_000, |minute| if minute / 60 == 30 { 0.9 } else { 0.3 });
    let report = traffic.json("--advise --no-sizing --peak-only");
    assert_contains!(report["doubts"].to_string(), "busiest 15 minutes", "--peak-only");
    let busy = report["now"]["utilisation"].as_f64().unwrap();
    assert!((0.38..0.46).contains(&busy), "{busy}");
}

fn roles(cluster: &Cluster, engines: &[String]) -> Vec<Value> {
    let status = get_json(&format!("{}/cairn/status", cluster.router(0)));
    let role = |url: &String| {
        items(&status["workers"])
            .find(|worker| worker["engine_url"] == **url)
            .unwrap()["role"]
            .clone()
    };
    engines.iter().map(role).collect()
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn up_applies_roles_of_options_and_of_the_routers_file() {
    let first = Cluster::small(&words("--engines sim:2 --role prefill --role decode", &[]));
    let urls = [first.engine(0), first.engine(1)];
    assert_eq!(roles(&first, &urls), ["prefill", "decode"]);

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("router.toml");
    let tables = format!(
        "[[engine]]\nurl = '{}'\nrole = 'decode'\n[[engine]]\nurl = '{}'\nrole = 'prefill'",
        urls[0], urls[1]
    );
    std::fs::write(&file, tables).unwrap();
    let second = Cluster::small(&[
        "--engine",
        &urls[0],
        "--engine",
        &urls[1],
        "--router-config",
        file.to_str().unwrap(),
    ]);
    assert_eq!(roles(&second, &urls), ["decode", "prefill"]);

    for (options, cause) in [
        ("--role prefill --role decode", "once for each"),
        ("--role prefill", "none would answer"),
        ("--store 127.0.0.1:1", "redis://"),
    ] {
        assert_contains!(
            run_error(&words(&format!("up --port 0 --engines sim:3 {options}"), &[])),
            cause
        );
    }
}

#[test]
fn up_tells_an_agent_of_each_store() {
    // The agent lists a store also while nothing listens there.
    let port = cairn_net::HeldPort::hold(0).unwrap();
    let url = format!("redis://127.0.0.1:{}", port.port());
    let cluster = Cluster::small(&["--engines", "sim:1", "--store", &url]);
    let agent = cluster.ready["agents"][0]
        .as_str()
        .unwrap()
        .trim_start_matches("http://");
    eventually_blocking("the agent has the store", || {
        get_json(&format!("http://{agent}/status"))
            .to_string()
            .contains(&url)
            .then_some(())
    });
}
