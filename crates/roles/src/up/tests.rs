//! Tests that `cairn up --router-config` follows or names each key of the routers' configuration.

use std::path::Path;

use cairn_cli::settings::{Setting, sections};
use clap::Parser;
use toml::{Table, Value};

use super::UpArgs;
use super::plan::Plan;
use super::router_settings::RouterSettings;

const ENGINE: &str = "http://127.0.0.1:1";

/// The keys of `[security]` that only concern the routers' own ports. Each other key there also concerns index nodes or agents.
const ROUTERS_OWN_SECURITY: [&str; 5] = [
    "operator_token_file",
    "metrics_token_file",
    "tls_key_file",
    "tls_require_client_cert",
    "tls_client_ca_file",
];

#[derive(Parser)]
struct UpCommand {
    #[command(flatten)]
    args: UpArgs,
}

/// The files that `cairn up` has written, and its warnings.
struct Planned {
    routers: [Table; 2],
    agent_engine: Value,
    warnings: String,
}

fn plan(folder: &Path, text: &str, options: &[&str]) -> anyhow::Result<Planned> {
    let file = folder.join("router.toml");
    let data = folder.join("data");
    std::fs::write(&file, text)?;
    let paths = [
        format!("--router-config={}", file.display()),
        format!("--data={}", data.display()),
    ];
    let words = ["up", "--port=0", &paths[0], &paths[1]];
    Plan::new(&UpCommand::try_parse_from(words.iter().chain(options))?.args)?;
    let read = |name: &str| std::fs::read_to_string(data.join("config").join(name));
    let agent = read("agent-1.toml")?;
    toml::from_str::<cairn_agent::Config>(&agent)?;
    Ok(Planned {
        routers: [read("router-1.toml")?.parse()?, read("router-2.toml")?.parse()?],
        agent_engine: agent.parse::<Table>()?["engine"][0].clone(),
        warnings: RouterSettings::read(&file)?.warnings(false).concat(),
    })
}

fn key_file(folder: &Path, name: &str) -> String {
    let path = folder.join(name);
    std::fs::write(&path, "5f0c8e2b7d1a49c3b6e4f8a09d2c7b13").unwrap();
    path.display().to_string()
}

/// A value of the setting's type that isn't its default.
fn other_value(path: &str, setting: &Setting, folder: &Path) -> Value {
    let parsed = |text: &str| format!("value = {text}").parse::<Table>().unwrap()["value"].clone();
    let special = match path {
        "engine.url" => return ENGINE.into(),
        "follow" => "'cluster'",
        "engine.role" => "'prefill'",
        "engine.lockstep" => "true",
        "pool.chat_template_content_format" => "'openai'",
        "pool.ignored_salt" => "'accept'",
        "pool.options" | "pool.default_chat_template_kwargs" | "queue.classes" => "{ a = 1 }",
        "queue.class_targets" => "{ a = { target_ttft_ms = 1 } }",
        "queue.service_tiers" => "{ a = 'b' }",
        "picker.tls" => "'off'",
        "telemetry.log_format" => "'json'",
        _ if path.ends_with("listen") => "'127.0.0.1:1'",
        _ if path.ends_with("_file") => return key_file(folder, "key").into(),
        _ if setting.is_example => &setting.value,
        _ => {
            return match parsed(&setting.value) {
                Value::Boolean(value) => (!value).into(),
                Value::Integer(value) => (value + 1).into(),
                Value::Float(value) => (value * 0.95).into(),
                Value::String(_) => "other".into(),
                Value::Array(_) => vec!["other"].into(),
                other => panic!("add a value for {path}, whose default is {other}"),
            };
        }
    };
    parsed(special)
}

/// The value at a path such as `engine.role`, in the first table of each list.
fn value_at<'a>(file: &'a Table, path: &str) -> Option<&'a Value> {
    let (outer, rest) = path.split_once('.').unwrap_or((path, ""));
    match file.get(outer)? {
        value if rest.is_empty() => Some(value),
        value => value_at(value.get(0).unwrap_or(value).as_table()?, rest),
    }
}

#[test]
fn each_key_of_the_routers_is_followed_or_named() {
    let folder = tempfile::tempdir().unwrap();
    let mut lost = Vec::new();
    let mut rejected = Vec::new();
    for section in sections::<cairn_router::Config>() {
        let table = section.header.trim_matches(['[', ']']);
        let required = match table {
            "engine" => format!("url = '{ENGINE}'"),
            "tenant" => "name = 'a'\napi_key_file = 'a'".to_owned(),
            _ => String::new(),
        };
        for setting in &section.settings {
            let key = setting.key.as_str();
            let path = format!("{table}.{key}").trim_start_matches('.').to_owned();
            let value = other_value(&path, setting, folder.path());
            let mut keys: Table = required.parse().unwrap();
            keys.insert(key.to_owned(), value.clone());
            let lines = String::from_iter(keys.iter().map(|(key, value)| format!("{key} = {value}\n")));
            let text = format!("{}\n{lines}", section.header);
            let planned = match plan(folder.path(), &text, &["--engine", ENGINE]) {
                Ok(planned) => planned,
                Err(error) => {
                    assert!(format!("{error:#}").contains(key), "{path}: {error:#}");
                    rejected.push(path);
                    continue;
                }
            };
            let routers_have_it = planned.routers.iter().all(|file| value_at(file, &path) == Some(&value));
            let others_have_it = match table {
                "engine" => planned.agent_engine.get(key) == Some(&value),
                // Only https engines need the authority.
                "security" => key == "tls_ca_file" || ROUTERS_OWN_SECURITY.contains(&key),
                _ => true,
            };
            let is_followed = routers_have_it && others_have_it;
            if is_followed == planned.warnings.contains(&path) {
                lost.push(path);
            }
        }
    }
    assert!(lost.is_empty(), "each key must be either followed or named: {lost:?}");
    rejected.sort();
    let own = "cluster data_dir follow index listen metrics_listen name picker.health_listen picker.listen security.tls_cert_file";
    assert_eq!(rejected.join(" "), own);
}

#[test]
fn agent_gets_the_authority_of_an_https_engine() {
    let folder = tempfile::tempdir().unwrap();
    let text = "security.tls_ca_file = '/ca.pem'";
    let planned = plan(folder.path(), text, &["--engine", "https://127.0.0.1:1"]).unwrap();
    assert_eq!(planned.agent_engine["ca_file"].as_str(), Some("/ca.pem"));
}

#[test]
fn engine_with_a_path_keeps_its_own_key_over_the_option() {
    let folder = tempfile::tempdir().unwrap();
    let own = key_file(folder.path(), "own");
    let text = format!("[[engine]]\nurl = '{ENGINE}/v1'\napi_key_file = '{own}'");
    let options = [
        "--engine",
        ENGINE,
        "--engine-api-key-file",
        &key_file(folder.path(), "all"),
    ];
    let planned = plan(folder.path(), &text, &options).unwrap();
    assert_eq!(planned.agent_engine["api_key_file"].as_str(), Some(&*own));
    assert_eq!(value_at(&planned.routers[0], "engine.url"), Some(&ENGINE.into()));
}

#[test]
fn keys_that_the_file_lacks_leave_the_options() {
    let folder = tempfile::tempdir().unwrap();
    let text = format!("[[engine]]\nurl = '{ENGINE}'\nbootstrap = ''");
    let planned = plan(folder.path(), &text, &["--engine", ENGINE, "--role", "decode"]).unwrap();
    let expected: Table = format!("url = '{ENGINE}'\nrole = 'decode'").parse().unwrap();
    assert_eq!(planned.agent_engine, expected.into());
}
