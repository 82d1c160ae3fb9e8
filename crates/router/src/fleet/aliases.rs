//! The configured aliases, which follow `aliases_file` while the router runs.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use cairn_net::security::{CredentialFiles, Credentials, Reloaded};
use cairn_telemetry::{ConfigWarning, config_text};
use tokio::sync::Notify;

use crate::config::Config;

/// The subject of the warning about a rejected file.
const SETTING: &str = "pool.aliases";

/// Each alias, with the name of its `[[pool]]` section.
pub(crate) type AliasMap = BTreeMap<String, String>;

/// The aliases of the last valid configuration.
pub(crate) struct Aliases {
    current: Arc<ArcSwap<AliasMap>>,
    changed: Arc<Notify>,
    file: OnceLock<Reloaded<AliasFile>>,
}

struct AliasFile {
    path: PathBuf,
    is_held: Box<dyn Fn() -> bool + Send + Sync>,
    current: Arc<ArcSwap<AliasMap>>,
    changed: Arc<Notify>,
}

/// Why a file's aliases aren't used.
#[derive(Clone, PartialEq)]
struct Rejection {
    problem: String,
    mentions_aliases: bool,
}

impl Aliases {
    /// `changed` is notified after each change.
    pub(crate) fn new(config: &Config, changed: Arc<Notify>) -> Self {
        Self {
            current: Arc::new(ArcSwap::from_pointee(aliases_in(config))),
            changed,
            file: OnceLock::new(),
        }
    }

    pub(crate) fn current(&self) -> Arc<AliasMap> {
        self.current.load_full()
    }

    /// Takes the aliases from a file, now and whenever `credentials` find the file changed.
    /// While `is_held`, the file's other settings aren't in effect, and so its aliases wait too.
    /// An unusable file is only a warning: `cairn up` may restart a router while the user edits the file.
    pub(crate) fn follow(
        &self,
        path: &Path,
        credentials: &Credentials,
        is_held: impl Fn() -> bool + Send + Sync + 'static,
    ) {
        if !path.is_file() {
            let problem = format!("{} is missing, or no regular file", path.display());
            ConfigWarning::new(SETTING, problem, "create the file, or correct `aliases_file`")
                .costly()
                .report();
        }
        if let Ok(found) = read(path)
            && let Some(lost) = self.current().keys().find(|alias| !found.contains_key(*alias))
        {
            let problem = format!("{} lacks the alias {lost}, which is therefore ignored", path.display());
            ConfigWarning::new("aliases_file", problem, "write all aliases into that file")
                .costly()
                .report();
        }
        let Ok(file) = Reloaded::load(AliasFile {
            path: path.to_owned(),
            is_held: Box::new(is_held),
            current: Arc::clone(&self.current),
            changed: Arc::clone(&self.changed),
        });
        credentials.watch_files(self.file.get_or_init(|| file));
    }
}

impl CredentialFiles for AliasFile {
    type Content = Result<AliasMap, Rejection>;
    type Value = ();
    type Error = Infallible;

    fn read(&self) -> Result<Self::Content, Infallible> {
        let found = read(&self.path);
        if (self.is_held)() && found.as_ref().is_ok_and(|aliases| *aliases != **self.current.load()) {
            let path = self.path.display();
            return Ok(Err(Rejection {
                problem: format!("{path} has other changes that are invalid or need a restart"),
                mentions_aliases: true,
            }));
        }
        Ok(found)
    }

    fn parse(&self, content: &Self::Content) -> Result<(), Infallible> {
        match content {
            Ok(aliases) => {
                ConfigWarning::withdraw(SETTING);
                self.current.store(Arc::new(aliases.clone()));
                self.changed.notify_one();
            }
            // A router without aliases needs its configuration file only to start.
            Err(rejection) if !rejection.mentions_aliases && self.current.load().is_empty() => {}
            Err(rejection) => {
                let remedy =
                    "correct the file, or restart the router if it is valid; the previous aliases stay until then";
                ConfigWarning::new(SETTING, &rejection.problem, remedy)
                    .costly()
                    .report();
            }
        }
        Ok(())
    }

    fn describe(&self, (): &()) -> String {
        format!("aliases; number in force: {}", self.current.load().len())
    }
}

fn aliases_in(config: &Config) -> AliasMap {
    let sections = config.pool.iter();
    sections
        .flat_map(|pool| pool.aliases.iter().map(|alias| (alias.clone(), pool.name.clone())))
        .collect()
}

fn read(path: &Path) -> Result<AliasMap, Rejection> {
    let rejected = |problem: String, text: &str| Rejection {
        problem: format!("{}: {problem}", path.display()),
        mentions_aliases: text.contains("alias"),
    };
    // Opening a pipe could block for ever.
    let bytes = match path.is_file() {
        true => std::fs::read(path).map_err(|error| format!("can't be read: {error}")),
        false => Err("is missing, or no regular file".to_owned()),
    };
    let text = bytes.and_then(|bytes| config_text::decode(&bytes));
    let text = text.map_err(|problem| rejected(problem, ""))?;
    // Editors empty a file before they write it.
    if text.is_empty() {
        return Err(rejected(
            "is empty; to remove all aliases, leave a comment".to_owned(),
            "",
        ));
    }
    // The library's own text quotes the line, which may hold a secret.
    let config: Config = toml::from_str(&text).map_err(|error| {
        let before = text.bytes().take(error.span().map_or(0, |span| span.start));
        let line = 1 + before.filter(|byte| *byte == b'\n').count();
        rejected(format!("line {line}: {}", error.message()), &text)
    })?;
    config
        .validate_pools()
        .map_err(|error| rejected(error.to_string(), &text))?;
    Ok(aliases_in(&config))
}
