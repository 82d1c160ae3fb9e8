//! All files of the tenants. The files are read together, but each key file is accepted or rejected separately.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairn_net::security::{CredentialFiles, FileContent, FileReader, SecretFile};
use cairn_telemetry::ConfigWarning;
use parking_lot::Mutex;

use super::history::History;
use super::roster::{Roster, Section};
use super::saved::{Lists, Obstacles, OwnFile, Restart};
use crate::access::key_file;
use crate::config::{Config, SAVED_FILE, TenantConfig};

/// The router's configuration file and `tenants_file`, with the key files named there.
pub(super) struct TenantFiles {
    /// The configuration at the router's start.
    config: Config,
    own_file: OwnFile,
    history: Arc<History>,
    reader: Mutex<FileReader>,
    in_force: Mutex<InForce>,
    /// Whether the latest read has found files that can't take effect.
    pub is_held: Arc<AtomicBool>,
}

struct InForce {
    lists: Lists,
    roster: Arc<Roster>,
}

/// The contents of the files.
#[derive(Clone, PartialEq)]
pub(super) struct Contents {
    lists: Lists,
    obstacles: Obstacles,
    sections: Vec<Section>,
}

impl TenantFiles {
    /// # Errors
    /// The fault of `tenants_file`.
    pub(super) fn new(config: &Config, history: Arc<History>) -> Result<Self, String> {
        let mut reader = FileReader::default();
        let lists = Lists::at_start(&mut reader, config)?;
        let roster = Arc::new(Roster {
            is_required: lists.require_keys() || history.keeps_closed(),
            ..Roster::default()
        });
        Ok(Self {
            config: config.clone(),
            own_file: OwnFile::new(&mut reader, config),
            history,
            reader: Mutex::new(reader),
            in_force: Mutex::new(InForce { lists, roster }),
            is_held: Arc::default(),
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
        warnings.extend(TenantConfig::warnings(own));
        warnings.extend(self.config.class_warnings(own));
        for Section { config, keys, .. } in &contents.sections {
            warnings.extend(keys.iter().filter_map(|keys| keys.warning(&config.api_key_file)));
        }
        if contents.obstacles.tenants_differ {
            warnings.extend(contents.obstacles.restart.map(restart_warning));
        }
        warnings
    }
}

fn restart_warning(restart: Restart) -> ConfigWarning {
    let (problem, remedy) = match restart {
        Restart::Setting(setting) => (
            format!("no tenant is added or changed, because {setting} has changed too"),
            "restart the router, or undo that change",
        ),
        Restart::NoTenants => (
            "the last tenant was removed, so every client gets status 401".into(),
            "add a tenant, or set open = true and restart the router. To go on serving nobody, set tenants_file to an empty file",
        ),
    };
    ConfigWarning::new(format!("{SAVED_FILE} of tenants"), problem, remedy).costly()
}

impl CredentialFiles for TenantFiles {
    type Content = Contents;
    type Value = Arc<Roster>;
    type Error = std::convert::Infallible;

    fn read(&self) -> Result<Contents, Self::Error> {
        let reader = &mut *self.reader.lock();
        let in_force = self.in_force.lock();
        let mut lists = in_force.lists.clone();
        let obstacles = self.own_file.follow(reader, &mut lists, in_force.roster.is_required);
        self.is_held.store(!obstacles.are_absent(), Ordering::Relaxed);
        let sections = lists.tenants().map(|config| Section {
            config: config.clone(),
            keys: read_keys(reader, &config.api_key_file),
            secret: config.secret_file.as_deref().map(|path| read_secret(reader, path)),
        });
        let sections = sections.collect();
        reader.finish();
        Ok(Contents {
            lists,
            obstacles,
            sections,
        })
    }

    fn parse(&self, contents: &Contents) -> Result<Arc<Roster>, Self::Error> {
        let in_force = &mut *self.in_force.lock();
        let mut next = in_force.roster.next(&contents.sections);
        next.is_required = in_force.roster.is_required || contents.lists.require_keys();
        // `cairn up` may restart a router while the user edits the file.
        let obstacles = contents.obstacles.clone();
        next.tolerated.extend(obstacles.tenants_file_fault);
        if next.is_required {
            next.tolerated.extend(obstacles.own_fault);
            next.tolerated.extend(self.history.record().err());
        }
        next.warnings = self.warnings(contents);
        for corrected in in_force
            .roster
            .warnings
            .iter()
            .filter(|old| !next.warnings.contains(old))
        {
            ConfigWarning::withdraw(&corrected.setting);
        }
        next.warnings.iter().cloned().for_each(ConfigWarning::report);
        in_force.lists = contents.lists.clone();
        in_force.roster = Arc::new(next);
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

    fn blank_files(&self, contents: &Contents) -> usize {
        let is_blank = |section: &&Section| section.keys.as_ref().is_ok_and(SecretFile::is_blank);
        contents.sections.iter().filter(is_blank).count()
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

/// The whole content is the secret, which may be binary. Nobody sends the secret, and another one would cost the cache.
fn read_secret(reader: &mut FileReader, path: &Path) -> FileContent {
    let secret = reader.read(path, key_file::read)?.trim_ascii().to_vec();
    if secret.is_empty() {
        return Err("is empty; write the secret into it".into());
    }
    Ok(secret)
}
