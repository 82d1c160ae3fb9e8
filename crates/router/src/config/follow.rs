//! What the file of a router that follows the cluster may have.

use super::{Config, ConfigError, Follow, PASS_THROUGH, PoolConfig, QueueConfig};

impl Config {
    /// A router has one source at a time.
    pub(super) fn validate_follow(&self) -> Result<(), ConfigError> {
        if self.follow == Follow::File {
            return Ok(());
        }

        let has_own_aliases = self.aliases_file.is_empty() || self.aliases_file == self.source_file;
        let own = [
            ("tenant", !self.tenant.is_empty()),
            ("tenants_file", !self.tenants_file.is_empty()),
            ("fleet_file", !self.fleet_file.is_empty()),
            ("aliases_file", !has_own_aliases),
            ("queue", self.queue != QueueConfig::default()),
            ("pool", self.pool.iter().any(|pool| *pool != pool.of_host())),
        ];
        if let Some((field, _)) = own.into_iter().find(|(_, is_set)| *is_set) {
            let problem = "would be ignored, because follow = \"cluster\"; move it into the file of `cairn apply`, or remove `follow`";
            return Err(ConfigError::new(field, problem.into()));
        }
        let (field, problem) = if self.training.enabled {
            ("follow", "a trainer's router can't have tenants; remove `follow`")
        } else if self.index.is_empty() {
            ("index", "is missing, but follow = \"cluster\"; list the index nodes")
        } else if self.data_dir.is_empty() {
            (
                "data_dir",
                "is missing, but the router must keep the cluster's configuration through a restart; name a directory",
            )
        } else {
            return Ok(());
        };
        Err(ConfigError::new(field, problem.into()))
    }

    /// Checks pools that aren't from the router's own file.
    pub(crate) fn check_further_pools(&self, pools: &[PoolConfig]) -> Result<(), String> {
        match pools.iter().find(|pool| !pool.policy.is_empty()) {
            Some(pool) if self.policy_decides_who_is_served() => Err(format!(
                "[[pool]] {} sets a policy, which could end the key check of the router at pass_through_url. Use `cairn policy` \
                 instead, or set pass_through_checks_keys in this router's file",
                pool.name
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// Whether a pool's own `policy` could end the key check of another router, and so open this one.
    pub(crate) fn policy_decides_who_is_served(&self) -> bool {
        let mut policies = self.pool.iter().map(|pool| &pool.policy).chain([&self.policy]);
        self.pass_through_checks_keys.is_none() && policies.any(|policy| policy == PASS_THROUGH)
    }
}

impl PoolConfig {
    /// The part of the section that belongs to a host, and that needs a restart.
    pub(crate) fn of_host(&self) -> Self {
        let passes_through = self.policy == PASS_THROUGH;
        Self {
            name: self.name.clone(),
            policy: if passes_through {
                self.policy.clone()
            } else {
                String::new()
            },
            pass_through_url: self.pass_through_url.clone(),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn router_that_follows_the_cluster_has_no_sections() {
        let follows = "follow = 'cluster'\nindex = ['a:1']\ndata_dir = 'd'\n";
        let validate = |text: &str| {
            toml::from_str::<Config>(text)
                .unwrap()
                .validate()
                .map_err(|error| error.field)
        };
        for (text, field) in [
            ("[[tenant]]\nname = 'a'\napi_key_file = 'k'", "tenant"),
            ("tenants_file = 't'", "tenants_file"),
            ("aliases_file = 'a'", "aliases_file"),
            ("queue.deadline_ms = 1", "queue"),
            ("[[pool]]\nname = 'm'\naliases = ['a']", "pool"),
            ("[[pool]]\nname = 'm'\npolicy = 'kv'", "pool"),
            ("training.enabled = true", "follow"),
        ] {
            assert_eq!(validate(&format!("{follows}{text}")), Err(field.into()), "{text}");
        }
        assert_eq!(validate(&follows.replace("data_dir", "name")), Err("data_dir".into()));
        let of_host = "[[pool]]\nname = 'm'\npolicy = 'pass-through'\npass_through_url = 'http://a'";
        assert_eq!(validate(&format!("{follows}{of_host}")), Ok(()));
    }
}
