//! Broken files and SIGHUP don't disturb a running process.

use cairn_net::security::Security;
use cairn_testkit::tls::Authority;
use cairn_testkit::{Signal, eventually_blocking, free_port};

use crate::credentials::cluster::{ALL_ROLES, Host, agent, index_node, router, section, token};
use crate::support::{RoleProcess, get, metric_at, roles, run_json, signal};

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn broken_files_are_logged_and_operators_stay_admitted() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let authority = Authority::default();
    let (port, metrics_port) = (free_port(), free_port());
    let node = Host::new(at, "node", &authority, ALL_ROLES);
    let config = format!(
        "listen = \"127.0.0.1:{port}\"\nmetrics_listen = \"127.0.0.1:{metrics_port}\"\ndata_dir = {:?}\n{}",
        at.join("data"),
        section(&node.security_with_certificate())
    );
    let process = RoleProcess::start(at, "index", "index", &config);
    let operator = Host::new(at, "operator", &authority, &["operator"]);
    let status = || operator.operate(run_json, &["status", "--json", "--index", &format!("127.0.0.1:{port}")]);
    let refused = || metric_at(&format!("http://127.0.0.1:{metrics_port}"), "cairn_credentials_refused");
    assert_eq!((refused(), status()["node"].as_u64()), (0.0, Some(1)));
    let key = std::fs::read_to_string(node.path.join("host.key")).unwrap();
    for (file, setting, correct) in [
        ("agent", "agent_token_file", token("agent", "old")),
        ("host.key", "tls_key_file", key),
    ] {
        std::fs::write(node.path.join(file), "half-a-file").unwrap();
        eventually_blocking("the broken file is reported", || refused() == 1.0);
        let text = process.logged();
        assert!(text.contains("ERROR") && text.contains(setting), "{text}");
        assert!(!text.contains("half-a-file"), "{text}");
        assert_eq!(status()["node"], 1);
        std::fs::write(node.path.join(file), correct).unwrap();
        eventually_blocking("the corrected file is read", || refused() == 0.0);
    }
}

#[test]
fn hangup_ends_no_role() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let port = free_port();
    let index = index_node(at, 1, &[port], &Security::default());
    let (engine, url) = roles::engine(at, "engine", "[timing]\nspeed = 0.0\n");
    let agent = agent(at, &[port], &url, &Security::default());
    let router = router(at, &[port], &Security::default());
    let router_url = router.url();
    let agent_url = format!("http://{}", agent.ready["ops"].as_str().unwrap());
    for process in [&index, &engine, &agent, &router] {
        signal(process.pid(), Signal::HUP);
    }
    for url in [
        format!("{url}/health"),
        format!("{agent_url}/livez"),
        format!("{router_url}/livez"),
    ] {
        assert_eq!(get(&url).0, 200, "{url}");
    }
    let status = run_json(&["status", "--json", "--index", &format!("127.0.0.1:{port}")]);
    assert_eq!(status["node"], 1);
    for process in [router, agent, engine, index] {
        let name = process.log.clone();
        assert!(process.stop().success(), "{name:?} was ended by SIGHUP");
    }
}
