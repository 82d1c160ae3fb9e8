//! Reads `fleet_file`, which a new router must survive: on Kubernetes, a mistake reaches it while the old routers still run.

use std::path::Path;

use cairn_net::security::FileReader;
use cairn_telemetry::config_text;

use super::list::{self, Names};
use super::saved::read_templates;
use crate::config::{Config, PoolConfig, QueueConfig, TenantConfig};
use crate::live::document::FleetConfig;
use crate::model_files::check_files;

const TENANT: &str = "[[tenant]]";

/// The sections of the file that are in force.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Fleet {
    pub tenants: Vec<TenantConfig>,
    pub pools: Vec<PoolConfig>,
    /// `None` if the file has no such section.
    pub queue: Option<QueueConfig>,
    /// Whether the file has tenants, or may have some.
    pub lists_tenants: bool,
    /// Whether it has no byte, as while an editor saves it.
    pub is_blank: bool,
    pub fault: Option<String>,
}

impl Fleet {
    /// Reads the file. If it is invalid, a running router keeps the sections `before` without the revoked keys. A router that
    /// starts takes the sections that are valid by themselves.
    pub(super) fn read(reader: &mut FileReader, host: &Config, before: Option<&Self>) -> Self {
        let path = Path::new(&host.fleet_file);
        if host.fleet_file.is_empty() {
            return Self::default();
        }
        let content = reader.read(path, |path| {
            std::fs::read(path).map_err(|error| format!("can't be read: {error}"))
        });
        let text = content.and_then(|content| config_text::decode(&content));
        let problem = match text.clone().and_then(|text| Self::parse(&text, host)) {
            Ok(mut valid) => {
                read_templates(&mut valid.pools, before.map_or(&[], |before| &before.pools));
                return valid;
            }
            Err(problem) => problem,
        };

        let mut rest = match (before, &text) {
            (Some(before), Ok(text)) => before.without_revoked(text),
            (Some(before), Err(_)) => before.clone(),
            (None, text) => Self::valid_part(text.as_deref().unwrap_or_default(), host),
        };
        // A mistake must not open a router that was meant to have tenants.
        if before.is_none() {
            rest.lists_tenants = !text.is_ok_and(|text| !list::may_have_tenants(&text));
        }
        rest.fault = Some(format!("fleet_file: {}: {problem}", path.display()));
        rest
    }

    fn parse(text: &str, host: &Config) -> Result<Self, String> {
        let config: FleetConfig = list::parse(text)?;
        TenantConfig::validate_keys(&config.tenant).map_err(|error| error.to_string())?;
        config.validate_pools().map_err(|error| error.to_string())?;
        host.check_further_pools(&config.pool)?;
        let mut pools = config.pool.iter().enumerate();
        (pools.try_for_each(|(i, pool)| check_files(i, pool))).map_err(|error| error.to_string())?;
        config.check_absolute_paths()?;
        if host.training.enabled && !config.tenant.is_empty() {
            return Err("a trainer's router can't have tenants".into());
        }

        let has_queue = text.parse::<toml::Table>().is_ok_and(|all| all.contains_key("queue"));
        Ok(Self {
            lists_tenants: !config.tenant.is_empty(),
            tenants: config.tenant,
            pools: config.pool,
            queue: has_queue.then_some(config.queue),
            is_blank: text.is_empty(),
            fault: None,
        })
    }

    fn without_revoked(&self, text: &str) -> Self {
        let mut rest = self.clone();
        let names = Names::in_invalid(text.as_bytes()).unwrap_or_default();
        rest.tenants.retain_mut(|tenant| names.keep_keys_of(tenant, |_| false));
        rest
    }

    fn valid_part(text: &str, host: &Config) -> Self {
        // Any other header may hide a part of its tenant's limits, so it makes that section invalid.
        let begins_section = |line: &str| line.starts_with("[[") || line.starts_with("[queue]");
        let lines = Vec::from_iter(text.split_inclusive('\n'));
        let sections = lines.chunk_by(|_, next| !begins_section(next.trim_start()));

        let mut tenants = Vec::new();
        // Pools can contradict each other, so they are checked together.
        let mut others = String::new();
        for section in sections.map(<[&str]>::concat) {
            if section.trim_start().starts_with(TENANT) {
                tenants.extend(Self::parse(&section, host).unwrap_or_default().tenants);
            } else if Self::parse(&format!("{others}{section}"), host).is_ok() {
                others += &section;
            }
        }

        let mut part = Self::parse(&others, host).unwrap_or_default();
        part.tenants.extend(tenants);
        part.is_blank = false;
        read_templates(&mut part.pools, &[]);
        part
    }
}
