//! Decides which tenants, pools and queue of the saved files are in force.
//!
//! The router's own file and its `tenants_file` take effect together or not at all. While they can't, the router keeps
//! what it has, except the tenants that the files have clearly revoked.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use cairn_net::security::{FileContent, FileReader};

use super::list::{self, List, Names};
use crate::access::key_file;
use crate::config::{Config, PASS_THROUGH, PoolConfig, QueueConfig, TenantConfig, read_template};
use crate::model_files::check_files;

/// The sections of both files.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Lists {
    pub own: Vec<TenantConfig>,
    /// The setting's value; empty for none.
    pub tenants_file: String,
    pub of_tenants_file: List,
    pub pools: Vec<PoolConfig>,
    pub queue: QueueConfig,
}

/// Why the saved files aren't in force. Empty if they are.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Obstacles {
    pub own_fault: Option<String>,
    pub tenants_file_fault: Option<String>,
    pub restart: Option<Restart>,
    /// Whether the files are valid, and have other sections than the router.
    pub sections_differ: bool,
}

/// Why valid files don't take effect.
#[derive(Clone, PartialEq)]
pub(super) enum Restart {
    /// This setting has changed. Without the change, tenants could be locked out, or others get in.
    Setting(&'static str),
    /// No tenant is left. A slip in an editor must not open a router, so it serves nobody.
    NoTenants,
    /// A pool names a file that doesn't exist, so the router wouldn't start either.
    Missing(String),
}

/// The router's own file.
pub(super) struct OwnFile {
    path: PathBuf,
    /// The file at the router's start, without what flags or `cairn up` have added.
    at_start: Config,
    /// What those have added to `[queue]`. It applies while the file doesn't set the same keys.
    queue_defaults: toml::Table,
    is_training: bool,
}

/// A file with tenants, valid or not.
struct Saved<T> {
    content: Vec<u8>,
    parsed: Result<T, String>,
}

impl<T> Saved<T> {
    fn read(reader: &mut FileReader, path: &Path, parse: impl FnOnce(&[u8]) -> Result<T, String>) -> Self {
        let read =
            |path: &Path| -> FileContent { std::fs::read(path).map_err(|error| format!("can't be read: {error}")) };
        let content = reader.read(path, read);
        let parsed = content.clone().and_then(|content| parse(&content));
        Self {
            content: content.unwrap_or_default(),
            parsed: parsed.map_err(|problem| format!("{}: {problem}", path.display())),
        }
    }

    /// The keys that the file names. `None` for an invalid file that may be half written.
    fn names(&self, tenants: impl FnOnce(&T) -> &[TenantConfig]) -> Option<Names> {
        match &self.parsed {
            Ok(valid) => Some(Names::of(tenants(valid))),
            Err(_) => Names::in_invalid(&self.content),
        }
    }
}

impl Saved<List> {
    fn tenants_file(reader: &mut FileReader, path: &str) -> Self {
        if path.is_empty() {
            return Self {
                content: Vec::new(),
                parsed: Ok(List::default()),
            };
        }
        Self::read(reader, path.as_ref(), List::parse)
    }

    fn fault(&self) -> Option<String> {
        let problem = self.parsed.as_ref().err()?;
        Some(format!("tenants_file: {problem}"))
    }
}

impl Lists {
    /// The lists with which a router starts.
    ///
    /// # Errors
    /// The fault of `tenants_file`.
    pub(super) fn at_start(reader: &mut FileReader, config: &Config) -> Result<Self, String> {
        let file = Saved::tenants_file(reader, &config.tenants_file);
        if let Some(fault) = file.fault() {
            return Err(fault);
        }
        Ok(Self {
            own: config.tenant.clone(),
            tenants_file: config.tenants_file.clone(),
            of_tenants_file: file.parsed?,
            pools: config.pool.clone(),
            queue: config.queue.clone(),
        })
    }

    pub(super) fn tenants(&self) -> impl Iterator<Item = &TenantConfig> {
        self.own.iter().chain(&self.of_tenants_file.tenants)
    }

    /// Whether a router that starts with these lists requires keys.
    pub(super) fn require_keys(&self) -> bool {
        !self.own.is_empty() || !self.tenants_file.is_empty()
    }
}

impl OwnFile {
    pub(super) fn new(reader: &mut FileReader, config: &Config) -> Self {
        let path = PathBuf::from(&config.source_file);
        let saved = path
            .is_file()
            .then(|| Saved::read(reader, &path, list::parse_configuration));
        let written = saved.as_ref().map(|saved| list::queue_in(&saved.content));
        let usual = toml::Table::try_from(QueueConfig::default()).unwrap_or_default();
        let mut queue_defaults = toml::Table::try_from(&config.queue).unwrap_or_default();
        queue_defaults.retain(|key, value| {
            usual.get(key) != Some(&*value) && written.iter().flatten().any(|written| !written.contains_key(key))
        });
        let at_start = saved.and_then(|saved| saved.parsed.ok());
        Self {
            path,
            queue_defaults,
            is_training: config.training.enabled,
            at_start: at_start.unwrap_or_else(|| config.clone()),
        }
    }

    /// Brings `lists` up to date as far as the saved files allow.
    pub(super) fn follow(&self, reader: &mut FileReader, lists: &mut Lists, are_keys_required: bool) -> Obstacles {
        let own = self.read(reader, lists);
        let path = match &own.parsed {
            Ok(config) => config.tenants_file.clone(),
            Err(_) => list::tenants_file_in(&own.content).unwrap_or_else(|| lists.tenants_file.clone()),
        };
        let file = Saved::tenants_file(reader, &path);
        let mut obstacles = Obstacles {
            own_fault: own.parsed.as_ref().err().map(|problem| format!("tenants: {problem}")),
            tenants_file_fault: file.fault(),
            ..Obstacles::default()
        };
        // The tenants are on their way to the cluster, and must be served until the restart.
        if own
            .parsed
            .as_ref()
            .is_ok_and(|config| config.follow != self.at_start.follow)
        {
            let listed = Saved::tenants_file(reader, &lists.tenants_file).names(|list| &list.tenants);
            if let Some(listed) = listed {
                let tenants = &mut lists.of_tenants_file.tenants;
                tenants.retain_mut(|tenant| listed.keep_keys_of(tenant, |_| false));
            }
            obstacles.restart = Some(Restart::Setting("follow"));
            obstacles.sections_differ = true;
            return obstacles;
        }
        if own.parsed.as_ref().is_ok_and(|config| !config.has_tenants()) && are_keys_required {
            lists.own.clear();
            lists.tenants_file.clear();
            lists.of_tenants_file = List::default();
            obstacles.restart = Some(Restart::NoTenants);
            obstacles.sections_differ = true;
            return obstacles;
        }
        let (Ok(config), Ok(list)) = (&own.parsed, &file.parsed) else {
            revoke(reader, lists, &own, &file, &path);
            return obstacles;
        };
        // Editors empty a file before they write it.
        let (pools, queue) = match own.content.is_empty() {
            true => (&lists.pools, &lists.queue),
            false => (&config.pool, &config.queue),
        };
        let mut saved = Lists {
            own: config.tenant.clone(),
            tenants_file: path.clone(),
            of_tenants_file: list.clone(),
            pools: pools.clone(),
            queue: queue.clone(),
        };
        read_templates(&mut saved.pools, &lists.pools);
        let needs_restart = changed_setting(&self.at_start, config)
            .or((self.is_training && config.has_tenants()).then_some("training.enabled"))
            .map(Restart::Setting);
        obstacles.restart = needs_restart.or_else(|| missing_file(&lists.pools, &saved.pools));
        if obstacles.restart.is_some() {
            revoke(reader, lists, &own, &file, &path);
            obstacles.sections_differ = *lists != saved;
        } else {
            *lists = saved;
        }
        obstacles
    }

    fn read(&self, reader: &mut FileReader, lists: &Lists) -> Saved<Config> {
        // A router needs this file only to start.
        if !self.path.is_file() {
            let unchanged = Config {
                tenant: lists.own.clone(),
                tenants_file: lists.tenants_file.clone(),
                ..self.at_start.clone()
            };
            return Saved {
                content: Vec::new(),
                parsed: Ok(unchanged),
            };
        }
        Saved::read(reader, &self.path, |content| {
            let mut config = list::parse_configuration(content)?;
            if let Some(written) = list::queue_in(content).filter(|_| !self.queue_defaults.is_empty()) {
                let all = toml::Table::from_iter(self.queue_defaults.clone().into_iter().chain(written));
                config.queue = all
                    .try_into()
                    .map_err(|error: toml::de::Error| error.message().to_owned())?;
            }
            // Flags may complete a file that is invalid alone.
            for check in [Config::validate, Config::validate_sources] {
                if check(&self.at_start).is_ok() {
                    check(&config).map_err(|error| error.to_string())?;
                }
            }
            config.validate_pools().map_err(|error| error.to_string())?;
            TenantConfig::validate_keys(&config.tenant).map_err(|error| error.to_string())?;
            Ok(config)
        })
    }
}

/// Removes the tenants whose keys neither file names any longer, so that a mistake doesn't keep a revoked key valid.
/// `path` is that of `file`.
fn revoke(reader: &mut FileReader, lists: &mut Lists, own: &Saved<Config>, file: &Saved<List>, path: &str) {
    let mut in_own = own.names(|config| &config.tenant);
    let mut in_file = file.names(|list| &list.tenants);
    let mut named = Names(
        in_own
            .iter()
            .chain(&in_file)
            .flat_map(|names| names.0.clone())
            .collect(),
    );
    // Tenants may be on their way to a new file, which isn't there yet.
    if in_file.is_none() && path != lists.tenants_file {
        in_own = None;
        in_file = Saved::tenants_file(reader, &lists.tenants_file).names(|list| &list.tenants);
        named.0.extend(in_file.clone().unwrap_or_default().0);
    }
    // The same keys may be in a file with another name.
    let mut read = |path: &Path| path.is_file().then(|| reader.read(path, key_file::read).ok())?;
    let keys = HashSet::<Vec<u8>>::from_iter(named.0.iter().filter_map(|path| read(path)));
    let mut is_named = |tenant: &mut TenantConfig| {
        named.keep_keys_of(tenant, |path| read(path).is_some_and(|content| keys.contains(&content)))
    };
    if in_own.is_some() {
        lists.own.retain_mut(&mut is_named);
    }
    if in_file.is_some() {
        lists.of_tenants_file.tenants.retain_mut(is_named);
    }
}

/// Reads the chat templates of `pools`. One that has become unreadable keeps its text from `before`.
pub(super) fn read_templates(pools: &mut [PoolConfig], before: &[PoolConfig]) {
    for pool in pools.iter_mut().filter(|pool| !pool.chat_template.is_empty()) {
        let path = Path::new(&pool.chat_template);
        let text = path.is_file().then(|| read_template(path).ok()).flatten();
        let known = || {
            before
                .iter()
                .find(|old| old.chat_template == pool.chat_template)?
                .template_text
                .clone()
        };
        pool.template_text = text.map(Into::into).or_else(known);
    }
}

/// The first new tokenizer or template that doesn't exist.
fn missing_file(old: &[PoolConfig], new: &[PoolConfig]) -> Option<Restart> {
    let is_known = |pool: &PoolConfig| {
        let mut old = old.iter();
        old.any(|old| old.tokenizer == pool.tokenizer && old.chat_template == pool.chat_template)
    };
    let mut added = new.iter().enumerate().filter(|(_, pool)| !is_known(pool));
    let error = added.find_map(|(i, pool)| check_files(i, pool).err())?;
    Some(Restart::Missing(error.to_string()))
}

/// A changed setting that needs a restart, and that decides with the tenants and aliases who is served.
fn changed_setting(old: &Config, new: &Config) -> Option<&'static str> {
    fn engines(config: &Config) -> HashSet<[&str; 3]> {
        let engines = config.engine.iter();
        engines.map(|one| [&*one.url, &one.pool, &one.api_key_file]).collect()
    }
    /// The other routers, and the policies that use them or end their key check, by pool.
    fn other_routers(config: &Config) -> HashSet<(&str, &str, Option<bool>)> {
        let pools = config.pool.iter();
        let pools = pools.map(|pool| (&*pool.name, &*pool.pass_through_url, &pool.policy));
        let all = pools.chain([("", &*config.pass_through_url, &config.policy)]);
        let decides =
            |policy: &str| policy == PASS_THROUGH || (!policy.is_empty() && config.policy_decides_who_is_served());
        all.filter(|(_, url, policy)| decides(policy) || !url.is_empty())
            .map(|(name, url, policy)| (name, url, decides(policy).then(|| policy == PASS_THROUGH)))
            .collect()
    }
    let changes = [
        ("engine", engines(old) != engines(new)),
        (
            "engine_api_key_file",
            old.engine_api_key_file != new.engine_api_key_file,
        ),
        ("engines_check_keys", old.engines_check_keys != new.engines_check_keys),
        (
            "pass_through_url or the policy pass-through",
            other_routers(old) != other_routers(new),
        ),
        (
            "pass_through_checks_keys",
            old.pass_through_checks_keys != new.pass_through_checks_keys,
        ),
        (
            "security.tls_client_ca_file",
            old.security.tls_client_ca_file != new.security.tls_client_ca_file,
        ),
        ("training.enabled", old.training.enabled != new.training.enabled),
        ("aliases_file", old.aliases_file != new.aliases_file),
        ("fleet_file", old.fleet_file != new.fleet_file),
        ("tenant_secret_file", old.tenant_secret_file != new.tenant_secret_file),
        ("source_file", old.source_file != new.source_file),
    ];
    changes.into_iter().find(|(_, differs)| *differs).map(|(name, _)| name)
}

#[cfg(test)]
mod tests;
