//! Roles start with every setting that an earlier release accepted. The roles warn, `doctor` repeats the warning, and
//! `--check-config` fails.

use std::path::Path;
use std::process::{Command, Stdio};

use cairn_testkit::{Process, Signal, assert_contains, eventually_blocking, free_port};
use serde_json::Value;

use crate::support::{CAIRN, RoleProcess, chat, post};

const LISTEN: &str = "listen = '127.0.0.1:0'\n";

type Env<'a> = &'a [(&'a str, &'a str)];

/// Runs `--check-config` in `at`, and returns the errors.
fn check(at: &Path, role: &str, config: &str, env: Env<'_>) -> Result<(), String> {
    std::fs::write(at.join("checked.toml"), config).unwrap();
    let mut command = Command::new(CAIRN);
    command.current_dir(at).envs(env.iter().copied());
    let output = command.args([role, "--check-config", "checked.toml"]).output().unwrap();
    match output.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8(output.stderr).unwrap()),
    }
}

/// Starts a role that must warn of exactly these settings.
fn start(at: &Path, role: &str, config: &str, env: Env<'_>, settings: &[&str]) -> RoleProcess {
    let errors = check(at, role, config, env).expect_err(config);
    assert_eq!(errors.matches("warning: ").count(), settings.len(), "{errors}");
    let process = RoleProcess::start_with(at, role, role, config, env);
    let log = process.logged();
    for setting in settings {
        assert!(errors.contains(&format!("warning: {setting}: ")), "{errors}");
        assert_eq!(
            log.matches(&format!("WARN cairn::config: {setting}: ")).count(),
            1,
            "{log}"
        );
    }
    assert!(!log.contains("password") && !log.contains("panicked"), "{log}");
    process
}

#[test]
fn fleet_with_wrong_settings_serves_and_doctor_repeats_them() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let mut expected = Vec::new();
    let mut run = |role: &str, config: String, port: &str, settings: &[&'static str]| {
        let settings = [settings, &["telemetry.log"]].concat();
        let process = start(at, role, &(config + "\n[telemetry]\nlog = 'warning'"), &[], &settings);
        assert!(!process.logged().contains("INFO"));
        let address = process.ready[port].as_str().unwrap().to_owned();
        expected.extend(settings.into_iter().map(|setting| (setting, address.clone())));
        (process, address)
    };
    let data = |name: &str| format!("data_dir = {:?} # not \"~/data\"\n", at.join(name));
    let empty = at.join("empty");
    std::fs::write(&empty, "\n").unwrap();
    let (_index, index) = run("index", data("index") + LISTEN, "addr", &[]);
    let (_tier, tier) = run("tier", format!("{LISTEN}memory_mib = 16"), "ops", &[]);
    let (_engine, engine) = run("engine", format!("{LISTEN}model = 'cairn-demo'"), "http", &[]);
    let config = format!(
        "index = ['http://{index}/v1']\n[[engine]]\nurl = '{engine}/v1'\napi_key_file = {empty:?}\nca_file = {empty:?}"
    );
    let settings = [
        "index[0]",
        "engine[0].url",
        "engine[0].api_key_file",
        "engine[0].ca_file",
    ];
    let (_agent, agent) = run("agent", data("agent") + &config, "ops", &settings);
    let config = format!(
        "{LISTEN}index = ['127.0.0.1:0', 'http://{index}/cairn/']
        pool = [
            {{ name = 'cairn-demo', policy = 'prefix', options = {{ prefix_lenght = 8192 }} }},
            {{ name = 'range', policy = 'prefix', options = {{ prefix_length = 1 }} }},
            {{ name = 'unused', policy = 'random', options = {{ prefix_length = 8192 }} }},
            {{ name = 'of-no-policy', options = {{ length = 8192 }} }},
            {{ name = 'right', options = {{ prefix_length = 8192 }} }},
        ]"
    );
    let settings = [
        "index[0]",
        "index[1]",
        "pool[0].options",
        "pool[1].options",
        "pool[2].options",
        "pool[3].options",
    ];
    let (_router, router) = run("router", config, "http", &settings);

    let url = format!("{router}/v1/chat/completions");
    eventually_blocking("a request is served", || post(&url, &chat("a", "b", false)).0 == 200);
    let places = [
        "--index", &index, "--router", &router, "--agent", &agent, "--tier", &tier,
    ];
    eventually_blocking("doctor repeats all warnings", || {
        let output = Command::new(CAIRN)
            .args(["doctor", "--json"])
            .args(places)
            .output()
            .unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        for (setting, place) in &expected {
            let is_it = |found: &&Value| {
                found["problem"].as_str().unwrap().starts_with(setting) && found["where"].to_string().contains(place)
            };
            let found = report["findings"].as_array().unwrap().iter().find(is_it);
            let found = found.ok_or_else(|| format!("{setting} of {place}: {report}"))?;
            let is_costly = setting.ends_with("options") || (*setting, place) == ("index[0]", &router);
            assert_eq!(found["severity"], if is_costly { "warning" } else { "note" }, "{found}");
        }
        Ok::<_, String>(())
    });
}

#[test]
fn no_otel_variable_ends_a_role() {
    const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
    const SAMPLER: &str = "OTEL_TRACES_SAMPLER";
    let collector = format!("127.0.0.1:{}", free_port());
    for (name, value) in [
        (ENDPOINT, &*collector),
        (ENDPOINT, &format!("ftp://user:password@{collector}")),
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://"),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json"),
        ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "thrift"),
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", "/nonexistent"),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "brotli"),
        ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", "/nonexistent"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "10s"),
        ("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "0"),
        (SAMPLER, "xray"),
        (SAMPLER, "ALWAYS_ON"),
        ("OTEL_TRACES_SAMPLER_ARG", "10%"),
    ] {
        let scheme = if name.ends_with("CERTIFICATE") { "https" } else { "http" };
        let url = format!("{scheme}://{collector}");
        let env = [(ENDPOINT, &*url), (SAMPLER, "traceidratio"), (name, value)];
        let folder = tempfile::tempdir().unwrap();
        let tier = start(
            folder.path(),
            "tier",
            &format!("{LISTEN}memory_mib = 16"),
            &env,
            &[name],
        );
        assert!(tier.stop().success(), "{name}={value}");
    }
}

#[test]
fn index_node_starts_with_wrong_variables_and_members() {
    let folder = tempfile::tempdir().unwrap();
    let [one, two] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let config = format!(
        "listen = '{two}'\ndata_dir = {:?}\ninitial_members = [{{ id = 1, address = '{one}' }}, {{ id = 2, address = '{two}' }}]",
        folder.path().join("data")
    );
    let env = [
        ("CAIRN_NODE_ID", "index-0"),
        ("CAIRN_LISTEN", ""),
        ("CAIRN_ADVERTISE", ":"),
    ];
    start(
        folder.path(),
        "index",
        &config,
        &env,
        &["node_id", env[0].0, env[1].0, env[2].0],
    );
}

#[test]
fn unusable_authority_is_only_a_warning() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("ca.pem");
    std::fs::write(&file, "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n").unwrap();
    let config = format!("{LISTEN}memory_mib = 16\nsecurity.tls_ca_file = {file:?}");
    start(folder.path(), "tier", &config, &[], &["security.tls_ca_file"]);
}

#[test]
fn home_path_is_only_a_warning() {
    let folder = tempfile::tempdir().unwrap();
    let errors = check(folder.path(), "index", "data_dir = '~/data'", &[]).unwrap_err();
    assert_contains!(errors, "warning: data_dir: ~", "whole path", "would start");
    let mut up = Command::new(CAIRN);
    up.args("up --json --port 0 --index-nodes 1 --routers 1 --engines sim:1 --data ~/cairn".split(' '));
    let mut up = Process::spawn(up.current_dir(&folder).stdout(Stdio::piped()));
    assert_contains!(up.first_line(), "ready");
    up.signal(Signal::TERM);
    assert!(up.exit_status().success() && folder.path().join("~/cairn").is_dir());
}

#[test]
fn check_reads_files_but_opens_no_port_and_writes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    let (listen, index) = (
        format!("listen = '{address}'\n"),
        format!("index = ['http://{address}']\n"),
    );
    let agent = format!("{index}[[engine]]\nurl = 'http://{address}'\n");
    let store = format!("[[store]]\nurl = 'redis://{address}'\npassword_file");
    for (role, valid, file) in [
        ("index", &listen, "security.tls_ca_file"),
        ("engine", &listen, "tokenizer"),
        ("tier", &listen, "[[user]]\nname = 'a'\npassword_file"),
        (
            "router",
            &format!("{listen}{index}data_dir = 'd'\n"),
            "[[tenant]]\nname = 'a'\napi_key_file",
        ),
        ("agent", &agent, "api_key_file"),
        ("agent", &agent, &store),
    ] {
        check(folder.path(), role, valid, &[]).unwrap();
        for wrong in [file, "[security]\ncluster_token_file", "unknown_key"] {
            let errors = check(folder.path(), role, &format!("{valid}{wrong} = 'absent'"), &[]).expect_err(wrong);
            assert_contains!(errors, "absent");
        }
    }
    assert_eq!(folder.path().read_dir().unwrap().count(), 1);
    taken.set_nonblocking(true).unwrap();
    assert!(taken.accept().is_err());
}

#[test]
fn lockstep_of_one_listed_rank_is_a_warning() {
    let folder = tempfile::tempdir().unwrap();
    let entry = "[[engine]]\nurl = 'http://127.0.0.1:1'\n";
    let with = |more: &str| check(folder.path(), "router", &format!("{entry}{more}"), &[]);
    assert_contains!(
        with("lockstep = true").unwrap_err(),
        "warning: engine[0].lockstep: ",
        "`ranks`"
    );
    assert_eq!(with("lockstep = true\nranks = 2"), Ok(()));
    assert_eq!(with("lockstep = 'wide'"), Ok(()));
}
