//! How Cairn is set up for a measurement.

use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context, bail};
use cairn_routing::PolicyConfig;

use super::envoy::Style;

/// Most routers; each is a process.
const ROUTERS_MAX: u32 = 16;
/// Widest gate.
const GATE_MAX: u32 = 1_000_000;
/// Longest target: an hour.
const TARGET_MS_MAX: u32 = 3_600_000;

/// A policy and options, given as `POLICY[:no-queue][:envoy[=metadata]][:routers=N][:gate=N][:target=MS][:tpot=MS][:program=FILE]`.
#[derive(Clone, Debug, PartialEq)]
pub struct Setting {
    /// The setting as given on the command line.
    pub name: String,
    pub policy: &'static str,
    pub has_queue: bool,
    /// Set if each router is the endpoint picker of an Envoy, which carries the requests.
    pub envoy: Option<Style>,
    /// Number of routers, if different from the other settings'.
    pub routers: Option<u32>,
    /// Maximum number of conversations that the client runs at once. The gate shows what a router could reach with
    /// admission control.
    pub gate: Option<u32>,
    /// The queue's TTFT SLO; 0 for none.
    pub target_ms: u32,
    /// The queue's TPOT SLO; 0 for none.
    pub tpot_ms: u32,
    /// Another build of Cairn for the routers, such as an earlier release.
    pub program: Option<PathBuf>,
}

impl Setting {
    /// A policy with default settings.
    pub fn of(policy: &PolicyConfig) -> Self {
        Self {
            name: policy.name().to_owned(),
            policy: policy.name(),
            has_queue: true,
            envoy: None,
            routers: None,
            gate: None,
            target_ms: 0,
            tpot_ms: 0,
            program: None,
        }
    }
}

impl FromStr for Setting {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let mut parts = text.trim().split(':');
        let mut setting = Self::of(&PolicyConfig::by_name(parts.next().unwrap_or_default())?);
        text.trim().clone_into(&mut setting.name);
        for option in parts {
            let number = |value: &str, most: u32| {
                let number = value.parse().ok().filter(|number| (1..=most).contains(number));
                number.with_context(|| format!("{option} in --policies is out of range; use 1 to {most}"))
            };
            match option.split_once('=') {
                None if option == "no-queue" => setting.has_queue = false,
                None if option == "envoy" => setting.envoy = Some(Style::Header),
                Some(("envoy", "metadata")) => setting.envoy = Some(Style::Metadata),
                Some(("routers", value)) => setting.routers = Some(number(value, ROUTERS_MAX)?),
                Some(("gate", value)) => setting.gate = Some(number(value, GATE_MAX)?),
                Some(("target", value)) => setting.target_ms = number(value, TARGET_MS_MAX)?,
                Some(("tpot", value)) => setting.tpot_ms = number(value, TARGET_MS_MAX)?,
                Some(("program", path)) => setting.program = Some(path.into()),
                Some(_) | None => {
                    bail!(
                        "unknown option {option:?} in --policies; use no-queue, envoy, envoy=metadata, routers=N, gate=N, target=MS, tpot=MS or program=FILE"
                    )
                }
            }
        }
        Ok(setting)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;
    use rand::seq::IndexedRandom;

    use super::*;

    #[test]
    fn any_options_are_read_or_the_wrong_one_is_named() {
        let (good, bad) = (
            [
                "no-queue",
                "routers=2",
                "gate=28",
                "envoy",
                "target=900",
                "tpot=40",
                "program=a/b",
            ],
            ["", "gate", "gate=0", "routers=17", "routers=x", "no-queue=1", "envoy=x"],
        );
        let all = [&good[..], &good, &bad].concat();
        let mut draw = SmallRng::seed_from_u64(1);
        for case in 0..500 {
            let options: Vec<&str> = (0..case % 4).map(|_| *all.choose(&mut draw).unwrap()).collect();
            let text = [&["kv"], &options[..]].concat().join(":");
            let read = text.parse::<Setting>();
            if let Some(wrong) = options.iter().find(|option| bad.contains(option)) {
                assert!(read.unwrap_err().to_string().contains(wrong), "{text}");
                continue;
            }
            let expected = Setting {
                name: text,
                policy: "kv",
                has_queue: !options.contains(&good[0]),
                envoy: options.contains(&good[3]).then_some(Style::Header),
                routers: options.contains(&good[1]).then_some(2),
                gate: options.contains(&good[2]).then_some(28),
                target_ms: 900 * u32::from(options.contains(&good[4])),
                tpot_ms: 40 * u32::from(options.contains(&good[5])),
                program: options.contains(&good[6]).then(|| "a/b".into()),
            };
            assert_eq!(read.unwrap(), expected);
        }
    }
}
