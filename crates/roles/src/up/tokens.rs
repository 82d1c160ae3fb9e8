//! The tokens of a cluster whose routers don't trust loopback. Without them, any user of this host could change its tenants, or add an
//! engine that gets their prompts.

use std::path::{Path, PathBuf};

use cairn_net::security::Security;
use cairn_router::{Config, Follow, stays_closed};
use tempfile::NamedTempFile;

use super::secret_copy;

/// The token files of all roles.
#[derive(Default)]
pub struct Tokens {
    /// The settings of the index nodes, which need all. It has no files if the routers trust loopback.
    pub all: Security,
    /// The files that the routers' settings don't name. They are deleted on drop.
    made: Vec<NamedTempFile>,
}

impl Tokens {
    /// Writes the missing tokens into the folder of the generated configurations.
    pub fn make_if_needed(routers: &Config, data: &Path) -> anyhow::Result<Self> {
        let may_get_tenants = routers.follow == Follow::Cluster || !routers.fleet_file.is_empty();
        if !(routers.has_credentials() || stays_closed(routers) || may_get_tenants) {
            return Ok(Self::default());
        }

        let mut made = Vec::new();
        let mut file = |role: &str, given: Option<PathBuf>| {
            if given.is_some() {
                return anyhow::Ok(given);
            }
            let token = format!("{:032x}{:032x}\n", rand::random::<u128>(), rand::random::<u128>());
            let file = secret_copy::write(&data.join("config"), &format!("{role}-token"), &token)?;
            let path = file.path().to_owned();
            made.push(file);
            Ok(Some(path))
        };
        let given = routers.effective_security();
        let all = Security {
            cluster_token_file: file("cluster", None)?,
            agent_token_file: file("agent", None)?,
            router_token_file: file("router", given.router_token_file)?,
            operator_token_file: file("operator", given.operator_token_file)?,
            ..Security::default()
        };
        Ok(Self { all, made })
    }

    /// The file of the operators' token, if `cairn up` has made it.
    pub fn made_for_operators(&self) -> Option<&Path> {
        let file = self.all.operator_token_file.as_deref();
        file.filter(|file| self.made.iter().any(|made| made.path() == *file))
    }

    /// The lines of a role's configuration that name the tokens of these `roles`. They must precede all sections.
    pub fn settings(&self, roles: &[&str]) -> String {
        let files = [
            ("cluster", &self.all.cluster_token_file),
            ("agent", &self.all.agent_token_file),
            ("router", &self.all.router_token_file),
            ("operator", &self.all.operator_token_file),
        ];
        let line = |(role, file): (&str, &Option<PathBuf>)| {
            let path = toml::Value::from(file.as_ref()?.display().to_string());
            roles
                .contains(&role)
                .then(|| format!("security.{role}_token_file = {path}\n"))
        };
        files.into_iter().filter_map(line).collect()
    }
}
