//! The routers and settings of a comparison, and which of them run at the same time.

use std::path::Path;
use std::str::FromStr;

use cairn_routing::PolicyConfig;

use crate::live::cluster::Front;
use crate::other_routers::{OTHER_ROUTERS, OtherRouter};
use crate::version;

/// Another router and its settings, given as `ROUTER[/POLICY[:option=value...]]`.
#[derive(Clone, Debug)]
pub struct Compared {
    pub router: &'static OtherRouter,
    settings: Vec<String>,
}

impl FromStr for Compared {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, setting) = text.split_once('/').unwrap_or((text, ""));
        let Some(router) = OTHER_ROUTERS.into_iter().find(|router| router.name == name) else {
            let names = OTHER_ROUTERS.map(|router| router.name).join(", ");
            return Err(format!("unknown router {name:?}; use {names}"));
        };
        let settings = match setting {
            "" => router.settings.iter().map(|setting| (*setting).to_owned()).collect(),
            _ => vec![setting.to_owned()],
        };
        Ok(Self { router, settings })
    }
}

/// A router with one setting.
pub struct Target<'a> {
    pub name: String,
    /// Its row in the summary, which shows the best of the targets that share it. Each policy of Cairn has its own.
    pub row: String,
    /// As the program reports it.
    pub version: String,
    pub front: Front<'a>,
}

/// Cairn with each policy, and the routers that are installed in `dir` with each setting.
pub fn all<'a>(policies: &'a [PolicyConfig], others: &'a [Compared], dir: &Path) -> anyhow::Result<Vec<Target<'a>>> {
    let mut targets = Vec::new();
    for policy in policies.iter().map(PolicyConfig::name) {
        targets.push(Target {
            name: format!("cairn/{policy}"),
            row: format!("cairn/{policy}"),
            version: version::own()?,
            front: Front::Cairn { policy },
        });
    }
    for Compared { router, settings } in others {
        let installed = router.find(dir)?;
        targets.extend(settings.iter().map(|setting| Target {
            name: format!("{}/{setting}", router.name),
            row: router.name.to_owned(),
            version: installed.version.clone(),
            front: Front::Other {
                router: installed.clone(),
                setting,
            },
        }));
    }
    Ok(targets)
}

/// The numbers of the targets, in rounds with one setting of each router. So more settings need more time, not more CPUs.
pub fn rounds(targets: &[Target<'_>]) -> Vec<Vec<usize>> {
    let mut rounds: Vec<Vec<usize>> = Vec::new();
    for (number, target) in targets.iter().enumerate() {
        let round = targets[..number]
            .iter()
            .filter(|earlier| earlier.row == target.row)
            .count();
        rounds.resize_with(rounds.len().max(round + 1), Vec::new);
        rounds[round].push(number);
    }
    rounds
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn router_has_the_given_setting_or_several() {
        let settings = |text: &str| text.parse::<Compared>().map(|compared| compared.settings);
        assert_eq!(settings("vllm-router/round_robin").unwrap(), ["round_robin"]);
        assert_eq!(settings("smg").unwrap()[0], "cache_aware");
        assert!(
            OTHER_ROUTERS
                .iter()
                .all(|router| settings(router.name).unwrap().len() > 2)
        );
        assert!(
            settings("nginx")
                .unwrap_err()
                .contains("sglang-router, smg, vllm-router, dynamo")
        );
    }
}
