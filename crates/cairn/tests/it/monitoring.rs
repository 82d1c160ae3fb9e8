//! The dashboard and the alert rules in `deploy/`: the metrics exist, a real Prometheus accepts the queries, and a
//! fault fires the matching alert. `docs/metrics.md` lists all metrics.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use cairn_testkit::{Process, eventually_blocking, fixture, free_port};
use serde_json::{Value, json};

use crate::support::{self, Cluster, chat, get, post, prose, roles};

const DASHBOARD: &str = include_str!("../../../../deploy/grafana/cairn.json");
const ALERTS: &str = include_str!("../../../../deploy/prometheus/alerts.yml");
const PROMETHEUS_CONFIG: &str = include_str!("../../../../deploy/prometheus/prometheus.yml");

/// Metrics that only exist after the first event, or with TLS: name, where the metric is registered, and under which
/// name.
const NOT_ALWAYS: [(&str, &str, &str); 5] = [
    (
        "cairn_router_target_requests_total",
        include_str!("../../../router/src/metrics/targets.rs"),
        "\"target_requests\"",
    ),
    (
        "cairn_router_findings",
        include_str!("../../../router/src/metrics.rs"),
        "\"findings\"",
    ),
    (
        "cairn_router_tokenize_degraded_total",
        include_str!("../../../router/src/metrics.rs"),
        "\"tokenize_degraded\"",
    ),
    (
        "cairn_agent_refused_total",
        include_str!("../../../agent/src/metrics.rs"),
        "\"cairn_agent_refused\"",
    ),
    (
        "cairn_certificate_expiration_timestamp_seconds",
        include_str!("../../../telemetry/src/credential_metrics.rs"),
        "\"cairn_certificate_expiration_timestamp_seconds\"",
    ),
];

/// The sources that register metrics, with the prefix of the metric names.
const REGISTERED: [(&str, &str); 9] = [
    (
        "cairn_router_",
        include_str!("../../../router/src/metrics/traffic_series.rs"),
    ),
    ("cairn_router_", include_str!("../../../router/src/metrics/queue.rs")),
    ("cairn_router_", include_str!("../../../router/src/metrics.rs")),
    ("cairn_router_", include_str!("../../../router/src/metrics/savings.rs")),
    ("", include_str!("../../../agent/src/metrics.rs")),
    ("", include_str!("../../../agent/src/directory/metrics.rs")),
    ("", include_str!("../../../index-node/src/metrics.rs")),
    ("", include_str!("../../../tier/src/metrics.rs")),
    ("", include_str!("../../../telemetry/src/credential_metrics.rs")),
];

/// The names that a source registers: the first texts in calls of these functions.
fn registered_in(source: &str) -> impl Iterator<Item = &str> {
    let calls = [
        "register(",
        "register_with_unit(",
        "add(",
        "add_seconds(",
        "add_histogram(",
    ];
    let arguments = calls.into_iter().flat_map(move |call| source.split(call).skip(1));
    arguments.filter_map(|arguments| {
        let (before, rest) = arguments.split_once('"')?;
        let is_first = before.chars().all(|c| c.is_whitespace() || "r,".contains(c));
        is_first.then_some(rest.split_once('"')?.0)
    })
}

#[test]
fn every_metric_is_documented() {
    let names = |(prefix, source): (&'static str, &'static str)| {
        registered_in(source).map(move |name| format!("{prefix}{name}"))
    };
    let registered: BTreeSet<String> = REGISTERED.into_iter().flat_map(names).collect();
    assert!(registered.len() > 100, "{registered:?}");
    let page = include_str!("../../../../docs/metrics.md");
    let documented = page.split('`').filter(|word| word.starts_with("cairn_")).map(|shown| {
        // Suffixes that a scrape adds for the metric's type and unit.
        let endings = ["", "_total", "_bytes", "_bytes_total"];
        let mut names = endings.iter().filter_map(|ending| shown.strip_suffix(*ending));
        let name = names.find(|name| registered.contains(*name));
        name.unwrap_or_else(|| panic!("{shown} isn't registered")).to_owned()
    });
    assert_eq!(documented.collect::<BTreeSet<String>>(), registered);
}

/// All names of Cairn's metrics in a text.
fn metrics_in(text: &str) -> BTreeSet<&str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .filter(|word| {
            let part = word.strip_prefix("cairn_").and_then(|rest| rest.split_once('_'));
            part.is_some_and(|(part, _)| ["router", "agent", "index", "certificate", "credentials"].contains(&part))
        })
        .collect()
}

/// The metrics pages of all roles of a cluster, by role.
struct Targets {
    routers: Vec<String>,
    agents: Vec<String>,
    index: Vec<String>,
}

impl Targets {
    fn of(cluster: &Cluster, data: &Path) -> Self {
        let listed = |key: &str| -> Vec<String> {
            let all = cluster.ready[key].as_array().unwrap().iter();
            all.map(|a| a.as_str().unwrap().trim_start_matches("http://").to_owned())
                .collect()
        };
        let metrics_port = |node: usize| {
            let config = fs::read_to_string(data.join(format!("config/index-{node}.toml"))).unwrap();
            let config: toml::Table = config.parse().unwrap();
            config["metrics_listen"].as_str().unwrap().to_owned()
        };
        Self {
            routers: listed("routers"),
            agents: listed("agents"),
            index: (1..=listed("index").len()).map(metrics_port).collect(),
        }
    }

    fn scrape(&self) -> String {
        let all = self.routers.iter().chain(&self.agents).chain(&self.index);
        all.map(|target| {
            let (status, page) = get(&format!("http://{target}/metrics"));
            assert_eq!(status, 200, "{target}: {page}");
            page
        })
        .collect()
    }
}

#[test]
fn metrics_of_dashboard_and_alerts_exist() {
    let data = tempfile::tempdir().unwrap();
    let path = data.path().to_str().unwrap();
    let cluster = Cluster::small(&["--engines", "sim:1", "--sim-speed", "0", "--data", path]);
    let url = format!("{}/v1/chat/completions", cluster.router(0));
    assert_eq!(post(&url, &chat(&prose(1, 500), "one", true)).0, 200);
    assert_eq!(post(&url, &chat(&prose(1, 500), "two", false)).0, 200);
    assert_eq!(post(&url, &json!({"model": "unknown", "messages": []})).0, 404);

    let targets = Targets::of(&cluster, data.path());
    let wanted: BTreeSet<&str> = metrics_in(DASHBOARD).union(&metrics_in(ALERTS)).copied().collect();
    assert!(wanted.len() > 30, "{wanted:?}");
    for (name, source, registered) in NOT_ALWAYS {
        assert!(source.contains(registered), "{name} isn't registered");
    }
    let late: BTreeSet<&str> = NOT_ALWAYS.iter().map(|(name, ..)| *name).collect();
    eventually_blocking("every other metric exists", || {
        let page = targets.scrape();
        let missing: BTreeSet<&str> = wanted.difference(&metrics_in(&page)).copied().collect();
        missing.is_subset(&late)
    });
    cluster.stop();
}

/// A Prometheus that scrapes a cluster; killed when this is dropped.
struct Prometheus {
    url: String,
    _process: Process,
}

impl Prometheus {
    /// Starts Prometheus with the repository's configuration, the cluster's addresses and short intervals.
    fn start(folder: &Path, targets: &Targets) -> Self {
        let mut config = PROMETHEUS_CONFIG.replace("15s", "1s");
        for (old, new) in [
            ("127.0.0.1:8080", &targets.routers),
            ("127.0.0.1:7402", &targets.agents),
            ("127.0.0.1:7401", &targets.index),
        ] {
            assert!(config.contains(old), "{old}");
            config = config.replace(old, &new.join("\", \""));
        }
        fs::write(folder.join("prometheus.yml"), config).unwrap();
        fs::write(folder.join("alerts.yml"), ALERTS.replace("for: 1m", "for: 1s")).unwrap();
        let address = format!("127.0.0.1:{}", free_port());
        let mut command = Command::new(fixture("PROMETHEUS_BIN"));
        command
            .arg(format!("--config.file={}", folder.join("prometheus.yml").display()))
            .arg(format!("--storage.tsdb.path={}", folder.join("data").display()))
            .arg(format!("--web.listen-address={address}"))
            .stdin(Stdio::null())
            .stderr(fs::File::create(folder.join("prometheus.log")).unwrap());
        Self {
            url: format!("http://{address}"),
            _process: Process::spawn(&mut command),
        }
    }

    /// The data of a successful API response; `None` while Prometheus starts.
    fn api(&self, path: &str) -> Option<Value> {
        let response = support::agent().get(format!("{}/api/v1/{path}", self.url)).call();
        let body: Value = response.ok()?.body_mut().read_json().ok()?;
        assert_eq!(body["status"], "success", "{path}: {body}");
        Some(body["data"].clone())
    }

    fn query(&self, expression: &str) -> Vec<Value> {
        let request = support::agent().post(format!("{}/api/v1/query", self.url));
        let body: Value = request
            .send_form([("query", expression)])
            .unwrap()
            .body_mut()
            .read_json()
            .unwrap();
        assert_eq!(body["status"], "success", "{expression}: {body}");
        body["data"]["result"].as_array().unwrap().clone()
    }
}

/// The queries of all panels of the dashboard, with Grafana's variables replaced.
fn dashboard_queries() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().cloned().unwrap_or_default());
    targets
        .map(|target| {
            let query = target["expr"].as_str().unwrap();
            query.replace("$__rate_interval", "1m").replace("$__range", "1m")
        })
        .collect()
}

#[test]
#[ignore = "needs PROMETHEUS_BIN"]
fn prometheus_answers_all_queries_and_a_lost_engine_fires_its_alert_needs_prometheus() {
    let folder = tempfile::tempdir().unwrap();
    let (engine, url) = roles::engine(folder.path(), "engine", "[timing]\nspeed = 0.0\n");
    let data = folder.path().to_str().unwrap();
    let cluster = Cluster::small(&["--engine", &url, "--data", data]);
    let chat_url = format!("{}/v1/chat/completions", cluster.router(0));
    let prometheus = Prometheus::start(folder.path(), &Targets::of(&cluster, folder.path()));
    eventually_blocking("Prometheus scrapes all roles", || {
        let targets = prometheus.api("targets?state=active")?;
        let targets = targets["activeTargets"].as_array()?;
        (targets.len() == 3 && targets.iter().all(|t| t["health"] == "up")).then_some(())
    });

    // Panels of faults are empty in a healthy cluster, and this cluster has no SLOs.
    let faults = ["target_requests", "refused", "increase(", "tokenize_degraded", "== 0"];
    eventually_blocking("all other panels have data", || {
        post(&chat_url, &chat(&prose(1, 500), "Hello", true));
        let mut empty = dashboard_queries();
        empty.retain(|query| prometheus.query(query).is_empty() && !faults.iter().any(|word| query.contains(word)));
        if empty.is_empty() { Ok(()) } else { Err(empty) }
    });
    eventually_blocking("Prometheus knows what caches saved", || {
        post(&chat_url, &chat(&prose(1, 500), "Hello", true));
        let report = support::run_json(&["report", "--json", "--since", "1h", "--prometheus", &prometheus.url]);
        let account = report["accounts"].as_array()?.first()?;
        assert_eq!(account["pool"], "cairn-demo", "{report}");
        let positive = |field: &str| account[field].as_f64().is_some_and(|number| number > 0.0);
        (positive("saved_tokens") && positive("saved_seconds") && positive("requests")).then_some(())
    });
    let firing = || prometheus.query("ALERTS{alertstate=\"firing\"}");
    eventually_blocking("no alert fires", || firing().is_empty());

    engine.crash();
    let fires = |name: &str| firing().into_iter().find(|alert| alert["metric"]["alertname"] == name);
    eventually_blocking("the alert of this engine fires", || {
        fires("CairnEngineDown").filter(|alert| alert["metric"]["engine"] == url)
    });
    eventually_blocking("an alert says that the router has no other engine", || {
        fires("CairnNoRouterReady")
    });
    let rules = prometheus.api("rules").unwrap();
    for group in rules["groups"].as_array().unwrap() {
        for rule in group["rules"].as_array().unwrap() {
            assert_eq!(rule["health"], "ok", "{rule}");
        }
    }
    drop(prometheus);
    cluster.stop();
}
