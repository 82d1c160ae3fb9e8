//! The directory of a cluster: the CA, tokens and list of hosts, and the files of each host under `hosts`.
//!
//! Only the owner can read the files. A new directory appears with all files or not at all.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use cairn_net::security::read_text_file;
use rcgen::KeyPair;
use tempfile::NamedTempFile;

use super::address::Address;
use super::authority::{Authority, new_token};
use super::cluster::{Cluster, Host, Role};
use super::role_files::{self, ENGINE_KEY, TOKENS};

const CLUSTER: &str = "cluster.toml";
const ENVIRONMENT: &str = "operator.env";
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
    let mut files = listings(dir, cluster)?;
    for host in &cluster.hosts {
        let (own, place) = (host_files(cluster, host, &authority, &secrets)?, &host.address);
        files.extend(
            own.into_iter()
                .map(|(name, text)| (of_host(Path::new(""), place).join(name), text)),
        );
    }
    files.extend(secrets);
    files.insert("ca.key".into(), authority.key());
    files.insert("ca.pem".into(), authority.certificate);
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

    /// Writes the files of a new host, and adds the host to the list.
    pub fn add_host(mut self, address: Address, roles: &[Role], engines: Vec<String>) -> anyhow::Result<Host> {
        let host = self.cluster.add(address, roles, engines)?;
        let place = of_host(&self.path, &host.address);
        ensure!(
            place.symlink_metadata().is_err(),
            "{} exists, but {CLUSTER} doesn't list that host; move the directory away",
            place.display()
        );
        let mut secrets = Files::new();
        for name in host.roles().flat_map(role_files::secrets) {
            secrets.insert(name.into(), read(&self.path.join(name))?);
        }
        let files = host_files(&self.cluster, &host, &self.authority, &secrets)?;
        let listings = listings(&self.path, &self.cluster)?;
        write_directory(&place, &files)?;
        for (name, text) in listings {
            replace(&self.path.join(name), &text)?;
        }
        Ok(host)
    }

    /// Replaces the certificate of each host. The key stays, so a running role never reads a pair that doesn't match.
    pub fn renew(self) -> anyhow::Result<Vec<Host>> {
        let mut certificates = Vec::new();
        for host in &self.cluster.hosts {
            let place = of_host(&self.path, &host.address);
            let key = read(&place.join("tls.key")).and_then(|key| Ok(KeyPair::from_pem(&key)?));
            let key = key.with_context(|| {
                let host = &host.address;
                format!("tls.key of {host} is unusable; restore it, or delete that host's section in {CLUSTER}")
            })?;
            let names = self.cluster.certificate_names(host);
            certificates.push((place.join("tls.pem"), self.authority.certify(&names, &key)?));
        }
        for (file, certificate) in certificates {
            replace(&file, &certificate)?;
        }
        Ok(self.cluster.hosts)
    }
}

/// The files that list all hosts.
fn listings(dir: &Path, cluster: &Cluster) -> anyhow::Result<Files> {
    let comment = "# What `cairn config add-host` and `renew` read. Delete the section of a host that is gone.";
    let environment = role_files::operator_environment(cluster, &std::path::absolute(dir)?)?;
    Ok(Files::from([
        (CLUSTER.into(), format!("{comment}\n{}", toml::to_string(cluster)?)),
        (ENVIRONMENT.into(), environment),
    ]))
}

/// Everything that a host needs, with a new private key.
fn host_files(cluster: &Cluster, host: &Host, authority: &Authority, secrets: &Files) -> anyhow::Result<Files> {
    let key = KeyPair::generate()?;
    let certificate = authority.certify(&cluster.certificate_names(host), &key)?;
    let mut files = Files::from([
        ("install.sh".into(), include_str!("install.sh").to_owned()),
        ("ca.pem".into(), authority.certificate.clone()),
        ("tls.pem".into(), certificate),
        ("tls.key".into(), key.serialize_pem()),
    ]);
    for role in host.roles() {
        let configuration = role_files::configuration(cluster, host, role)?;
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
fn write_directory(dir: &Path, files: &Files) -> anyhow::Result<()> {
    let write = || -> std::io::Result<()> {
        let mut directories = DirBuilder::new();
        directories.recursive(true).mode(PRIVATE_DIRECTORY);
        let dir = std::path::absolute(dir)?;
        let parent = dir.parent().unwrap_or(&dir);
        directories.create(parent)?;
        let mut draft = tempfile::Builder::new()
            .permissions(Permissions::from_mode(PRIVATE_DIRECTORY))
            .tempdir_in(parent)?;
        for (name, text) in files {
            let path = draft.path().join(name);
            directories.create(path.parent().unwrap_or(draft.path()))?;
            let mut options = OpenOptions::new();
            let mut file = options.write(true).create_new(true).mode(PRIVATE_FILE).open(path)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
        }
        std::fs::rename(draft.path(), &dir)?;
        draft.disable_cleanup(true);
        Ok(())
    };
    write().with_context(|| format!("cannot write {}", dir.display()))
}

/// Replaces a file in one step. Temporary files have the mode [`PRIVATE_FILE`].
fn replace(file: &Path, text: &str) -> anyhow::Result<()> {
    let write = || -> std::io::Result<()> {
        let mut draft = NamedTempFile::new_in(file.parent().unwrap_or(Path::new(".")))?;
        draft.write_all(text.as_bytes())?;
        draft.as_file().sync_all()?;
        draft.persist(file)?;
        Ok(())
    };
    write().with_context(|| format!("cannot replace {}", file.display()))
}
