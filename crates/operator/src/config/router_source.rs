//! Gives a new router the tenants, pools and queue of the cluster's other routers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use cairn_cli::{config_file, settings};
use cairn_router::{Config, Follow, PASS_THROUGH, PoolConfig, TenantConfig};
use toml::Table;

const ROUTER_FILE: &str = "router.toml";
/// Where `install.sh` puts the files of a host's directory.
const INSTALLED: &str = "/etc/cairn";
/// The keys with which a router that follows its file gets its tenants, pools and queue.
const SECTIONS: [&str; 7] = [
    "tenants_file",
    "fleet_file",
    "tenant_secret_file",
    "aliases_file",
    "queue",
    "pool",
    "tenant",
];
const OR_APPLY: &str = "Or let all routers follow the cluster, with follow = \"cluster\" and `cairn apply`";

/// What a router needs so that it doesn't differ from the others.
pub struct RouterSource {
    /// Keys and sections of its file.
    pub settings: Table,
    /// The contents of the files that those name, by file name.
    pub files: BTreeMap<PathBuf, Vec<u8>>,
    /// The file of the router that is the model, and all that it sets.
    model: Option<(PathBuf, Table)>,
}

/// The file of an existing router.
struct Router {
    path: PathBuf,
    written: Table,
    config: Config,
}

impl RouterSource {
    /// The source of a new cluster's routers.
    pub fn cluster() -> Self {
        Self {
            settings: Table::from_iter([("follow".to_owned(), "cluster".into())]),
            files: BTreeMap::new(),
            model: None,
        }
    }

    /// The source of the routers whose hosts have these directories. Fails unless they all have the same.
    pub fn of_routers(directories: &[PathBuf]) -> anyhow::Result<Self> {
        let routers = directories.iter().map(|directory| Router::read(directory));
        let routers = routers.collect::<anyhow::Result<Vec<_>>>()?;
        let Some((first, others)) = routers.split_first() else {
            return Ok(Self::cluster());
        };

        let source = first.source()?;
        for other in others {
            if let Some(difference) = first.difference(&source.files, other)? {
                bail!(
                    "the routers of {} and {} differ in {difference}, so it is unclear which tenants, pools and queue a new router \
                     needs. Make them equal. {OR_APPLY}",
                    first.path.display(),
                    other.path.display()
                );
            }
        }
        Ok(source)
    }

    /// What the user must know about the new router, whose file is `text`.
    pub fn summary(&self, text: &str) -> String {
        let Some((path, written)) = &self.model else {
            return String::new();
        };
        let mut summary = match self.settings.contains_key("follow") {
            true => {
                "Like the other routers, the new one gets its tenants, pools and queue from `cairn apply`.".to_owned()
            }
            false => format!("The new router has the tenants, pools and queue of {}.", path.display()),
        };
        summary += " This command can't see edits that were made only on the hosts, so run `cairn doctor` once the router runs.";

        let own: Table = text.parse().unwrap_or_default();
        let (ignored, lacking): (Vec<_>, Vec<_>) = lacking_keys(written, &own)
            .into_iter()
            .partition(|key| SECTIONS.contains(&key.as_str()) && key != "pool");
        if !ignored.is_empty() {
            summary += &format!(
                "\nwarning: {} follows the cluster, but sets {}; move that into the file of `cairn apply`",
                path.display(),
                ignored.join(", ")
            );
        }
        if !lacking.is_empty() {
            summary += &format!(
                "\nwarning: {} also sets {}; copy what the new router needs too",
                path.display(),
                lacking.join(", ")
            );
        }
        summary + "\n"
    }
}

impl Router {
    fn read(directory: &Path) -> anyhow::Result<Self> {
        let path = directory.join(ROUTER_FILE);
        let read = || -> anyhow::Result<_> {
            let text = config_file::text(&path)?;
            let config = config_file::parse(&text, &settings::commented::<Config>())?;
            Ok((text.parse()?, config))
        };
        let (written, config) = read().with_context(|| {
            format!(
                "a new router needs the tenants, pools and queue of the others, but {} is unusable. Correct or restore it, or run \
                 `cairn config remove-host` if that host is gone",
                path.display()
            )
        })?;
        Ok(Self { path, written, config })
    }

    fn source(&self) -> anyhow::Result<RouterSource> {
        let model = Some((self.path.clone(), self.written.clone()));
        if self.config.follow == Follow::Cluster {
            return Ok(RouterSource {
                model,
                ..RouterSource::cluster()
            });
        }

        let needs_url = |pool: &PoolConfig| pool.policy == PASS_THROUGH && pool.pass_through_url.is_empty();
        let needs_url = self.config.pool.iter().any(needs_url);
        let mut settings = self.written.clone();
        settings.retain(|key, _| SECTIONS.contains(&key) || (needs_url && key == "pass_through_url"));
        Ok(RouterSource {
            settings,
            files: self.named_files()?,
            model,
        })
    }

    /// The first setting or file in which another router differs. `files` are this router's.
    fn difference(&self, files: &BTreeMap<PathBuf, Vec<u8>>, other: &Self) -> anyhow::Result<Option<String>> {
        let (own, theirs) = (&self.config, &other.config);
        if own.follow != theirs.follow {
            return Ok(Some("`follow`".to_owned()));
        }
        if own.follow == Follow::Cluster {
            return Ok(None);
        }

        let differences = [
            ("[[tenant]]", self.tenants() != other.tenants()),
            ("[[pool]]", self.pools() != other.pools()),
            ("[queue]", own.queue != theirs.queue),
            ("`tenants_file`", own.tenants_file != theirs.tenants_file),
            ("`aliases_file`", own.aliases_file != theirs.aliases_file),
        ];
        if let Some((section, _)) = differences.into_iter().find(|(_, differs)| *differs) {
            return Ok(Some(section.to_owned()));
        }

        let their_files = other.named_files()?;
        let differs = |name: &&PathBuf| {
            let [own, theirs] = [files, &their_files].map(|all| all.get(*name).map(|content| content.trim_ascii()));
            own != theirs
        };
        let name = files.keys().chain(their_files.keys()).find(differs);
        Ok(name.map(|name| format!("the file {}", name.display())))
    }

    fn tenants(&self) -> Vec<&TenantConfig> {
        let mut tenants = Vec::from_iter(&self.config.tenant);
        tenants.sort_by_key(|tenant| &tenant.name);
        tenants
    }

    /// The pools, without what belongs to a host.
    fn pools(&self) -> Vec<PoolConfig> {
        let shared = |pool: &PoolConfig| PoolConfig {
            tokenizer: String::new(),
            pass_through_url: String::new(),
            ..pool.clone()
        };
        let mut pools = Vec::from_iter(self.config.pool.iter().map(shared));
        pools.sort_by(|one, other| one.name.cmp(&other.name));
        pools
    }

    /// The files that the sections name. A tokenizer isn't one: each host has its own, and `install.sh` checks that.
    fn named_files(&self) -> anyhow::Result<BTreeMap<PathBuf, Vec<u8>>> {
        let config = &self.config;
        let mut tenants = config.tenant.clone();
        for file in [&config.tenants_file, &config.fleet_file]
            .into_iter()
            .filter(|file| !file.is_empty())
        {
            let path = self.copy_of(file.as_ref())?;
            let list = config_file::parse::<Config>(&config_file::text(&path)?, &settings::commented::<Config>());
            let invalid = || format!("the tenants in {} are invalid; correct them", path.display());
            tenants.extend(list.with_context(invalid)?.tenant);
        }

        let templates = config.pool.iter().map(|pool| &pool.chat_template);
        let lists = templates.chain([
            &config.tenants_file,
            &config.fleet_file,
            &config.aliases_file,
            &config.tenant_secret_file,
        ]);
        let mut named = BTreeSet::from_iter(lists.filter(|path| !path.is_empty()).map(PathBuf::from));
        for tenant in tenants {
            named.extend(tenant.key_file().map(PathBuf::from));
            named.extend(tenant.secret_file);
        }
        // `aliases_file` may be the router's own file.
        named.remove(&Path::new(INSTALLED).join(ROUTER_FILE));

        let mut files = BTreeMap::new();
        for installed in named {
            let path = self.copy_of(&installed)?;
            let content = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
            files.insert(path.file_name().unwrap_or_default().into(), content);
        }
        Ok(files)
    }

    /// The file in the host's directory that `install.sh` installs at this path.
    fn copy_of(&self, installed: &Path) -> anyhow::Result<PathBuf> {
        let name = installed.file_name().unwrap_or_default();
        let copy = self.path.with_file_name(name);
        ensure!(
            installed.parent() == Some(Path::new(INSTALLED)) && copy.is_file(),
            "the tenants or pools of {} need {}, which that directory lacks, so a new router would differ. Put the file next to each \
             router.toml, and name it there as {}. {OR_APPLY}",
            self.path.display(),
            installed.display(),
            Path::new(INSTALLED).join(name).display()
        );
        Ok(copy)
    }
}

/// The keys that only `model` sets, such as `picker` or `security.tls_client_ca_file`.
fn lacking_keys(model: &Table, own: &Table) -> Vec<String> {
    let mut keys = Vec::new();
    for (key, value) in model {
        match (value, own.get(key)) {
            (_, None) => keys.push(key.clone()),
            (toml::Value::Table(model), Some(toml::Value::Table(own))) => {
                keys.extend(lacking_keys(model, own).iter().map(|inner| format!("{key}.{inner}")));
            }
            (_, Some(_)) => {}
        }
    }
    keys
}
