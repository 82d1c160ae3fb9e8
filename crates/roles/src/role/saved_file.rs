//! Warns of saved changes to a role's configuration file that aren't in effect.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_cli::{config_file, settings};
use cairn_router::SAVED_FILE;
use cairn_telemetry::{ConfigWarning, config_text};
use toml::{Table, Value};

use super::Role;

/// Time between two reads. A change counts once two reads agree, so that half a file causes no warning.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of keys in the warning.
const KEYS_SHOWN: usize = 8;

/// The file that operators edit.
pub(super) struct SavedFile {
    /// The file's path.
    pub path: PathBuf,
    /// How operators put the file into effect.
    pub remedy: String,
}

impl SavedFile {
    /// Compares the file with its present content, for as long as the process runs.
    pub(super) fn watch<R: Role>(self) {
        let Some(mut judged) = read(&self.path) else { return };
        let Ok(at_start) = judged.parse::<Table>() else { return };
        let mut latest = judged.clone();
        // The file may be on a network file system that doesn't respond.
        let watching = std::thread::Builder::new().spawn(move || {
            loop {
                std::thread::sleep(INTERVAL);
                let Some(text) = read(&self.path) else { continue };
                if text == latest && text != judged {
                    match self.warning::<R>(&at_start, &text) {
                        Some(warning) => warning.costly().report(),
                        None => ConfigWarning::withdraw(SAVED_FILE),
                    }
                    judged.clone_from(&text);
                }
                latest = text;
            }
        });
        if let Err(error) = watching {
            tracing::warn!(%error, "can't watch the configuration file, so saved changes won't be reported");
        }
    }

    fn warning<R: Role>(&self, at_start: &Table, text: &str) -> Option<ConfigWarning> {
        let path = self.path.display();
        let saved = match parse::<R>(text, at_start) {
            Ok(saved) => saved,
            Err(fault) => {
                let problem = format!("{path} is invalid: {fault}");
                let remedy = format!("correct the file before the {} starts again", R::NAME);
                return Some(ConfigWarning::new(SAVED_FILE, problem, remedy));
            }
        };
        let fixed = |table: &Table| {
            let mut table = table.clone();
            R::remove_followed(&mut table);
            table
        };
        let mut keys = differences(&fixed(at_start), &fixed(&saved));
        if keys.is_empty() {
            return None;
        }
        if keys.len() > KEYS_SHOWN {
            let more = keys.split_off(KEYS_SHOWN).len();
            keys.push(format!("and {more} more"));
        }
        let problem = format!("{path} has changes that aren't in effect: {}", keys.join(", "));
        Some(ConfigWarning::new(SAVED_FILE, problem, &self.remedy))
    }
}

/// The file's settings, or the fault.
fn parse<R: Role>(text: &str, at_start: &Table) -> Result<Table, String> {
    let fault = |error| config_text::fault(&error, text, &settings::commented::<R::Config>());
    let config: R::Config = toml::from_str(text).map_err(fault)?;
    // Flags and variables may complete a file that is invalid alone.
    let was_valid = at_start
        .clone()
        .try_into()
        .is_ok_and(|first| R::validate(&first).is_ok());
    if was_valid {
        R::validate(&config).map_err(|error| error.to_string())?;
    }
    text.parse().map_err(fault)
}

/// `None` unless the path is a readable file. Opening a pipe could block for ever.
fn read(path: &Path) -> Option<String> {
    path.is_file().then(|| config_file::text(path).ok())?
}

/// The keys whose values differ, such as `picker.listen`.
fn differences(one: &Table, other: &Table) -> Vec<String> {
    let absent = Table::new();
    let mut found = Vec::new();
    for key in BTreeSet::from_iter(one.keys().chain(other.keys())) {
        let values = [one.get(key), other.get(key)];
        match values.map(|value| value.map_or(Some(&absent), Value::as_table)) {
            [Some(one), Some(other)] => {
                found.extend(differences(one, other).iter().map(|inner| format!("{key}.{inner}")));
            }
            _ if values[0] != values[1] => found.push(key.escape_debug().to_string()),
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::role::{AgentRole, IndexRole, RouterRole};

    fn problem<R: Role>(at_start: &str, saved: &str) -> Option<String> {
        let file = SavedFile {
            path: "f".into(),
            remedy: "restart".into(),
        };
        let warning = file.warning::<R>(&at_start.parse().unwrap(), saved)?;
        Some(warning.problem.replace("f has changes that aren't in effect: ", ""))
    }

    #[test]
    fn warning_names_the_changes_that_need_a_restart() {
        let at_start = "access_log = true\n[[pool]]\nname = 'm'\naliases = ['a']\n";
        for (saved, keys) in [
            (at_start.replace("true", "false"), "access_log"),
            (at_start.replace("access_log = true", ""), "access_log"),
            (format!("{at_start}[picker]\nmax_streams = 1"), "picker.max_streams"),
            (String::new(), "access_log"),
        ] {
            assert_eq!(problem::<RouterRole>(at_start, &saved).unwrap(), keys, "{saved}");
        }
        for (invalid, fault) in [
            ("lisen = 'sk-secret'", "`listen`"),
            ("\n[[pool", "line 2"),
            ("policy = 'randon'", "randon"),
        ] {
            let problem = problem::<RouterRole>(at_start, invalid).unwrap();
            assert!(problem.contains("is invalid") && problem.contains(fault), "{problem}");
            assert!(!problem.contains("sk-secret"));
        }
    }

    #[test]
    fn changes_that_roles_follow_cause_no_warning() {
        let pool = "[[pool]]\nname = 'm'\n";
        let at_start = format!("{pool}aliases = ['a']\n");
        for saved in [
            format!("# a comment\n{at_start}[queue]"),
            format!("index = ['a:1']\ntenants_file = 't'\n{pool}"),
            format!("{at_start}target_ttft_ms = 1\n[queue]\nenabled = false"),
            format!("{pool}[[pool]]\nname = 'new'\naliases = ['a']"),
            format!("{at_start}[[tenant]]\nname = 't'\napi_key_file = 'k'"),
        ] {
            assert_eq!(problem::<RouterRole>(&at_start, &saved), None, "{saved}");
        }
        assert_eq!(problem::<RouterRole>("", &at_start), None);
        assert_eq!(problem::<AgentRole>("index = ['a:1']", "index = ['b:1']"), None);
        let member = "[[initial_members]]\nid = 1\naddress = 'a:1'";
        assert_eq!(problem::<IndexRole>("", member), None);
    }
}
