//! Each operator command accepts the names that the other commands print.

use std::process::Stdio;

use cairn_testkit::{Process, Signal, assert_contains, eventually_blocking, free_port};

use crate::operators::Report;
use crate::support::hosts::Hosts;
use crate::support::secrets::Secrets;
use crate::support::{CAIRN, Cluster, RoleProcess, agent, cairn, chat, metric_at, roles, run, run_error, run_json};

/// Pastes the engine from `cairn status` into `cairn drain`.
pub fn agree(cluster: &Cluster) {
    let index = cluster.index();
    let text = run(&["status", "--index", &index]);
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

/// As behind a Kubernetes Service, the certificate has a name, and none of the routers' addresses.
#[test]
fn other_routers_are_verified_by_the_name_of_the_first() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let secrets = Secrets::create(at, &["localhost"]);
    let (port, data, section) = (free_port(), at.join("data"), &secrets.section);
    let config =
        format!("listen = \"127.0.0.1:{port}\"\nadvertise = \"localhost:{port}\"\ndata_dir = {data:?}\n{section}");
    let _index = RoleProcess::start(at, "index", "index", &config);
    let ports = [free_port(), free_port()];
    let _routers = ports.map(|own| {
        let config = format!("listen = \"127.0.0.1:{own}\"\nindex = [\"localhost:{port}\"]\n{section}");
        RoleProcess::start(at, &format!("router-{own}"), "router", &config)
    });
    let [token, ca] = [&secrets.token, &secrets.ca].map(|path| path.to_str().unwrap());
    let access = [
        "report",
        "--operator-token-file",
        token,
        "--tls-ca-file",
        ca,
        "--router",
    ];
    let [by_name, by_address] = ["localhost", "127.0.0.1"].map(|host| format!("https://{host}:{}", ports[0]));
    eventually_blocking("the report has both routers", || {
        run(&[&access[..], &[&by_name]].concat()).contains("by 2 routers")
    });
    let error = run_error(&[&access[..], &[&by_address]].concat());
    assert_contains!(error, "certificate");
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
            assert_contains!(error, "--operator-token-file or --cluster-token-file");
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

    let printed = |args: &[&str], environment: &[(&str, &str)]| {
        let output = cairn(args).envs(environment.iter().copied()).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let environment = [
        ("CAIRN_OPERATOR_TOKEN_FILE", token),
        ("CAIRN_TLS_CA_FILE", ca),
        ("CAIRN_INDEX", index.as_str()),
    ];
    let status = ["status", "--json"];
    eventually_blocking("the index has a leader", || {
        printed(&status, &environment).contains("\"leader\":1")
    });
    assert!(printed(&["explain", "--last", "--router", &router], &environment).contains(served));
    // Commands leave out a router that is down.
    let routers = format!("{router},http://127.0.0.1:1");
    let environment = [&environment[..], &[("CAIRN_ROUTER", routers.as_str())]].concat();
    assert!(printed(&["explain", "--last"], &environment).contains(served));
    // The file of a role on this host has everything.
    for role in ["index", "router"] {
        let file = at.join(format!("{role}.toml"));
        let shown = printed(&["status", "--json", "--config", file.to_str().unwrap()], &[]);
        assert!(shown.contains("\"leader\":1"), "{role}: {shown}");
    }
    let file = at.join("router.toml");
    assert!(printed(&["explain", "--last", "--config", file.to_str().unwrap()], &[]).contains(served));
    // Routers have the operators' token outside [security], too.
    let (above, below) = config.split_once("[security]").unwrap();
    let below = below.replace("operator_token_file", "router_token_file");
    let file = at.join("outside.toml");
    std::fs::write(
        &file,
        format!("{above}operator_token_file = {token:?}\n[security]{below}"),
    )
    .unwrap();
    assert!(printed(&["explain", "--last", "--config", file.to_str().unwrap()], &[]).contains(served));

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
#[ignore = "needs root and network namespaces"]
fn index_node_on_this_host_is_found_needs_netns() {
    // The default ports are free on a separate host.
    let (hosts, folder) = (Hosts::create("defaults", 1), tempfile::tempdir().unwrap());
    let status = |succeeds: bool| {
        let output = hosts.output(0, CAIRN, &["status", "--json"]);
        assert_eq!(output.status.success(), succeeds, "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    assert_contains!(status(false), "8100", "7400", "--index");
    let _nodes = ["7400", "8100"].map(|port| {
        let data = folder.path().join(port);
        let config = format!("listen = \"127.0.0.1:{port}\"\ndata_dir = {data:?}\n");
        let node = hosts.start(0, folder.path(), port, "index", &config);
        assert_contains!(status(true), format!("index node: 127.0.0.1:{port}"));
        node
    });
}

#[test]
fn interrupted_calibration_ends_at_once() {
    let folder = tempfile::tempdir().unwrap();
    let (_engine, url) = roles::engine(folder.path(), "engine", "");
    let file = folder.path().join("timing.json");
    let mut command = cairn(&["calibrate", "--repeat", "100", "--engine", &url, "--output"]);
    let mut child = Process::spawn(command.arg(&file).stderr(Stdio::piped()));
    eventually_blocking("some prompts were measured", || {
        metric_at(&url, "vllm:prompt_tokens_total") > 10_000.0
    });
    child.signal(Signal::INT);
    let requests = || metric_at(&url, "vllm:time_to_first_token_seconds_count");
    let (before, status) = (requests(), child.exit_status());
    assert!(before > 0.0 && requests() < before + 10.0, "it went on measuring");
    let errors = std::io::read_to_string(child.stderr.take().unwrap()).unwrap();
    // On a busy machine, the first results may be too inexact.
    assert!(
        errors.contains("interrupted") || errors.contains("explain only"),
        "{errors}"
    );
    assert!(!status.success() && !file.exists(), "partial costs aren't written");
    assert!(
        !errors.contains('%') || errors.contains("explain only"),
        "no bar without a terminal: {errors}"
    );
}
