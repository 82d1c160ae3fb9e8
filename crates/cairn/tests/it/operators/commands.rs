//! What one operator command prints, the others accept.

use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::operators::Report;
use crate::support::secrets::Secrets;
use crate::support::watch::Watch;
use crate::support::{
    CAIRN, Cluster, RoleProcess, agent, chat, eventually, free_port, get, metric, run_error, run_json,
};

/// Pastes the engine from `cairn status` into `cairn drain`.
pub fn agree(cluster: &Cluster) {
    let index = cluster.index();
    let output = Command::new(CAIRN)
        .args(["status", "--index", &index])
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let shown = text.split_whitespace().find(|word| word.contains("#0")).unwrap();
    let drain = |engine: &str, more: &[&str]| {
        run_json(&[&["drain", engine, "--json", "--index", &index][..], more].concat())["workers"].clone()
    };
    let one = drain(shown, &[]);
    assert_eq!(one.as_array().unwrap().len(), 1);
    assert_eq!(drain(shown.trim_end_matches("#0"), &["--undo"]), one);
    let error = |more: &[&str]| run_error(&[&["drain", "--index", &index][..], more].concat());
    assert!(error(&["http://127.0.0.1:1#x"]).contains("data-parallel rank"));
    assert!(error(&[shown, "--rank", "7"]).contains("--rank names rank 7"));
    assert!(
        error(&["http://127.0.0.1:1"]).contains(shown),
        "the error lists the engines"
    );
}

/// Finds a request by an id that has to be escaped in a URL.
pub fn explain_any_id(cluster: &Cluster) {
    let (router, id) = (cluster.router(0), "a+b c&d=%41#1");
    let request = agent().post(format!("{router}/v1/chat/completions"));
    let sent = request
        .header("x-request-id", id)
        .send_json(chat("system", "Hello", false));
    assert_eq!(sent.unwrap().status(), 200);
    let explained = run_json(&["explain", "--json", "--router", &router, "--request", id]);
    assert_eq!(explained["request_id"], id);
}

#[test]
fn options_environment_and_configuration_file_are_the_same_for_all() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let secrets = Secrets::create(at, &["localhost", "127.0.0.1"]);
    let (index_port, router_port, data) = (free_port(), free_port(), at.join("data"));
    let config = format!(
        "listen = \"127.0.0.1:{index_port}\"\nadvertise = \"\"\ndata_dir = {data:?}\n{}",
        secrets.section
    );
    let _index = RoleProcess::start(at, "index", "index", &config);
    let section = secrets.section.replace("cluster_token_file", "operator_token_file");
    let token = format!("cluster_token_file = {:?}\n", secrets.token);
    let config =
        format!("listen = \"127.0.0.1:{router_port}\"\nindex = [\"127.0.0.1:{index_port}\"]\n{section}{token}");
    let _router = RoleProcess::start(at, "router", "router", &config);
    let (index, router) = (
        format!("127.0.0.1:{index_port}"),
        format!("https://127.0.0.1:{router_port}"),
    );
    let (token, ca) = (secrets.token.to_str().unwrap(), secrets.ca.to_str().unwrap());
    let commands: [&[&str]; 3] = [
        &["status", "--json", "--index", &index],
        &["members", "--json", "--index", &index],
        &["index", "snapshot", "save", "/nonexistent/file", "--index", &index],
    ];
    for command in commands {
        let error = run_error(&[command, &["--tls-ca-file", ca]].concat());
        if command[0] != "index" {
            assert!(
                error.contains("--operator-token-file or --cluster-token-file"),
                "{error}"
            );
        }
        assert!(
            !error.contains("[security]") && !error.contains("cluster_token_file"),
            "{error}"
        );
    }
    let explain = ["explain", "--last", "--router", &router, "--tls-ca-file", ca];
    assert!(run_error(&explain).contains("use --operator-token-file FILE"));
    // The router has served no request yet.
    let served = "no such decision";
    assert!(run_error(&[&explain[..], &["--operator-token-file", token]].concat()).contains(served));

    let run = |args: &[&str], environment: &[(&str, &str)]| {
        let output = Command::new(CAIRN)
            .args(args)
            .envs(environment.iter().copied())
            .stdin(Stdio::null())
            .output()
            .unwrap();
        format!(
            "{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        )
    };
    let environment = [
        ("CAIRN_OPERATOR_TOKEN_FILE", token),
        ("CAIRN_TLS_CA_FILE", ca),
        ("CAIRN_INDEX", index.as_str()),
    ];
    let status = ["status", "--json"];
    eventually("the index has a leader", || {
        run(&status, &environment).contains("\"leader\":1").then_some(())
    });
    assert!(run(&["explain", "--last", "--router", &router], &environment).contains(served));
    // `report` and `doctor` read all routers, and the other commands the first.
    let routers = format!("{router},http://127.0.0.1:1");
    let environment = [&environment[..], &[("CAIRN_ROUTER", routers.as_str())]].concat();
    assert!(run(&["explain", "--last"], &environment).contains(served));
    // The file of a role on this host has everything.
    for role in ["index", "router"] {
        let file = at.join(format!("{role}.toml"));
        let shown = run(&["status", "--json", "--config", file.to_str().unwrap()], &[]);
        assert!(shown.contains("\"leader\":1"), "{role}: {shown}");
    }
    let file = at.join("router.toml");
    assert!(run(&["explain", "--last", "--config", file.to_str().unwrap()], &[]).contains(served));
    // Routers have the operators' token outside [security], too.
    let (above, below) = config.split_once("[security]").unwrap();
    let below = below.replace("operator_token_file", "router_token_file");
    let file = at.join("outside.toml");
    std::fs::write(
        &file,
        format!("{above}operator_token_file = {token:?}\n[security]{below}"),
    )
    .unwrap();
    assert!(run(&["explain", "--last", "--config", file.to_str().unwrap()], &[]).contains(served));

    // The metrics port of this agent requires TLS and a token.
    let (data, dead) = (at.join("agent"), free_port());
    let config = format!(
        "data_dir = {data:?}\nindex = [\"https://{index}\"]\n[[engine]]\nurl = \"http://127.0.0.1:{dead}\"\n\
         [metrics]\nlisten = \"0.0.0.0:{}\"\n{}",
        free_port(),
        secrets.section
    );
    let _agent = RoleProcess::start(at, "agent", "agent", &config);
    let file = at.join("agent.toml");
    let report = Report::of(&["--config", file.to_str().unwrap()]);
    assert_eq!(report.json["checked"]["agents"], 1, "{}", report.json);
}

#[test]
fn index_node_on_this_host_is_found() {
    let is_free = |port: u16| std::net::TcpListener::bind(("127.0.0.1", port)).is_ok();
    if !is_free(7400) || !is_free(8100) {
        let _ = writeln!(
            std::io::stderr(),
            "SKIPPED: index_node_on_this_host_is_found: ports 7400 and 8100 must be free"
        );
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let error = run_error(&["status"]);
    assert!(
        error.contains("8100") && error.contains("7400") && error.contains("--index"),
        "{error}"
    );
    let start = |name: &str, port: u16| {
        let data = folder.path().join(name);
        let config = format!("listen = \"127.0.0.1:{port}\"\ndata_dir = {data:?}\n");
        RoleProcess::start(folder.path(), name, "index", &config)
    };
    let _default = start("default", 7400);
    let output = Command::new(CAIRN).args(["status", "--json"]).output().unwrap();
    assert!(output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("index node: 127.0.0.1:7400"));
    let _up = start("up", 8100);
    let output = Command::new(CAIRN).args(["status", "--json"]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("index node: 127.0.0.1:8100"));
}

#[test]
fn interrupted_calibration_ends_at_once() {
    let folder = tempfile::tempdir().unwrap();
    let engine = RoleProcess::start(folder.path(), "engine", "engine", "listen = \"127.0.0.1:0\"\n");
    let (url, file) = (
        engine.ready["http"].as_str().unwrap(),
        folder.path().join("timing.json"),
    );
    let child = Command::new(CAIRN)
        .args(["calibrate", "--repeat", "100", "--engine", url, "--output"])
        .arg(&file)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    eventually("some prompts were measured", || {
        (metric(&get(&format!("{url}/metrics")).1, "vllm:prompt_tokens_total") > 10_000.0).then_some(())
    });
    let sent = Watch::start();
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    let output = child.wait_with_output().unwrap();
    sent.within(Duration::from_secs(5), "the end of the calibration");
    let errors = String::from_utf8_lossy(&output.stderr);
    // On a busy machine, the first results may be too inexact.
    assert!(
        errors.contains("interrupted") || errors.contains("explain only"),
        "{errors}"
    );
    assert!(
        !output.status.success() && !file.exists(),
        "partial costs aren't written"
    );
    assert!(
        !errors.contains('%') || errors.contains("explain only"),
        "no bar without a terminal: {errors}"
    );
}
