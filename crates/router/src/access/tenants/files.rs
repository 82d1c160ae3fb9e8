//! All files of the tenants. The files are read together, but accepted or rejected separately.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_net::security::CredentialFiles;
use cairn_telemetry::ConfigWarning;
use parking_lot::Mutex;

use super::list::List;
use super::reader::Reader;
use super::roster::{Roster, Section};
use crate::access::key_file;
use crate::config::TenantConfig;

/// The key files of the configured tenants, and `tenants_file` with the key files named there.
pub(super) struct TenantFiles {
    configured: Vec<TenantConfig>,
    list_file: Option<PathBuf>,
    reader: Mutex<Reader>,
    in_force: Mutex<(List, Arc<Roster>)>,
}

/// The contents of the files.
#[derive(Clone, PartialEq)]
pub(super) struct Contents {
    /// The listed tenants. While `tenants_file` is rejected, the remainder of the last valid list.
    list: List,
    list_problem: Option<String>,
    sections: Vec<Section>,
}

impl TenantFiles {
    pub(super) fn new(configured: &[TenantConfig], list_file: Option<PathBuf>) -> Self {
        Self {
            configured: configured.to_vec(),
            list_file,
            reader: Mutex::default(),
            in_force: Mutex::default(),
        }
    }

    /// Brings `list` up to date as far as the file allows.
    fn read_list(reader: &mut Reader, path: &Path, list: &mut List) -> Result<(), String> {
        let read = |path: &Path| std::fs::read(path).map_err(|error| format!("can't be read: {error}"));
        let content = reader.read(path, read)?;
        *list = List::parse(&content).inspect_err(|_| list.keep_named_in(&content))?;
        Ok(())
    }
}

impl CredentialFiles for TenantFiles {
    type Content = Contents;
    type Value = Arc<Roster>;
    type Error = std::convert::Infallible;

    fn read(&self) -> Result<Contents, Self::Error> {
        let (mut reader, mut list) = (self.reader.lock(), self.in_force.lock().0.clone());
        let list_problem = self.list_file.as_ref().and_then(|path| {
            let problem = Self::read_list(&mut reader, path, &mut list).err()?;
            Some(format!("tenants_file: {}: {problem}", path.display()))
        });
        let mut read = |path: &Path| reader.read(path, key_file::read);
        let sections = self.configured.iter().chain(&list.tenants).map(|config| Section {
            config: config.clone(),
            keys: read(&config.api_key_file),
            secret: config.secret_file.as_deref().map(&mut read),
        });
        let sections = sections.collect();
        reader.finish();
        Ok(Contents {
            list,
            list_problem,
            sections,
        })
    }

    fn parse(&self, contents: &Contents) -> Result<Arc<Roster>, Self::Error> {
        let (list, roster) = &mut *self.in_force.lock();
        let mut next = roster.next(&contents.sections);
        if let Some(problem) = &contents.list_problem {
            next.problems.insert(0, problem.clone());
        }
        for corrected in list.warnings.iter().filter(|old| !contents.list.warnings.contains(old)) {
            ConfigWarning::withdraw(&corrected.setting);
        }
        contents.list.warnings.iter().cloned().for_each(ConfigWarning::report);
        (*list, *roster) = (contents.list.clone(), Arc::new(next));
        Ok(Arc::clone(roster))
    }

    fn describe(&self, roster: &Arc<Roster>) -> String {
        let keys: usize = roster.tenants.iter().map(|tenant| tenant.keys.len()).sum();
        format!(
            "API keys of tenants; number of tenants: {}, of keys: {keys}",
            roster.tenants.len()
        )
    }

    fn refused_parts(&self, roster: &Arc<Roster>) -> Vec<String> {
        roster.problems.clone()
    }
}
