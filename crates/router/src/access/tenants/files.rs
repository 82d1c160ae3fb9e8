//! All files of the tenants. The files are read together, but accepted or rejected separately.

use std::path::Path;
use std::sync::Arc;

use cairn_net::security::{CredentialFiles, Secret};
use cairn_telemetry::ConfigWarning;
use parking_lot::Mutex;

use super::list::List;
use super::reader::{Content, Reader};
use super::roster::{Roster, Section};
use crate::access::key_file;
use crate::config::{Config, TenantConfig};

/// The router's configuration file and `tenants_file`, with the key files named there.
pub(super) struct TenantFiles {
    /// The configuration at the router's start.
    config: Config,
    reader: Mutex<Reader>,
    in_force: Mutex<InForce>,
}

struct InForce {
    lists: Lists,
    roster: Arc<Roster>,
    warnings: Vec<ConfigWarning>,
}

/// While a file is rejected, its list is the remainder of the last valid list.
#[derive(Clone, Default, PartialEq)]
struct Lists {
    configured: List,
    of_tenants_file: List,
}

/// The contents of the files.
#[derive(Clone, PartialEq)]
pub(super) struct Contents {
    lists: Lists,
    configuration_problem: Option<String>,
    tenants_file_problem: Option<String>,
    sections: Vec<Section>,
}

impl TenantFiles {
    pub(super) fn new(config: &Config) -> Self {
        let mut lists = Lists::default();
        lists.configured.tenants.clone_from(&config.tenant);
        let roster = Roster {
            is_required: config.has_tenants(),
            ..Roster::default()
        };
        Self {
            config: config.clone(),
            reader: Mutex::default(),
            in_force: Mutex::new(InForce {
                lists,
                roster: Arc::new(roster),
                warnings: Vec::new(),
            }),
        }
    }

    /// Brings `list` up to date as far as the router's saved configuration allows. Returns the file's problem.
    fn read_configuration(&self, reader: &mut Reader, list: &mut List) -> Option<String> {
        let path = Path::new(&self.config.source_file);
        // A router needs this file only to start.
        if !path.is_file() {
            return None;
        }
        let had_tenants = !list.tenants.is_empty();
        let problem = read_list(reader, path, list, List::of_configuration).err()?;
        had_tenants.then(|| format!("tenants: {}: {problem}", path.display()))
    }

    /// The same for `tenants_file`.
    fn read_tenants_file(&self, reader: &mut Reader, list: &mut List) -> Option<String> {
        let path = &self.config.tenants_file;
        if path.is_empty() {
            return None;
        }
        let problem = read_list(reader, path.as_ref(), list, List::of_tenants_file).err()?;
        Some(format!("tenants_file: {path}: {problem}"))
    }

    fn warnings(&self, contents: &Contents, is_required: bool) -> Vec<ConfigWarning> {
        let Lists {
            configured,
            of_tenants_file,
        } = &contents.lists;
        let mut warnings = of_tenants_file.warnings.clone();
        warnings.extend(TenantConfig::warnings(&of_tenants_file.tenants));
        for warning in &mut warnings {
            warning.setting.insert_str(0, "tenants_file: ");
        }
        warnings.extend(TenantConfig::warnings(&configured.tenants));
        warnings.extend(self.config.class_warnings(&configured.tenants));
        for section in &contents.sections {
            let keys = section.keys.as_deref().unwrap_or_default();
            if let Some(at) = keys.iter().position(|key| key.looks_unintended(keys)) {
                let path = section.config.api_key_file.display();
                let problem = format!(
                    "key {} in {path} looks like a label or has a remark, but the whole line is a valid key",
                    at + 1
                );
                let remedy = "begin a comment with a space and #, or put the key into quotes";
                warnings.push(ConfigWarning::new(format!("tenant {}", section.config.name), problem, remedy).costly());
            }
        }
        if is_required && configured.tenants.is_empty() && self.config.tenants_file.is_empty() {
            let problem =
                "the last one was removed, so the router serves nobody. After a restart, it would need no key";
            let remedy = "add a [[tenant]], or set tenants_file to an empty file before the restart";
            warnings.push(ConfigWarning::new("tenant", problem, remedy).costly());
        }
        warnings
    }
}

impl CredentialFiles for TenantFiles {
    type Content = Contents;
    type Value = Arc<Roster>;
    type Error = std::convert::Infallible;

    fn read(&self) -> Result<Contents, Self::Error> {
        let reader = &mut *self.reader.lock();
        let mut lists = self.in_force.lock().lists.clone();
        let configuration_problem = self.read_configuration(reader, &mut lists.configured);
        let tenants_file_problem = self.read_tenants_file(reader, &mut lists.of_tenants_file);
        let tenants = lists.configured.tenants.iter().chain(&lists.of_tenants_file.tenants);
        let sections = tenants.map(|config| Section {
            config: config.clone(),
            keys: read_keys(reader, &config.api_key_file),
            secret: config.secret_file.as_deref().map(|path| reader.read(path, read_secret)),
        });
        let sections = sections.collect();
        reader.finish();
        Ok(Contents {
            lists,
            configuration_problem,
            tenants_file_problem,
            sections,
        })
    }

    fn parse(&self, contents: &Contents) -> Result<Arc<Roster>, Self::Error> {
        let in_force = &mut *self.in_force.lock();
        let mut next = in_force.roster.next(&contents.sections);
        next.is_required = in_force.roster.is_required || !contents.sections.is_empty();
        if let Some(problem) = &contents.tenants_file_problem {
            next.problems.insert(0, problem.clone());
        }
        // `cairn up` may restart a router while the user edits the file.
        next.tolerated.extend(contents.configuration_problem.clone());
        let warnings = self.warnings(contents, next.is_required);
        for corrected in in_force.warnings.iter().filter(|old| !warnings.contains(old)) {
            ConfigWarning::withdraw(&corrected.setting);
        }
        warnings.iter().cloned().for_each(ConfigWarning::report);
        *in_force = InForce {
            lists: contents.lists.clone(),
            roster: Arc::new(next),
            warnings,
        };
        Ok(Arc::clone(&in_force.roster))
    }

    fn describe(&self, roster: &Arc<Roster>) -> String {
        let keys: usize = roster.tenants.iter().map(|tenant| tenant.keys.len()).sum();
        format!(
            "API keys of tenants; number of tenants: {}, of keys: {keys}",
            roster.tenants.len()
        )
    }

    fn refused_parts(&self, roster: &Arc<Roster>) -> Vec<String> {
        [&roster.problems[..], &roster.tolerated].concat()
    }
}

/// Brings `list` up to date as far as the file allows.
fn read_list(
    reader: &mut Reader,
    path: &Path,
    list: &mut List,
    parse: fn(&[u8]) -> Result<List, String>,
) -> Result<(), String> {
    let read = |path: &Path| std::fs::read(path).map_err(|error| format!("can't be read: {error}"));
    let content = reader.read(path, read)?;
    *list = parse(&content).inspect_err(|_| list.keep_named_in(&content))?;
    Ok(())
}

/// A deleted file has no keys. A missing directory is a fault, such as a volume that isn't mounted.
fn read_keys(reader: &mut Reader, path: &Path) -> Result<Vec<Secret>, String> {
    let has_directory = || path.parent().is_some_and(|parent| parent.join(".").is_dir());
    match reader.read(path, key_file::read) {
        Ok(content) => Ok(Secret::all_in(&content)),
        Err(_) if matches!(path.try_exists(), Ok(false)) && has_directory() => Ok(Vec::new()),
        Err(problem) => Err(problem),
    }
}

/// The whole content is the secret, which may be binary. Nobody sends the secret, and another one would cost the cache.
fn read_secret(path: &Path) -> Content {
    let secret = key_file::read(path)?;
    if secret.is_empty() {
        return Err("is empty; write the secret into it".into());
    }
    Ok(secret)
}
