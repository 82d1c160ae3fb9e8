//! `--print-config` and `docs/configuration.md` have every setting of every role.

use std::fmt::Debug;
use std::path::Path;
use std::process::Command;

use cairn_cli::settings::{Section, sections};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;

use crate::support::CAIRN;

/// The page is generated from here on.
const MARK: &str = "<!-- Generated from the doc comments of the settings: run the tests with CAIRN_BLESS=1. -->\n";

/// Checks what a role prints, and returns the output as a configuration.
fn printed<T: DeserializeOwned + Default + PartialEq + Debug>(role: &str) -> T {
    let output = Command::new(CAIRN).args([role, "--print-config"]).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(toml::from_str::<T>(&text).unwrap(), T::default());
    assert!(output.status.success() && !text.contains("##\n"), "{text}");
    let all = text.replace("\n# ", "\n");
    toml::from_str::<T>(&all).expect("each setting has a default or an example");
    // For an unknown key, the parser lists the keys of that section.
    for section in all.split("\n\n") {
        let error = toml::from_str::<T>(&all.replace(section, &format!("{section}\nunknown = 1"))).unwrap_err();
        let keys: Vec<&str> = error.message().split('`').skip(3).step_by(2).collect();
        assert!(!keys.is_empty() || section.contains("[engine.events]"), "{error}");
        for key in keys {
            let is_printed = section.contains(&format!("\n{key} = ")) || all.contains(&format!("{key}]"));
            assert!(is_printed, "{role}: {key}");
        }
    }
    T::default()
}

#[test]
fn printed_configs_are_complete_and_the_defaults() {
    printed::<cairn_router::Config>("router").validate().unwrap();
    printed::<cairn_agent::Config>("agent").validate().unwrap();
    printed::<cairn_index_node::Config>("index").validate().unwrap();
    printed::<cairn_tier::Config>("tier").validate().unwrap();
    printed::<cairn_engine_sim::Config>("engine").validate().unwrap();
}

fn table<T: JsonSchema>(title: &str) -> String {
    let mut text = format!("\n## {title}\n\n| setting | default | meaning |\n|---|---|---|\n");
    for Section {
        header, help, settings, ..
    } in sections::<T>()
    {
        if !header.is_empty() {
            text += &format!("| **`{header}`** | | {help} |\n");
        }
        for setting in settings
            .iter()
            .filter(|_| !["[security]", "[telemetry]"].contains(&&*header))
        {
            let (key, value, help) = (&setting.key, &setting.value, &setting.help);
            text += &match setting.is_example {
                true => format!("| `{key}` | | {help} Example: `{value}` |\n"),
                false => format!("| `{key}` | `{value}` | {help} |\n"),
            };
        }
    }
    text
}

/// The applied file has some of the router's sections, so its table only points to those.
fn applied_file() -> String {
    let mut text = "\n## Applied file\n\nThe file of `cairn apply` has these sections, with the same settings as in a [router's file](#router).\n\n\
                    | section | meaning |\n|---|---|\n"
        .to_owned();
    for Section { header, help, .. } in sections::<cairn_router::document::FleetConfig>() {
        if !header.is_empty() {
            text += &format!("| **`{header}`** | {help} |\n");
        }
    }
    text
}

#[test]
fn page_of_settings_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/configuration.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let parts = [
        page.split_inclusive(MARK).next().unwrap().to_owned(),
        table::<cairn_router::Config>("Router"),
        applied_file(),
        table::<cairn_agent::Config>("Agent"),
        table::<cairn_index_node::Config>("Index node"),
        table::<cairn_tier::Config>("Tier"),
        table::<cairn_engine_sim::Config>("Simulated engine"),
        table::<cairn_net::security::Security>("`[security]` of all roles"),
        table::<cairn_telemetry::TelemetryConfig>("`[telemetry]` of all roles"),
    ];
    cairn_testkit::golden(&path, parts.concat());
}
