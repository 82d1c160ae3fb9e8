//! Everything that release 4ebd320 accepted must still be accepted: configuration files, subcommands and flags.
//!
//! `release_4ebd320/` has that release's configuration files, the printed defaults, and the help pages.

use crate::support;

use std::collections::BTreeMap;
use std::process::{Command, Stdio};

use crate::support::CAIRN;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value as Json;
use toml::{Table, Value};

/// The released configuration files of a role: the file of a real cluster, and the printed defaults.
struct Released {
    role: &'static str,
    cluster: &'static str,
    defaults: &'static str,
}

const RELEASED: [Released; 4] = [
    Released {
        role: "index",
        cluster: include_str!("../release_4ebd320/index.toml"),
        defaults: include_str!("../release_4ebd320/default-index.toml"),
    },
    Released {
        role: "agent",
        cluster: include_str!("../release_4ebd320/agent.toml"),
        defaults: include_str!("../release_4ebd320/default-agent.toml"),
    },
    Released {
        role: "router",
        cluster: include_str!("../release_4ebd320/router.toml"),
        defaults: include_str!("../release_4ebd320/default-router.toml"),
    },
    Released {
        role: "engine",
        cluster: include_str!("../release_4ebd320/engine.toml"),
        defaults: include_str!("../release_4ebd320/default-engine.toml"),
    },
];
const HELP: &str = include_str!("../release_4ebd320/help.txt");

/// Parses a configuration as the role does; returns all settings by path.
fn load(role: &str, config: Table) -> Result<BTreeMap<String, Json>, String> {
    fn parse<C: DeserializeOwned + Serialize>(
        config: Table,
        complete: fn(&mut C),
    ) -> Result<BTreeMap<String, Json>, String> {
        let mut config: C = config.try_into().map_err(|error| error.to_string())?;
        complete(&mut config);
        let mut settings = BTreeMap::new();
        flatten("", &serde_json::to_value(config).unwrap(), &mut settings);
        Ok(settings)
    }
    match role {
        "index" => parse::<cairn_index_node::Config>(config, |_| {}),
        "agent" => parse::<cairn_agent::Config>(config, |_| {}),
        "router" => parse::<cairn_router::Config>(config, |_| {}),
        "engine" => parse::<cairn_engine_sim::Config>(config, |config| {
            (config.cache.gpu_blocks, config.ranks) = (Some(config.gpu_blocks()), Some(config.ranks()));
        }),
        other => panic!("there is no role {other}"),
    }
}

fn flatten(path: &str, value: &Json, settings: &mut BTreeMap<String, Json>) {
    match value {
        Json::Object(fields) => fields
            .iter()
            .for_each(|(name, value)| flatten(&format!("{path}.{name}"), value, settings)),
        Json::Array(items) => items
            .iter()
            .enumerate()
            .for_each(|(at, value)| flatten(&format!("{path}[{at}]"), value, settings)),
        _ => {
            settings.insert(path.to_owned(), value.clone());
        }
    }
}

/// The defaults with all settings and sections that are commented out as examples.
fn with_examples(defaults: &str) -> Table {
    let is_example = |line: &str| {
        let name = line
            .trim_start_matches('[')
            .split([' ', ']'])
            .next()
            .unwrap_or_default();
        let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_lowercase() || c == '_');
        is_name && (line.starts_with('[') || line[name.len()..].starts_with(" = "))
    };
    let lines = defaults.lines().map(|line| match line.strip_prefix("# ") {
        Some(example) if is_example(example) => example,
        _ => line,
    });
    lines.collect::<Vec<_>>().join("\n").parse().unwrap()
}

/// Other values for a setting; at least one value is valid.
fn other_values(value: &Value) -> Vec<Value> {
    const NAMES: [&str; 8] = [
        "off",
        "vllm",
        "prefill",
        "random",
        "bytes",
        "json",
        "on-eviction",
        "llama-70b-8gpu",
    ];
    match value {
        Value::Integer(number) => vec![Value::Integer((number * 2).max(1))],
        Value::Float(number) => vec![Value::Float(if *number == 0.0 { 1.0 } else { number / 2.0 })],
        Value::Boolean(is_set) => vec![Value::Boolean(!is_set)],
        Value::String(text) => {
            // Addresses and versions end with a digit.
            let changed = match text.strip_suffix(|last: char| last.is_ascii_digit()) {
                Some(start) => format!("{start}{}", if text.ends_with('1') { '2' } else { '1' }),
                None => format!("{text}x"),
            };
            let names = NAMES.into_iter().map(str::to_owned);
            [changed].into_iter().chain(names).map(Value::String).collect()
        }
        other => panic!("{other} is not a single setting"),
    }
}

/// All settings of a configuration, in a fixed order.
fn settings(value: &mut Value) -> Vec<&mut Value> {
    match value {
        Value::Table(fields) => fields.iter_mut().flat_map(|(_, value)| settings(value)).collect(),
        Value::Array(items) => items.iter_mut().flat_map(settings).collect(),
        single => vec![single],
    }
}

/// A setting keeps its meaning if another value changes exactly one loaded setting, from the old to the new value.
#[test]
fn released_settings_keep_their_meaning() {
    let json = |value: &Value| serde_json::to_value(value).unwrap();
    for Released {
        role,
        cluster,
        defaults,
    } in RELEASED
    {
        for config in [cluster.parse().unwrap(), with_examples(defaults)] {
            let before = load(role, config.clone()).unwrap_or_else(|error| panic!("{role}: {error}"));
            let config = Value::Table(config);
            for at in 0..settings(&mut config.clone()).len() {
                let old = settings(&mut config.clone())[at].clone();
                let changed = other_values(&old).into_iter().find_map(|new| {
                    let mut config = config.clone();
                    *settings(&mut config)[at] = new.clone();
                    Some((new, load(role, config.try_into().unwrap()).ok()?))
                });
                let (new, after) = changed.unwrap_or_else(|| panic!("{role}: no other value than {old} is valid"));
                let differences: Vec<_> = before
                    .iter()
                    .filter(|(path, value)| after.get(*path) != Some(value))
                    .map(|(path, value)| (value.clone(), after.get(path).cloned().unwrap_or_default()))
                    .collect();
                assert_eq!(
                    differences,
                    [(json(&old), json(&new))],
                    "{role}: {old} changed to {new}"
                );
            }
        }
    }
}

#[test]
fn released_defaults_are_unchanged() {
    for Released { role, defaults, .. } in RELEASED {
        let released = load(role, defaults.parse().unwrap()).unwrap();
        assert_eq!(load(role, Table::new()).unwrap(), released, "{role}");
    }
}

/// Runs `cairn ARGS`; returns the standard error on failure.
fn accepted(args: &[String]) -> Result<(), String> {
    let output = Command::new(CAIRN).args(args).stdin(Stdio::null()).output().unwrap();
    match output.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

/// A valid value for an argument, from the argument's line of a help page.
fn example_value(line: &str) -> String {
    let default = line
        .split_once("[default: ")
        .and_then(|(_, rest)| rest.split(']').next());
    match default {
        Some(default) if default != "\"\"" => default.to_owned(),
        _ if line.contains("<BYTES:KIND:CONNECTIONS>") => "32768:whole:1".to_owned(),
        // Valid as a number, a name and a path.
        _ => "4".to_owned(),
    }
}

/// The arguments that a help page lists, each with a value if needed.
fn listed_arguments(page: &str) -> Vec<String> {
    let mut args = Vec::new();
    for line in page.lines().map(str::trim_start) {
        let mut words = line.split_whitespace();
        match (words.next(), words.next()) {
            (Some(flag), value) if flag.starts_with("--") => {
                args.push(flag.to_owned());
                if value.is_some_and(|value| value.starts_with('<')) {
                    args.push(example_value(line));
                }
            }
            (Some(positional), _) if positional.starts_with('<') => args.push(example_value(line)),
            _ => {}
        }
    }
    args
}

#[test]
fn released_subcommands_and_flags_are_accepted() {
    let mut flags = 0;
    for page in HELP.split("$ cairn ").skip(1) {
        let (command, page) = page.split_once("--help\n").unwrap();
        let mut args: Vec<String> = command.split_whitespace().map(str::to_owned).collect();
        let listed = listed_arguments(page);
        flags += listed.iter().filter(|arg| arg.starts_with("--")).count();
        args.extend(listed);
        // With --help the command only parses the preceding arguments.
        args.push("--help".to_owned());
        accepted(&args).unwrap_or_else(|error| panic!("cairn {args:?}: {error}"));
    }
    assert!(flags > 100, "only {flags} flags were found in the help pages");
}

/// Flags that have a better name now: subcommand, released name, new name, and a value if needed.
const RENAMED_FLAGS: [(&str, &str, &str, &str); 19] = [
    ("index", "--cluster-token", "--cluster-token-file", "FILE"),
    ("agent", "--cluster-token", "--cluster-token-file", "FILE"),
    ("router", "--cluster-token", "--cluster-token-file", "FILE"),
    ("engine", "--cluster-token", "--cluster-token-file", "FILE"),
    ("status", "--cluster-token", "--cluster-token-file", "FILE"),
    ("status", "--tls-ca", "--tls-ca-file", "FILE"),
    ("drain", "--tls-ca", "--tls-ca-file", "FILE"),
    ("members", "--tls-ca", "--tls-ca-file", "FILE"),
    ("policy", "--tls-ca", "--tls-ca-file", "FILE"),
    ("explain", "--token", "--operator-token-file", "FILE"),
    ("explain", "--tls-ca", "--tls-ca-file", "FILE"),
    ("replay", "--trace-block", "--trace-block-size", "512"),
    ("calibrate", "--longest", "--max-prompt-tokens", "2048"),
    ("calibrate", "--write", "--output", "FILE"),
    ("bench router", "--peers", "--compare", ""),
    ("bench router", "--peers-dir", "--compare-venv", "DIR"),
    ("bench router", "--peers-policy", "--compare-policy", "random"),
    ("bench cluster", "--memberships", "--preload-blocks", "100"),
    ("bench cluster", "--away", "--follower-downtime-s", "1"),
];

/// Both names set the same argument, and so can't be used together. Only the new name is documented.
#[test]
fn renamed_flags_keep_their_released_names() {
    for (command, released, new, value) in RENAMED_FLAGS {
        let mut args: Vec<String> = command.split(' ').map(str::to_owned).collect();
        let help = Command::new(CAIRN).args(&args).arg("--help").output().unwrap();
        let help = String::from_utf8(help.stdout).unwrap();
        let documented = |flag: &str| help.split_whitespace().any(|word| word == flag);
        assert!(documented(new) && !documented(released), "{command} {new}: {help}");
        for flag in [released, new] {
            args.extend(
                [flag, value]
                    .into_iter()
                    .filter(|arg| !arg.is_empty())
                    .map(str::to_owned),
            );
        }
        let error = accepted(&args).unwrap_err();
        assert!(
            error.contains("cannot be used multiple times"),
            "cairn {args:?}: {error}"
        );
    }
}

#[test]
fn recover_alone_is_an_alias_of_force_new_cluster() {
    let error = |name: &str| support::run_error(&["members", name, "--config", "/nonexistent/cairn.toml"]);
    assert!(error("force-new-cluster").contains("/nonexistent/cairn.toml"));
    assert_eq!(error("recover-alone"), error("force-new-cluster"));
}
