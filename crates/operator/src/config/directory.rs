//! The directory of a cluster: the CA, tokens, list of hosts and applied file, and the files of each host under `hosts`.
//!
//! Only the owner can read the files. A new directory appears with all files or not at all.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use cairn_cli::output;
use cairn_net::security::{SecretFile, read_text_file};
use rcgen::KeyPair;
use tempfile::NamedTempFile;

use super::address::Address;
use super::authority::{Authority, new_token};
use super::cluster::{Cluster, Host, Role};
use super::edits;
use super::role_files::{self, ENGINE_KEY, METRICS_TOKEN, TOKENS};
use super::router_source::RouterSource;

const CLUSTER: &str = "cluster.toml";
/// The variables with which commands find the cluster.
pub const ENVIRONMENT: &str = "operator.env";
/// The file for `cairn apply`.
pub const FLEET: &str = "fleet.toml";
const PROMETHEUS: &str = "prometheus";
const PRIVATE_DIRECTORY: u32 = 0o700;
const PRIVATE_FILE: u32 = 0o600;

/// Contents by relative path.
type Files = BTreeMap<PathBuf, String>;

/// Where the files of a host are.
pub fn of_host(dir: &Path, host: &Address) -> PathBuf {
    dir.join("hosts").join(host.to_string())
}

/// Writes a new cluster's directory. Without `engine_key`, the engines get a new API key.
pub fn create(dir: &Path, cluster: &Cluster, engine_key: Option<&Path>) -> anyhow::Result<()> {
    ensure!(
        dir.symlink_metadata().is_err(),
        "{} exists, and new secrets would lock its hosts out; use `cairn config add-host`, or --dir for another cluster",
        dir.display()
    );
    let mut secrets = Files::new();
    for name in TOKENS.into_iter().chain([ENGINE_KEY]) {
        let secret = match engine_key.filter(|_| name == ENGINE_KEY) {
            Some(file) => read(file).context("--engine-api-key-file is unusable")?,
            None => new_token()?,
        };
        secrets.insert(name.into(), secret);
    }
    let authority = Authority::generate()?;
    let mut files = listings(dir, cluster, false)?;
    let source = RouterSource::cluster();
    for host in &cluster.hosts {
        let own = host_files(cluster, host, &authority, &secrets, &source)?;
        let place = &host.address;
        files.extend(
            own.into_iter()
                .map(|(name, text)| (of_host(Path::new(""), place).join(name), text)),
        );
    }
    files.extend(secrets);
    files.insert("ca.key".into(), authority.key());
    files.insert("ca.pem".into(), authority.certificate);
    files.insert(FLEET.into(), include_str!("fleet.toml").to_owned());
    files.insert(".gitignore".into(), "*\n".to_owned());
    write_directory(dir, &files)
}

/// An existing directory, locked against other runs of the command.
pub struct Directory {
    path: PathBuf,
    cluster: Cluster,
    authority: Authority,
    _lock: File,
}

impl Directory {
    /// Reads the list of hosts and the CA.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let missing = || {
            let path = path.display();
            format!("cannot open the cluster in {path}; use --dir for the directory that `cairn config generate` wrote")
        };
        let list = path.join(CLUSTER);
        let lock = list.metadata().and_then(|_| File::open(path)).with_context(missing)?;
        lock.lock().with_context(|| format!("cannot lock {}", path.display()))?;
        Ok(Self {
            path: path.to_owned(),
            cluster: toml::from_str(&read(&list)?).with_context(|| format!("{} is invalid", list.display()))?,
            authority: Authority::load(read(&path.join("ca.pem"))?, &read(&path.join("ca.key"))?)?,
            _lock: lock,
        })
    }

    /// Writes the files of a new host, and adds the host to the list. Also returns the lines that describe its router, if any.
    pub fn add_host(
        mut self,
        address: Address,
        roles: &[Role],
        engines: Vec<String>,
        revision: Option<String>,
    ) -> anyhow::Result<(Host, String)> {
        let before = self.cluster.clone();
        self.cluster.revision = revision;
        let host = self.cluster.add(address, roles, engines)?;
        let place = of_host(&self.path, &host.address);
        ensure!(
            place.symlink_metadata().is_err(),
            "{} exists, but {CLUSTER} doesn't list that host; move the directory away",
            place.display()
        );
        let mut secrets = Files::new();
        for name in host
            .roles()
            .flat_map(role_files::secrets)
            .chain(self.is_monitored().then_some(&METRICS_TOKEN))
        {
            secrets.insert(name.into(), read(&self.path.join(name))?);
        }

        let routers = before.hosts.iter().filter(|other| other.router && host.router);
        let routers = Vec::from_iter(routers.map(|other| of_host(&self.path, &other.address)));
        let source = RouterSource::of_routers(&routers)?;
        let own = host_files(&self.cluster, &host, &self.authority, &secrets, &source)?;
        let summary = own.get(Path::new("router.toml")).map(|text| source.summary(text));
        let mut files = source.files;
        for (name, text) in own {
            let named = files.insert(name.clone(), text.clone().into_bytes());
            ensure!(
                named.is_none_or(|content| content == text.as_bytes()),
                "the other routers' tenants or pools use the file {}, but the new host needs that name for its own; rename theirs",
                name.display()
            );
        }

        let changed = self.changed_lists(&before)?;
        write_directory(&place, &files)?;
        self.write(&changed)?;
        Ok((host, summary.unwrap_or_default()))
    }

    /// Removes a host from the lists, and moves its files out of `hosts`. Returns the id of the host's index node.
    pub fn remove_host(&mut self, address: &Address) -> anyhow::Result<Option<u64>> {
        let (before, place) = (self.cluster.clone(), of_host(&self.path, address));
        let host = self.cluster.remove(address)?;
        ensure!(
            host.is_some() || place.exists(),
            "{address} isn't a host of the cluster; {CLUSTER} lists the hosts"
        );
        self.write(&self.changed_lists(&before)?)?;
        if place.exists() {
            let mut target = self.path.join("removed").join(address.to_string());
            while target.exists() {
                target.as_mut_os_string().push("~");
            }
            create_parent(&target)
                .and_then(|()| std::fs::rename(&place, &target))
                .with_context(|| format!("cannot move {} to {}", place.display(), target.display()))?;
        }
        Ok(host.and_then(|host| host.node_id))
    }

    /// Gives each host the metrics token, and writes the files for Prometheus. A second run keeps the token.
    pub fn add_monitoring(self) -> anyhow::Result<Vec<Host>> {
        let token = match self.is_monitored() {
            true => read(&self.path.join(METRICS_TOKEN))?,
            false => new_token()?,
        };
        let mut files = listings(&self.path, &self.cluster, true)?;
        for (host, role, file) in self.role_files() {
            let text = monitored(&read(&self.path.join(&file))?, host, role)?;
            if role == Role::Agent && text.contains("\noperator_token_file") {
                output::note(format!(
                    "warning: {} no longer needs operator_token_file; remove it and its token",
                    file.display()
                ));
            }
            files.insert(file.with_file_name(METRICS_TOKEN), token.clone());
            files.insert(file, text);
        }
        let own = Path::new(PROMETHEUS);
        for (name, text) in [
            ("prometheus.yml", include_str!("prometheus.yml")),
            ("alerts.yml", include_str!("../../../../deploy/prometheus/alerts.yml")),
        ] {
            if !self.path.join(own).join(name).exists() {
                files.insert(own.join(name), text.to_owned());
            }
        }
        files.insert(own.join("ca.pem"), self.authority.certificate.clone());
        // During a rotation the file has several tokens, and Prometheus would send all as one.
        let first = SecretFile::parse(token.as_bytes()).secrets.into_iter().next();
        let first =
            first.with_context(|| format!("{METRICS_TOKEN} has no token; write one from `openssl rand -hex 32`"))?;
        files.insert(
            own.join(METRICS_TOKEN),
            String::from_utf8_lossy(first.value()).into_owned(),
        );
        files.insert(METRICS_TOKEN.into(), token);
        self.write(&files)?;
        Ok(self.cluster.hosts)
    }

    pub fn into_hosts(self) -> Vec<Host> {
        self.cluster.hosts
    }

    /// Replaces the certificate of each host. The key stays, so a running role never reads a pair that doesn't match.
    pub fn renew(self) -> anyhow::Result<Vec<Host>> {
        let mut certificates = Vec::new();
        for host in &self.cluster.hosts {
            let place = of_host(&self.path, &host.address);
            let key = read(&place.join("tls.key")).and_then(|key| Ok(KeyPair::from_pem(&key)?));
            let key = key.with_context(|| {
                let host = &host.address;
                format!("tls.key of {host} is unusable; restore it, or run `cairn config remove-host {host}`")
            })?;
            let names = self.cluster.certificate_names(host);
            certificates.push((place.join("tls.pem"), self.authority.certify(&names, &key)?));
        }
        for (file, certificate) in certificates {
            replace(&file, &certificate)?;
        }
        Ok(self.cluster.hosts)
    }

    fn is_monitored(&self) -> bool {
        self.path.join(METRICS_TOKEN).exists()
    }

    /// The existing configuration files of all roles, by relative path.
    fn role_files(&self) -> impl Iterator<Item = (&Host, Role, PathBuf)> {
        let all = self.cluster.hosts.iter().flat_map(|host| {
            let place = of_host(Path::new(""), &host.address);
            host.roles()
                .map(move |role| (host, role, place.join(format!("{}.toml", role.name()))))
        });
        all.filter(|(.., file)| self.path.join(file).exists())
    }

    /// The files that list hosts, after a change of the cluster. A host that loses its disk has only these lists: an
    /// index node that lists no other node would start a second cluster.
    fn changed_lists(&self, before: &Cluster) -> anyhow::Result<Files> {
        let mut files = listings(&self.path, &self.cluster, self.is_monitored())?;
        if before.index_nodes().eq(self.cluster.index_nodes()) {
            return Ok(files);
        }
        for (_, role, file) in self.role_files() {
            match edits::with_index_nodes(&read(&self.path.join(&file))?, role, before, &self.cluster) {
                Some(text) => drop(files.insert(file, text)),
                None => output::note(format!(
                    "warning: {} has its own list of index nodes; update it",
                    file.display()
                )),
            }
        }
        output::note("The index nodes have changed, so install the files of all hosts again.");
        Ok(files)
    }

    fn write(&self, files: &Files) -> anyhow::Result<()> {
        files
            .iter()
            .try_for_each(|(name, text)| replace(&self.path.join(name), text))
    }
}

/// The files that list all hosts.
fn listings(dir: &Path, cluster: &Cluster, is_monitored: bool) -> anyhow::Result<Files> {
    let comment = "# `cairn config add-host` and `remove-host` rewrite this file.";
    let environment = role_files::operator_environment(cluster, &std::path::absolute(dir)?, is_monitored)?;
    let mut files = Files::from([
        (CLUSTER.into(), format!("{comment}\n{}", toml::to_string(cluster)?)),
        (ENVIRONMENT.into(), environment),
    ]);
    if is_monitored {
        files.insert(
            Path::new(PROMETHEUS).join("targets.json"),
            role_files::scrape_targets(cluster),
        );
    }
    Ok(files)
}

fn monitored(text: &str, host: &Host, role: Role) -> anyhow::Result<String> {
    edits::with_monitoring(text, host).with_context(|| {
        format!(
            "{}.toml of {} is invalid or lacks the line [security]; correct it",
            role.name(),
            host.address
        )
    })
}

/// Everything that a host needs, with a new private key.
fn host_files(
    cluster: &Cluster,
    host: &Host,
    authority: &Authority,
    secrets: &Files,
    source: &RouterSource,
) -> anyhow::Result<Files> {
    let key = cairn_net::tls::new_key()?;
    let certificate = authority.certify(&cluster.certificate_names(host), &key)?;
    let mut files = Files::from([
        ("install.sh".into(), include_str!("install.sh").to_owned()),
        ("ca.pem".into(), authority.certificate.clone()),
        ("tls.pem".into(), certificate),
        ("tls.key".into(), key.serialize_pem()),
    ]);
    if cluster.tier_gib.is_some() && !host.engines.is_empty() {
        files.insert("cairn-tier.conf".into(), include_str!("cairn-tier.conf").to_owned());
    }
    for role in host.roles() {
        let mut configuration = role_files::configuration(cluster, host, role, &source.settings)?;
        if let Some(token) = secrets.get(Path::new(METRICS_TOKEN)) {
            configuration = monitored(&configuration, host, role)?;
            files.insert(METRICS_TOKEN.into(), token.clone());
        }
        files.insert(format!("{}.toml", role.name()).into(), configuration);
        for name in role_files::secrets(role) {
            files.insert(name.into(), secrets[Path::new(name)].clone());
        }
    }
    Ok(files)
}

fn read(file: &Path) -> anyhow::Result<String> {
    let bytes = read_text_file(file).with_context(|| format!("cannot read {}", file.display()))?;
    let text = String::from_utf8(bytes).with_context(|| format!("{} isn't text", file.display()))?;
    ensure!(!text.trim().is_empty(), "{} is empty", file.display());
    Ok(text)
}

/// Writes the files into a temporary directory, and renames that. The rename fails if `dir` has content by then.
fn write_directory(dir: &Path, files: &BTreeMap<PathBuf, impl AsRef<[u8]>>) -> anyhow::Result<()> {
    let write = || -> std::io::Result<()> {
        let dir = std::path::absolute(dir)?;
        let parent = dir.parent().unwrap_or(&dir);
        create_parent(&dir)?;
        let mut draft = tempfile::Builder::new()
            .permissions(Permissions::from_mode(PRIVATE_DIRECTORY))
            .tempdir_in(parent)?;
        for (name, content) in files {
            let path = draft.path().join(name);
            create_parent(&path)?;
            let mut options = OpenOptions::new();
            let mut file = options.write(true).create_new(true).mode(PRIVATE_FILE).open(path)?;
            file.write_all(content.as_ref())?;
            file.sync_all()?;
        }
        std::fs::rename(draft.path(), &dir)?;
        draft.disable_cleanup(true);
        Ok(())
    };
    write().with_context(|| format!("cannot write {}", dir.display()))
}

fn create_parent(path: &Path) -> std::io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(PRIVATE_DIRECTORY)
        .create(path.parent().unwrap_or(path))
}

/// Replaces a file in one step. Temporary files have the mode [`PRIVATE_FILE`].
fn replace(file: &Path, text: &str) -> anyhow::Result<()> {
    let write = || -> std::io::Result<()> {
        create_parent(file)?;
        let mut draft = NamedTempFile::new_in(file.parent().unwrap_or(Path::new(".")))?;
        draft.write_all(text.as_bytes())?;
        draft.as_file().sync_all()?;
        draft.persist(file)?;
        Ok(())
    };
    write().with_context(|| format!("cannot replace {}", file.display()))
}
