//! `cairn doctor` finds why the events of an engine don't arrive, and a router with another chat template.

use std::fmt::Write as _;
use std::path::Path;

use cairn_testkit::{eventually_blocking, free_port, write_file};
use serde_json::json;

use crate::operators::Report;
use crate::support::{RoleProcess, agent, get_json, post, prose, roles};

/// A simulated engine with these settings under `[events]`.
fn engine(folder: &Path, name: &str, ranks: u32, events: &str) -> (RoleProcess, String) {
    let config = format!("ranks = {ranks}\n[timing]\nspeed = 0.0\n[events]\n{events}\n");
    roles::engine(folder, name, &config)
}

/// Lets the second rank of an engine compute some prompts.
fn load_second_rank(engine: &str, seed: u64) {
    for seed in seed * 4..(seed + 1) * 4 {
        let body = json!({"model": "cairn-demo", "prompt": prose(seed, 400), "max_tokens": 1});
        let request = agent()
            .post(format!("{engine}/v1/completions"))
            .header("x-data-parallel-rank", "1");
        assert_eq!(request.send_json(&body).unwrap().status(), 200);
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn lost_events_and_another_chat_template_are_explained() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let (wrong_port, bound_port) = (free_port(), free_port());
    let connecting = format!("bind = false\nendpoint = \"tcp://127.0.0.1:{bound_port}\"\ntopic = \"kv@one\"");
    let (_off, off) = engine(at, "off", 1, "enabled = false");
    let (_no_replay, no_replay) = engine(at, "no-replay", 1, "replay_endpoint = \"\"");
    let (_port, port) = engine(at, "port", 1, "");
    let (_topic, topic) = engine(at, "topic", 1, &connecting);
    let (_silent, silent) = engine(at, "silent", 2, "");

    let (_index, index) = roles::index_node(at, "");
    let mut config = format!("data_dir = {:?}\nindex = [\"http://{index}\"]\n", at.join("agent"));
    for (url, events) in [
        (&off, String::new()),
        (&no_replay, String::new()),
        (
            &port,
            format!("events = {{ endpoint = \"tcp://127.0.0.1:{wrong_port}\" }}\n"),
        ),
        (
            &topic,
            format!("events = {{ endpoint = \"tcp://127.0.0.1:{bound_port}\", bind = true, topic = \"kv@two\" }}\n"),
        ),
        (&silent, String::new()),
    ] {
        // Writing to a string does not fail.
        let _ = write!(config, "[[engine]]\nurl = \"{url}\"\n{events}");
    }
    let agent = RoleProcess::start(at, "agent", "agent", &config);
    let agent = agent.ready["ops"].as_str().unwrap().to_owned();
    eventually_blocking("all ranks are registered", || {
        let status = get_json(&format!("http://{agent}/status"));
        let sources = status["sources"].as_object().unwrap();
        sources.len() == 6 && sources.values().all(|source| source["state"] == "registered")
    });
    let lose = json!({"batches": null, "from_replay": true});
    assert_eq!(post(&format!("{silent}/sim/drop_events"), &lose).0, 200);

    let template = "{% for m in messages %}[{{ m.role }}] {{ m.content }}\n{% endfor %}";
    let template = write_file(at, "template.jinja", template);
    let router = format!(
        "listen = \"127.0.0.1:0\"\nindex = [\"{index}\"]\n[[pool]]\nname = \"cairn-demo\"\nchat_template = {template:?}\n"
    );
    let router = RoleProcess::start(at, "router", "router", &router);
    let router = router.url();

    let fleet = ["--index", &index, "--router", &router, "--agent", &agent];
    // A rank counts as silent after computing prompts for ten seconds without an event.
    let mut seeds = 0..;
    let report = eventually_blocking("the silent rank and the router are found", || {
        load_second_rank(&silent, seeds.next()?);
        let report = Report::of(&fleet);
        (!report.at(&format!("{silent}#1")).is_empty() && !report.at(&router).is_empty()).then_some(report)
    });
    assert_eq!(report.code, 1);
    for (place, check, change) in [
        (format!("{off}#0"), "events_off", "--kv-events-config"),
        (format!("{no_replay}#0"), "replay_off", "replay_endpoint"),
        (format!("{port}#0"), "events_port", "endpoint = "),
        (format!("{topic}#0"), "events_topic", "topic = \"kv@one\""),
        (format!("{silent}#1"), "silent_rank", "port"),
        (router, "router_tokens", "chat_template"),
    ] {
        let found = report.at(&place);
        let expected = found.len() == 1 && found[0].0 == check && found[0].1.contains(change);
        assert!(expected, "{check}: {found:?} in {}", report.json);
    }
    assert!(
        report.at(&format!("{silent}#0")).is_empty(),
        "the other rank has no traffic"
    );

    // The agent's configuration file is enough on the agent's host.
    let file = at.join("agent.toml");
    let local = Report::of(&["--config", file.to_str().unwrap()]);
    assert_eq!(local.at(&format!("{off}#0"))[0].0, "events_off");
    assert_eq!(local.json["checked"]["engines"], 5);
}
