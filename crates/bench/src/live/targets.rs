//! The routers and settings of a comparison, and which targets run at the same time.

use std::path::Path;
use std::str::FromStr;

use super::cluster::Front;
use super::setting::Setting;
use crate::other_routers::{DYNAMO, OTHER_ROUTERS, OtherRouter, dynamo};
use crate::version;

/// Another router and its settings, given as `ROUTER[/POLICY[:option=value...]]`.
#[derive(Clone, Debug)]
pub struct Compared {
    router: &'static OtherRouter,
    /// `None`: several, depending on what is measured.
    setting: Option<String>,
}

impl Compared {
    /// Fails if the router needs more of engines than their URLs.
    pub fn check_for_running_engines(&self) -> anyhow::Result<()> {
        self.router.check_for_running_engines(self.setting.as_deref())
    }
}

impl FromStr for Compared {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, setting) = text.split_once('/').unwrap_or((text, ""));
        let Some(router) = OTHER_ROUTERS.into_iter().find(|router| router.name == name) else {
            let names = OTHER_ROUTERS.map(|router| router.name).join(", ");
            return Err(format!("unknown router {name:?}; use {names}"));
        };
        let setting = (!setting.is_empty()).then(|| setting.to_owned());
        Ok(Self { router, setting })
    }
}

/// A router with one setting.
pub struct Target<'a> {
    pub name: String,
    /// The target's row in the summary, which shows the best target of each row. Each policy of Cairn has a separate
    /// row.
    pub row: String,
    /// The version that the program reports.
    pub version: String,
    pub front: Front<'a>,
}

impl Target<'_> {
    /// The router and its policy, without the options.
    pub fn short_name(&self) -> &str {
        self.name.split(':').next().unwrap_or_default()
    }
}

/// Cairn with each of the `own` settings, and the routers that are installed in `dir` with the given setting or the
/// `usual` settings. For Dynamo, starts the command again in a separate network namespace.
pub fn all<'a>(
    own: Vec<Setting>,
    others: &'a [Compared],
    usual: impl Fn(&OtherRouter) -> &'static [&'static str],
    dir: &Path,
) -> anyhow::Result<Vec<Target<'a>>> {
    if others.iter().any(|other| other.router == DYNAMO) {
        dynamo::leave_network()?;
    }
    let mut targets = Vec::new();
    for setting in own {
        targets.push(Target {
            name: format!("cairn/{}", setting.name),
            row: format!("cairn/{}", setting.name),
            version: match &setting.program {
                Some(program) => version::reported(program, &["--version"])?,
                None => version::own()?,
            },
            front: Front::Cairn(setting),
        });
    }
    for Compared { router, setting } in others {
        let installed = router.find(dir)?;
        let settings = setting
            .as_deref()
            .map_or_else(|| usual(router).to_vec(), |one| vec![one]);
        targets.extend(settings.into_iter().map(|setting| Target {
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
        let setting = |text: &str| text.parse::<Compared>().map(|compared| compared.setting);
        assert_eq!(setting("vllm-router/round_robin").unwrap().unwrap(), "round_robin");
        assert_eq!(setting("smg").unwrap(), None);
        assert!(
            setting("nginx")
                .unwrap_err()
                .contains("sglang-router, smg, vllm-router, dynamo")
        );
    }
}
