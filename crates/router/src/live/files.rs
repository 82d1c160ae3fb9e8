//! The source `file`: the router's own file, its `tenants_file`, `fleet_file` and `aliases_file`, and the files that those name.
//!
//! The files are read together, but each key file is accepted or rejected separately.

mod aliases_file;
mod fleet_file;
mod list;
mod roster;
mod saved;

use std::path::Path;
use std::sync::Arc;

use cairn_net::security::{CredentialFiles, Credentials, FileContent, FileReader, Reloaded, SecretFile};
use cairn_telemetry::ConfigWarning;
use parking_lot::Mutex;

use super::{AliasMap, Live, Update, aliases_in, replace_warnings};
use crate::access::key_file;
use crate::access::rule::Listed;
use crate::access::tenants::secret_by_name;
use crate::config::{Config, PoolConfig, QueueConfig, SAVED_FILE, TenantConfig};
use fleet_file::Fleet;
use roster::{Roster, Section};
use saved::{Lists, Obstacles, OwnFile, Restart};

/// Shortest `tenant_secret_file`. The tenants' names are no secret.
const SECRET_BYTES_MIN: usize = 16;

/// The tenants that a configuration and its files list at the moment. A file that a router would reject lists none.
#[must_use]
pub fn listed_tenants(config: &Config) -> Vec<TenantConfig> {
    let content = std::fs::read(&config.tenants_file).unwrap_or_default();
    let in_file = list::List::parse(&content).unwrap_or_default().tenants;
    let of_fleet = Fleet::read(&mut FileReader::default(), config, None).tenants;
    [config.tenant.clone(), in_file, of_fleet].concat()
}

/// Keeps a router's settings equal to its files, until this is dropped.
pub(crate) struct FileSource(Reloaded<Files>);

struct Files {
    live: Arc<Live>,
    own_file: OwnFile,
    reader: Mutex<FileReader>,
    in_force: Mutex<InForce>,
}

struct InForce {
    lists: Lists,
    /// `None` before the first reading.
    fleet: Option<Fleet>,
    aliases: AliasMap,
    roster: Arc<Roster>,
}

/// The contents of the files.
#[derive(Clone, PartialEq)]
struct Contents {
    lists: Lists,
    fleet: Fleet,
    obstacles: Obstacles,
    sections: Vec<Section>,
    /// `None` without an `aliases_file`.
    aliases: Option<Result<AliasMap, String>>,
}

impl Contents {
    fn pools(&self) -> Vec<PoolConfig> {
        [&self.lists.pools[..], &self.fleet.pools].concat()
    }

    fn queue(&self) -> &QueueConfig {
        self.fleet.queue.as_ref().unwrap_or(&self.lists.queue)
    }
}

impl FileSource {
    /// Reads the files, and again after each change, as long as `credentials` are watched. With a `tenants_file`, clients need
    /// a key even while the list is empty.
    ///
    /// # Errors
    /// The first file that can't be used, and what to do. A revoked tenant is no error.
    pub(crate) fn open(live: &Arc<Live>, config: &Config, credentials: &Credentials) -> Result<Self, String> {
        let Ok(files) = Reloaded::load(Files::new(live, config)?);
        if let Some(problem) = files.current().problems.first() {
            return Err(problem.clone());
        }
        credentials.watch_files(&files);
        Ok(Self(files))
    }

    /// The problems with which a router starts.
    pub(crate) fn tolerated_problems(&self) -> Vec<String> {
        self.0.current().tolerated.clone()
    }
}

impl Files {
    /// # Errors
    /// The fault of `tenants_file`.
    fn new(live: &Arc<Live>, config: &Config) -> Result<Self, String> {
        let mut reader = FileReader::default();
        let mut lists = Lists::at_start(&mut reader, config)?;
        saved::read_templates(&mut lists.pools, &[]);
        let in_force = InForce {
            aliases: aliases_in(&lists.pools),
            roster: Arc::default(),
            fleet: None,
            lists,
        };
        Ok(Self {
            live: Arc::clone(live),
            own_file: OwnFile::new(&mut reader, config),
            reader: Mutex::new(reader),
            in_force: Mutex::new(in_force),
        })
    }

    fn warnings(&self, contents: &Contents) -> Vec<ConfigWarning> {
        let Lists {
            own, of_tenants_file, ..
        } = &contents.lists;
        let mut warnings = of_tenants_file.warnings.clone();
        warnings.extend(TenantConfig::warnings(&of_tenants_file.tenants));
        for warning in &mut warnings {
            warning.setting.insert_str(0, "tenants_file: ");
        }
        let own = &[own.clone(), contents.fleet.tenants.clone()].concat();
        warnings.extend(TenantConfig::warnings(own));
        let with_queue = Config {
            queue: contents.queue().clone(),
            picker: self.live.host.picker.clone(),
            ..Config::default()
        };
        warnings.extend(with_queue.class_warnings(own));
        if let Some(aliases) = &contents.aliases {
            warnings.extend(aliases_file::warning(&self.live.host, aliases, &contents.pools()));
        }
        for Section { config, keys, .. } in &contents.sections {
            warnings.extend(keys.iter().filter_map(|keys| keys.warning(&config.api_key_file)));
        }
        if contents.obstacles.sections_differ {
            warnings.extend(contents.obstacles.restart.clone().map(restart_warning));
        }
        warnings
    }
}

fn restart_warning(restart: Restart) -> ConfigWarning {
    let (problem, remedy) = match restart {
        Restart::Setting(setting) => (
            format!("tenants, pools and queue stay as they are, because {setting} has changed too"),
            "restart the router, or undo that change",
        ),
        Restart::Missing(fault) => (
            format!("tenants, pools and queue stay as they are, because of {fault}"),
            "correct the file before the router starts again",
        ),
        Restart::NoTenants => (
            "the last tenant was removed, so every client gets status 401".into(),
            "add a tenant, or set open = true and restart the router. To go on serving nobody, set tenants_file to an empty file",
        ),
    };
    ConfigWarning::new(format!("{SAVED_FILE} of tenants"), problem, remedy).costly()
}

impl CredentialFiles for Files {
    type Content = Contents;
    type Value = Arc<Roster>;
    type Error = std::convert::Infallible;

    fn read(&self) -> Result<Contents, Self::Error> {
        let reader = &mut *self.reader.lock();
        let in_force = self.in_force.lock();
        let mut lists = in_force.lists.clone();
        let host = &self.live.host;
        let fleet = Fleet::read(reader, host, in_force.fleet.as_ref());
        let needs_own_tenants = self.live.tenants.access().has_had_tenants && !fleet.lists_tenants;
        let obstacles = self.own_file.follow(reader, &mut lists, needs_own_tenants);
        let own = lists.tenants().map(|config| (config, false));
        let all = own.chain(fleet.tenants.iter().map(|config| (config, true)));
        let sections = all.map(|(config, is_of_fleet_file)| Section {
            is_of_fleet_file,
            config: config.clone(),
            keys: (config.key_file()).map_or_else(|| Ok(SecretFile::default()), |path| read_keys(reader, path)),
            secret: secret_of(reader, config, host),
        });
        let sections = sections.collect();
        reader.finish();
        Ok(Contents {
            lists,
            fleet,
            obstacles,
            sections,
            aliases: aliases_file::read(&self.live.host),
        })
    }

    fn parse(&self, contents: &Contents) -> Result<Arc<Roster>, Self::Error> {
        let in_force = &mut *self.in_force.lock();
        let mut next = in_force.roster.next(&contents.sections);
        next.warnings = self.warnings(contents);
        replace_warnings(&in_force.roster.warnings, &next.warnings);

        let pools = contents.pools();
        match &contents.aliases {
            None => in_force.aliases = aliases_in(&pools),
            Some(Ok(aliases)) => in_force.aliases.clone_from(aliases),
            Some(Err(_)) => {}
        }
        let lists_tenants = contents.lists.require_keys() || contents.fleet.lists_tenants;
        let marked = self.live.put(Update {
            listed: if lists_tenants { Listed::Now } else { Listed::Never },
            tenants: next.tenants.clone(),
            pools,
            aliases: in_force.aliases.clone(),
            queue: contents.queue().clone(),
        });

        // `cairn up` may restart a router while the user edits the file.
        let obstacles = contents.obstacles.clone();
        next.tolerated.extend(obstacles.tenants_file_fault);
        next.tolerated.extend(contents.fleet.fault.clone());
        if self.live.tenants.are_required() {
            next.tolerated.extend(obstacles.own_fault);
        }
        next.tolerated.extend(marked.err());
        in_force.lists = contents.lists.clone();
        in_force.fleet = Some(contents.fleet.clone());
        in_force.roster = Arc::new(next);
        Ok(Arc::clone(&in_force.roster))
    }

    fn describe(&self, roster: &Arc<Roster>) -> String {
        let keys: usize = roster.tenants.iter().map(|tenant| tenant.keys.len()).sum();
        format!(
            "tenants, pools and queue; number of tenants: {}, of keys: {keys}",
            roster.tenants.len()
        )
    }

    fn refused_parts(&self, roster: &Arc<Roster>) -> Vec<String> {
        [&roster.problems[..], &roster.tolerated].concat()
    }

    fn blank_files(&self, contents: &Contents) -> usize {
        let is_blank = |section: &&Section| section.keys.as_ref().is_ok_and(SecretFile::is_blank);
        contents.sections.iter().filter(is_blank).count() + usize::from(contents.fleet.is_blank)
    }
}

/// A deleted file has no keys. A missing directory is a fault, such as a volume that isn't mounted.
fn read_keys(reader: &mut FileReader, path: &Path) -> Result<SecretFile, String> {
    let has_directory = || path.parent().is_some_and(|parent| parent.join(".").is_dir());
    let content = match reader.read(path, key_file::read) {
        Err(_) if matches!(path.try_exists(), Ok(false)) && has_directory() => Vec::new(),
        content => content?,
    };
    Ok(SecretFile::parse(&content))
}

/// The content of a tenant's `secret_file`, or its part of `tenant_secret_file`. `None` if its first key gives the secret.
fn secret_of(reader: &mut FileReader, tenant: &TenantConfig, host: &Config) -> Option<FileContent> {
    if let Some(path) = &tenant.secret_file {
        return Some(read_secret(reader, path).map_err(|problem| format!("{}: {problem}", path.display())));
    }
    tenant.keys.as_ref()?;

    let path = &host.tenant_secret_file;
    Some(if path.is_empty() {
        Err(
            "has `keys`, so it needs a secret for its salts; set its secret_file, or the router's tenant_secret_file"
                .into(),
        )
    } else {
        let of_all = read_secret(reader, path.as_ref()).map_err(|problem| format!("{path}: {problem}"));
        of_all.and_then(|of_all| match of_all.len() {
            ..SECRET_BYTES_MIN => Err(format!(
                "{path}: is short enough to guess; write a secret from `openssl rand -hex 32`"
            )),
            _ => Ok(secret_by_name(&of_all, &tenant.name)),
        })
    })
}

fn read_secret(reader: &mut FileReader, path: &Path) -> FileContent {
    key_file::secret_in(&reader.read(path, key_file::read)?)
}

#[cfg(test)]
mod tests;
