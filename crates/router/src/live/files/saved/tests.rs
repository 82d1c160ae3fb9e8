//! Compares a router that follows random edits of its files with one that starts with them.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use cairn_net::security::Credentials;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::config::Config;
use crate::headers::API_KEY;
use crate::live::files::tests::Router;

const TEAMS: usize = 4;
/// The router's own file, and two files for `tenants_file`.
const FILES: [&str; 3] = ["router.toml", "one.toml", "two.toml"];
/// Settings that need a restart. Only the first doesn't decide who is served.
const SETTINGS: [&str; 3] = [
    "access_log = true\n",
    "engine_api_key_file = 'engine.key'\n",
    "pass_through_url = 'http://other.invalid'\n",
];
const FAULTS: [&str; 3] = ["[[pool", "[picker]\nenabeld = true", "[[pool]]\nname = ''"];

/// What the operator has saved.
#[derive(Clone, Debug, Default)]
struct Files {
    /// For each team, the file with its section, which copy of its key file it names, and its weight.
    teams: [Option<(usize, usize, u32)>; TEAMS],
    /// The file that `tenants_file` names; 0: none.
    tenants_file: usize,
    settings: [bool; SETTINGS.len()],
    /// The queue's deadline, and the name of an alias.
    deadline_ms: usize,
    /// A file, and its fault. A fault beyond the list is a missing file.
    fault: Option<(usize, usize)>,
}

/// The weight with which each team is served, 0 without a tenant. The last team has no section in any file.
type Served = BTreeMap<usize, u32>;

impl Files {
    fn edit(&mut self, random: &mut SmallRng) {
        let mut below = |end: usize| random.random_range(0..end);
        self.deadline_ms = below(1_000_000);
        match below(10) {
            0..=2 => self.teams[below(TEAMS)] = Some(([0, self.tenants_file][below(2)], below(2), [1, 2][below(2)])),
            3 => self.teams[below(TEAMS)] = None,
            4 => self.tenants_file = below(FILES.len()),
            5 => {
                self.tenants_file = below(FILES.len());
                for team in self.teams.iter_mut().flatten() {
                    team.0 = self.tenants_file;
                }
            }
            6 => self.settings[below(SETTINGS.len())] ^= true,
            7 => {
                let file = below(FILES.len());
                self.fault = Some((file, below(FAULTS.len() + file.min(1))));
            }
            _ => self.fault = None,
        }
    }

    fn save(&self, dir: &Path) {
        for (at, name) in FILES.into_iter().enumerate() {
            let mut text = String::new();
            if at == 0 {
                text += "index = ['127.0.0.1:1']\n";
                text.extend(SETTINGS.iter().zip(self.settings).filter(|set| set.1).map(|set| *set.0));
                if self.tenants_file > 0 {
                    writeln!(text, "tenants_file = {:?}", dir.join(FILES[self.tenants_file])).unwrap();
                }
                let ms = self.deadline_ms;
                writeln!(
                    text,
                    "[queue]\ndeadline_ms = {ms}\n[[pool]]\nname = 'm'\naliases = ['{ms}']"
                )
                .unwrap();
            }
            for (team, section) in self.teams.iter().enumerate() {
                if let Some((_, copy, weight)) = section.filter(|section| section.0 == at) {
                    let key = dir.join(format!("{team}-{copy}"));
                    writeln!(
                        text,
                        "[[tenant]]\nname = '{team}'\napi_key_file = {key:?}\nweight = {weight}"
                    )
                    .unwrap();
                }
            }
            let fault = self.fault.filter(|fault| fault.0 == at);
            match fault.map_or(Some(&""), |fault| FAULTS.get(fault.1)) {
                Some(fault) => std::fs::write(dir.join(name), text + fault).unwrap(),
                None => drop(std::fs::remove_file(dir.join(name))),
            }
        }
    }

    fn lists(&self, team: usize) -> bool {
        let section = self.teams.get(team).copied().flatten();
        section.is_some_and(|section| section.0 == 0 || section.0 == self.tenants_file)
    }
}

fn key(team: usize) -> String {
    format!("4f9c2b7a1d3e5f60a8b1c7d2e9f3051{team}")
}

fn start(dir: &Path) -> Option<Router> {
    let path = dir.join(FILES[0]);
    let mut config: Config = toml::from_str(&std::fs::read_to_string(&path).unwrap()).ok()?;
    config.source_file = path.display().to_string();
    config.validate().ok()?;
    Router::start(config, &Credentials::default()).ok()
}

fn served(tenants: &Router) -> Served {
    let weight = |team: usize| {
        let headers = http::HeaderMap::from_iter([(API_KEY, key(team).parse().unwrap())]);
        let (_, tenant) = tenants.salt(&headers, None).ok()?;
        Some((team, tenant.map_or(0, |tenant| tenant.weight)))
    };
    (0..=TEAMS).filter_map(weight).collect()
}

#[test]
fn reload_equals_a_restart_or_keeps_the_tenants_and_says_why() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for (team, copy) in (0..TEAMS).flat_map(|team| [(team, 0), (team, 1)]) {
        std::fs::write(dir.join(format!("{team}-{copy}")), key(team)).unwrap();
    }
    let (mut applied, mut held) = (0, 0);
    for seed in 0..100 {
        let random = &mut SmallRng::seed_from_u64(seed);
        let mut files = Files::default();
        (0..4).for_each(|_| files.edit(random));
        files.fault = None;
        files.save(dir);
        let (running, at_start) = (start(dir).unwrap(), files.settings);
        for _ in 0..8 {
            let before = served(&running);
            let sections = || {
                let sections = running.live.sections();
                (
                    sections.queue.deadline_ms.to_string(),
                    Vec::from_iter(sections.aliases.keys().cloned()),
                )
            };
            let sections_before = sections();
            (0..random.random_range(1..4)).for_each(|_| files.edit(random));
            files.save(dir);
            let reloaded = &running.source.0;
            reloaded.read_again();
            let (now, roster) = (served(&running), reloaded.current());
            let restarted = start(dir).as_ref().map(served);
            let case = format!("seed {seed}: {files:?}, {before:?} to {now:?}, restarted {restarted:?}");
            let opens = |served: &Served| served.contains_key(&TEAMS) && !before.contains_key(&TEAMS);
            if files.settings[1..] == at_start[1..] && restarted.as_ref().is_some_and(|served| !opens(served)) {
                assert_eq!(Some(now), restarted, "{case}");
                assert!(roster.tolerated.is_empty() && roster.warnings.is_empty(), "{case}");
                let ms = files.deadline_ms.to_string();
                assert_eq!(sections(), (ms.clone(), vec![ms]), "{case}");
                applied += 1;
                continue;
            }
            assert_eq!(sections(), sections_before, "{case}");
            assert!(
                now.iter().all(|(team, weight)| before.get(team) == Some(weight)),
                "{case}"
            );
            for team in before.keys() {
                let stays = match &restarted {
                    Some(restarted) if opens(restarted) => false,
                    Some(restarted) => restarted.contains_key(team) || before.contains_key(&TEAMS),
                    None if files.lists(*team) => true,
                    None => continue,
                };
                // A tenant that has moved into a deleted file is in no file.
                let is_lost = files.fault == Some((files.tenants_file, FAULTS.len()));
                assert!(now.contains_key(team) == stays || is_lost, "{team}: {case}");
            }
            // The process reports an invalid file of a router without tenants.
            let needs_no_reason = restarted.map_or(!running.are_required(), |restarted| restarted == now);
            assert!(
                needs_no_reason || !roster.tolerated.is_empty() || !roster.warnings.is_empty(),
                "{case}"
            );
            held += 1;
        }
    }
    assert!(applied > 200 && held > 200, "{applied}, {held}");
}
