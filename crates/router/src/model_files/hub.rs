//! Downloads the files of tokenizers from Hugging Face's hub, with the variables and the cache layout of the hub's own
//! clients.
//!
//! The hub's crate, `hf-hub`, would add a second HTTP and TLS stack and a client for chunked weights, for a few small files.

use std::collections::HashMap;
use std::fmt;
use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairn_net::http::{Client, Limits, Response, bearer};
use http::{Method, Request, StatusCode, header};
use parking_lot::Mutex;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use url::Url;

use crate::config::Config;

/// Start of a `tokenizer` setting that names a repository.
pub(crate) const SCHEME: &str = "hf://";
const ENDPOINT: &str = "https://huggingface.co";
/// The file that every tokenizer has, which is stored last.
const TOKENIZER: &str = "tokenizer.json";
const OPTIONAL: [&str; 5] = [
    "tokenizer_config.json",
    "special_tokens_map.json",
    "chat_template.jinja",
    "chat_template.json",
    "config.json",
];
/// The folder of named chat templates, and the maximum number to download.
const TEMPLATES: &str = "additional_chat_templates";
const TEMPLATES_MAX: usize = 16;
/// Limits of one file. The largest tokenizers in use have 35 MB.
const LIMITS: Limits = Limits {
    time: Duration::from_secs(300),
    bytes: 128 << 20,
};
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const REDIRECTS_MAX: usize = 20;
/// Time before a repository is requested again after the hub denied access or found nothing.
const REFUSED_FOR: Duration = Duration::from_secs(600);

/// A model's repository at a revision.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Repository {
    name: String,
    revision: String,
}

impl Repository {
    /// Parses `owner/name` or `owner/name@revision`. Both become parts of paths and URLs, so few characters are allowed.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (name, revision) = text.split_once('@').unwrap_or((text, "main"));
        let is_valid = name.split('/').count() <= 2 && name.split('/').chain(revision.split('/')).all(is_word);
        is_valid.then(|| Self {
            name: name.into(),
            revision: revision.into(),
        })
    }

    /// The repository of a directory in the model cache of another host.
    pub(crate) fn of_snapshot(path: &str) -> Option<Self> {
        let (name, commit) = path.rsplit_once("/models--")?.1.split_once("/snapshots/")?;
        Self::parse(&format!("{}@{}", name.replace("--", "/"), commit.trim_end_matches('/')))
    }

    pub(crate) fn has_owner(&self) -> bool {
        self.name.contains('/')
    }

    fn path_of(&self, revision: &str, file: &str) -> String {
        format!("{}/resolve/{}/{file}", self.name, revision.replace('/', "%2F"))
    }

    fn directory(&self, cache: &Path) -> PathBuf {
        cache.join(format!("models--{}", self.name.replace('/', "--")))
    }

    /// The commit that a cache has for the revision.
    fn commit_in(&self, cache: &Path) -> Option<String> {
        if is_commit(&self.revision) {
            return Some(self.revision.clone());
        }
        let text = std::fs::read_to_string(self.directory(cache).join("refs").join(&self.revision)).ok()?;
        Some(text.trim().to_owned()).filter(|commit| is_word(commit))
    }
}

impl fmt::Display for Repository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.name, self.revision)
    }
}

fn is_word(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=96).contains(&text.len()) && !text.starts_with('.') && text.bytes().all(is_allowed)
}

fn is_commit(text: &str) -> bool {
    text.len() == 40 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The files of one commit.
#[derive(Default)]
struct Files {
    /// Names and contents.
    found: Vec<(String, Vec<u8>)>,
    /// The files of which the hub says that the commit lacks them. Engines never request such a file again.
    absent: Vec<String>,
}

/// The hub and its local caches.
pub(crate) struct Hub {
    endpoint: String,
    token: Option<String>,
    token_file: Option<PathBuf>,
    /// Whether no request may have a token.
    withholds_token: bool,
    /// The setting that forbids downloads, if any.
    turned_off_by: Option<&'static str>,
    /// Files are stored in the first writable cache.
    caches: Vec<PathBuf>,
    /// When and why the hub refused repositories.
    refused: Mutex<HashMap<Repository, (Instant, String)>>,
    /// Held during a download. The lock bounds the memory of downloads, and pools with the same model need only one
    /// download.
    downloading: tokio::sync::Mutex<()>,
}

impl Hub {
    /// `variable` reads the environment.
    pub(crate) fn new(config: &Config, variable: impl Fn(&str) -> Option<String>) -> Self {
        let text = |name: &str| variable(name).filter(|value| !value.is_empty());
        let is_on = |name| text(name).is_some_and(|value| ["1", "ON", "YES", "TRUE"].contains(&&*value.to_uppercase()));
        let user_home = text("HOME").or_else(|| std::env::home_dir()?.into_os_string().into_string().ok());
        // No shell expands the values of a unit file or a Pod, so the hub's clients do.
        let expand = |value: &str| {
            let expanded = shellexpand::full_with_context_no_errors(value, || user_home.as_ref(), &variable);
            (!expanded.starts_with('~')).then(|| PathBuf::from(&*expanded))
        };
        let path = |name: &str| expand(&text(name)?);

        let user_cache = path("XDG_CACHE_HOME").or_else(|| expand("~/.cache"));
        let home = path("HF_HOME").or_else(|| Some(user_cache?.join("huggingface")));
        let shared = path("HF_HUB_CACHE").or_else(|| path("HUGGINGFACE_HUB_CACHE"));
        let shared = shared.or_else(|| Some(home.as_ref()?.join("hub")));
        let own = (!config.data_dir.is_empty()).then(|| Path::new(&config.data_dir).join("hub"));
        let offline = ["HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"]
            .into_iter()
            .find(|name| text(name).is_some())
            .filter(|name| is_on(name));

        let token = text("HF_TOKEN").or_else(|| text("HUGGING_FACE_HUB_TOKEN"));
        let token_file = path("HF_TOKEN_PATH").or_else(|| Some(home?.join("token")));
        Self {
            endpoint: text("HF_ENDPOINT").unwrap_or_else(|| ENDPOINT.into()),
            token: token.filter(|token| !token.trim().is_empty()),
            token_file,
            withholds_token: is_on("HF_HUB_DISABLE_IMPLICIT_TOKEN"),
            turned_off_by: (!config.download_tokenizers)
                .then_some("`download_tokenizers`")
                .or(offline),
            caches: shared.into_iter().chain(own).collect(),
            refused: Mutex::default(),
            downloading: tokio::sync::Mutex::default(),
        }
    }

    /// The directory in a local cache that has the repository's tokenizer.
    pub(crate) fn cached(&self, repository: &Repository) -> Option<PathBuf> {
        self.snapshots(repository).find(|dir| is_complete(dir))
    }

    /// The same, but other files than the tokenizer's own may be missing.
    pub(crate) fn snapshots(&self, repository: &Repository) -> impl Iterator<Item = PathBuf> {
        self.directories(repository).filter(|dir| dir.join(TOKENIZER).is_file())
    }

    /// Where the local caches have the repository's files, if any.
    pub(crate) fn directories(&self, repository: &Repository) -> impl Iterator<Item = PathBuf> {
        self.caches.iter().filter_map(|cache| {
            let snapshots = repository.directory(cache).join("snapshots");
            Some(snapshots.join(repository.commit_in(cache)?))
        })
    }

    /// Downloads a file into memory.
    pub(crate) async fn file(&self, repository: &Repository, name: &str) -> Result<Vec<u8>, String> {
        if let Some(setting) = self.turned_off_by {
            return Err(format!("{setting} turns downloads off"));
        }
        let _downloading = self.downloading.lock().await;
        let client = tokio::task::spawn_blocking(client)
            .await
            .map_err(|error| error.to_string())??;
        let path = repository.path_of(&repository.revision, name);
        let (mut response, _) = self.send(&client, Method::GET, &path).await?;
        match response.status {
            StatusCode::OK => Ok(response.bytes().await.map_err(|error| error.to_string())?.to_vec()),
            status => Err(format!("the hub answers {} for {name}", status.as_u16())),
        }
    }

    /// Downloads the files of a tokenizer, all of one commit. Returns the directory.
    pub(crate) async fn download(&self, repository: &Repository) -> Result<PathBuf, String> {
        if let Some(setting) = self.turned_off_by {
            return Err(format!("{setting} turns downloads off"));
        }
        let _downloading = self.downloading.lock().await;
        if let Some(dir) = self.cached(repository) {
            return Ok(dir);
        }
        self.refused.lock().retain(|_, (at, _)| at.elapsed() < REFUSED_FOR);
        if let Some((_, reason)) = self.refused.lock().get(repository) {
            return Err(reason.clone());
        }
        let client = tokio::task::spawn_blocking(client)
            .await
            .map_err(|error| error.to_string())??;
        // An engine that shares the cache may have weights there, so the revision keeps the cached commit.
        let known = self.caches.iter().find_map(|cache| repository.commit_in(cache));
        let revision = known.as_ref().unwrap_or(&repository.revision);
        // Some mirrors name the commit only in answers to HEAD.
        let (response, commit) = self
            .send(&client, Method::HEAD, &repository.path_of(revision, TOKENIZER))
            .await?;
        if response.status != StatusCode::OK && !response.status.is_redirection() {
            let advice = match response.status {
                StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN if self.withholds_token => {
                    ", so it is unknown or needs the token that HF_HUB_DISABLE_IMPLICIT_TOKEN withholds"
                }
                StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => ", so it is unknown or needs HF_TOKEN",
                _ => "",
            };
            let reason = format!("the hub answers {} for {TOKENIZER}{advice}", response.status.as_u16());
            let may_pass = [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(&response.status);
            if response.status.is_client_error() && !may_pass {
                self.refused
                    .lock()
                    .insert(repository.clone(), (Instant::now(), reason.clone()));
            }
            return Err(reason);
        }
        let commit = known.or(commit).ok_or("the hub doesn't name the commit")?;
        let mut files = Files::default();
        let templates = self.templates(&client, repository, &commit).await?;
        for name in templates
            .into_iter()
            .chain(OPTIONAL.into_iter().chain([TOKENIZER]).map(String::from))
        {
            let (mut response, named_commit) = self
                .send(&client, Method::GET, &repository.path_of(&commit, &name))
                .await?;
            let code = response.headers.get("x-error-code");
            let lacks_entry = code.is_some_and(|code| code == "EntryNotFound");
            // A mirror has no codes. The hub's other codes are about the repository or the revision.
            let may_lack_entry = lacks_entry || code.is_none();
            match response.status {
                StatusCode::OK => files
                    .found
                    .push((name, response.bytes().await.map_err(|error| error.to_string())?)),
                StatusCode::NOT_FOUND if name != TOKENIZER && may_lack_entry => {
                    if lacks_entry && named_commit.as_ref() == Some(&commit) {
                        files.absent.push(name);
                    }
                }
                status => return Err(format!("the hub answers {} for {name}", status.as_u16())),
            }
        }
        let (caches, repository) = (self.caches.clone(), repository.clone());
        let stored = tokio::task::spawn_blocking(move || {
            caches
                .iter()
                .find_map(|cache| store(cache, &repository, &commit, &files).ok())
        });
        let stored = stored.await.ok().flatten();
        stored.ok_or_else(|| "no cache directory can be written; set HF_HOME or `data_dir`".into())
    }

    /// The paths of a repository's named chat templates.
    async fn templates(&self, client: &Client, repository: &Repository, commit: &str) -> Result<Vec<String>, String> {
        #[derive(serde::Deserialize)]
        struct Entry {
            path: String,
        }
        let path = format!("api/models/{}/tree/{commit}/{TEMPLATES}", repository.name);
        let (mut response, _) = self.send(client, Method::GET, &path).await?;
        let listing = response
            .bytes()
            .await
            .ok()
            .filter(|_| response.status == StatusCode::OK);
        let Some(entries) = listing.and_then(|listing| serde_json::from_slice::<Vec<Entry>>(&listing).ok()) else {
            // Mirrors may have only files. Engines choose this template by themselves.
            return Ok(vec![format!("{TEMPLATES}/tool_use.jinja")]);
        };
        let is_template = |path: &String| {
            let parts = path.split_once('/');
            parts.is_some_and(|(folder, name)| folder == TEMPLATES && name.ends_with(".jinja") && is_word(name))
        };
        let paths = entries.into_iter().map(|entry| entry.path);
        Ok(paths.filter(is_template).take(TEMPLATES_MAX).collect())
    }

    /// Requests a path of the hub and follows redirects. Also returns the commit that the hub names.
    async fn send(&self, client: &Client, method: Method, path: &str) -> Result<(Response, Option<String>), String> {
        let first = Url::parse(&format!("{}/{path}", self.endpoint.trim_end_matches('/')));
        let first = first.map_err(|_| "HF_ENDPOINT is not a URL")?;
        let token = match (&self.token, &self.token_file) {
            _ if self.withholds_token => None,
            (None, Some(path)) => cairn_net::security::read_secret_to_send(path).ok(),
            (token, _) => token.clone(),
        };
        let (mut url, mut commit) = (first.clone(), None);
        for _ in 0..=REDIRECTS_MAX {
            let mut request = Request::builder().method(&method).uri(url.as_str());
            request = request.header(header::USER_AGENT, "cairn");
            // Large files are on other hosts, which must not get the token.
            if let Some(token) = token
                .as_ref()
                .filter(|token| !token.trim().is_empty() && url.origin() == first.origin())
            {
                let value =
                    bearer(token.as_bytes()).map_err(|problem| format!("the hub's token is invalid: {problem}"))?;
                request = request.header(header::AUTHORIZATION, value);
            }
            let response = client.send(request, Bytes::new(), LIMITS).await;
            let response = response.map_err(|error| format!("the hub can't be reached: {error}"))?;
            let text = |name: &str| response.headers.get(name).and_then(|value| value.to_str().ok());
            commit = commit.or_else(|| text("x-repo-commit").filter(|text| is_commit(text)).map(str::to_owned));
            let Some(location) = text("location").filter(|_| response.status.is_redirection()) else {
                return Ok((response, commit));
            };
            url = redirected(&url, location).ok_or("the hub redirects to an address that isn't allowed")?;
            // The URL of a store is signed for GET only.
            let is_store = text("x-linked-etag").is_some() || url.origin() != first.origin();
            if method == Method::HEAD && is_store && commit.is_some() {
                return Ok((response, commit));
            }
        }
        Err("the hub redirects too often".into())
    }
}

/// Whether a snapshot has the tokenizer's settings and a chat template, or the repository is known to lack these files.
/// Other programs download only the needed files.
fn is_complete(dir: &Path) -> bool {
    let is_known = |name| dir.join(name).is_file() || mark_of_absence(dir, name).is_file();
    let has_template = || {
        std::fs::read_to_string(dir.join("tokenizer_config.json")).is_ok_and(|text| text.contains("\"chat_template\""))
    };
    is_known("tokenizer_config.json") && (is_known("chat_template.jinja") || has_template())
}

/// The empty file with which the hub's clients remember that a commit has no file of this name.
fn mark_of_absence(dir: &Path, name: &str) -> PathBuf {
    let root = dir.ancestors().nth(2).unwrap_or(dir);
    root.join(".no_exist")
        .join(dir.file_name().unwrap_or_default())
        .join(name)
}

/// The target of a redirect, unless the target drops TLS or is a link-local or metadata address.
fn redirected(from: &Url, location: &str) -> Option<Url> {
    let to = from.join(location).ok()?;
    let keeps_tls = to.scheme() == "https" || to.scheme() == from.scheme();
    (keeps_tls && !cairn_net::security::names_link_local(to.host_str()?)).then_some(to)
}

/// A client that trusts the authorities of this host. Blocks on files.
fn client() -> Result<Client, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let builder = ClientConfig::builder_with_provider(Arc::new(cairn_net::tls::provider()));
    let builder = builder
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let tls = builder.with_root_certificates(roots).with_no_client_auth();
    Ok(Client::with_proxies(Arc::new(tls), Some(CONNECT_TIMEOUT)))
}

/// Adds files to a cache. Other processes may do the same at the same time, so each file appears whole.
fn store(cache: &Path, repository: &Repository, commit: &str, files: &Files) -> std::io::Result<PathBuf> {
    let root = repository.directory(cache);
    let add = |path: PathBuf, bytes: &[u8]| {
        if path.exists() {
            return Ok(());
        }
        std::fs::create_dir_all(path.parent().unwrap_or(&root))?;
        // Engines of other users may share the cache, so only the umask limits the mode.
        let mut draft = tempfile::Builder::new()
            .suffix(".incomplete")
            .permissions(Permissions::from_mode(0o666))
            .tempfile_in(&root)?;
        draft.write_all(bytes)?;
        draft.as_file().sync_all()?;
        draft.persist(path).map(drop).map_err(|failed| failed.error)
    };
    let dir = root.join("snapshots").join(commit);
    for absent in &files.absent {
        add(mark_of_absence(&dir, absent), b"")?;
    }
    for (name, bytes) in &files.found {
        add(dir.join(name), bytes)?;
    }
    if repository.revision != commit {
        add(root.join("refs").join(&repository.revision), commit.as_bytes())?;
    }
    Ok(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_the_hub_are_repositories() {
        for wrong in ["/models/a", "a/b/c", "../a", "a/b@../c", "a/b?c", "s3://a", ""] {
            assert_eq!(Repository::parse(wrong), None, "{wrong}");
        }
        let found = Repository::of_snapshot("/hub/models--a--b-1.5/snapshots/0123/");
        assert_eq!(found, Repository::parse("a/b-1.5@0123"));
        assert_eq!(found.unwrap().to_string(), "a/b-1.5@0123");
    }

    #[test]
    fn redirects_keep_tls() {
        let from = Url::parse("https://hub.example/a").unwrap();
        assert_eq!(redirected(&from, "/b").unwrap().as_str(), "https://hub.example/b");
        assert_eq!(redirected(&from, "http://hub.example/b"), None);
    }

    fn hub(variables: &[(&str, &str)]) -> Hub {
        let all = HashMap::<_, _>::from_iter(
            [("HOME", "/home/a"), ("DISK", "/disk")]
                .iter()
                .chain(variables)
                .copied(),
        );
        Hub::new(&Config::default(), |name| {
            all.get(name).map(|value| (*value).to_owned())
        })
    }

    #[test]
    fn paths_are_expanded_as_by_the_library_of_the_hub() {
        for (variable, cache) in [
            (("HF_HOME", "~/hf"), "/home/a/hf/hub"),
            (("HF_HOME", "$HOME/hf"), "/home/a/hf/hub"),
            (("HF_HOME", "/a~/$UNSET"), "/a~/$UNSET/hub"),
            (("XDG_CACHE_HOME", "~"), "/home/a/huggingface/hub"),
            (("HF_HUB_CACHE", "${DISK}/hub"), "/disk/hub"),
            (("HUGGINGFACE_HUB_CACHE", "~/hub"), "/home/a/hub"),
        ] {
            assert_eq!(hub(&[variable]).caches[0], Path::new(cache));
        }
        assert_eq!(hub(&[("HF_TOKEN_PATH", "~/t")]).token_file, Some("/home/a/t".into()));
    }

    #[test]
    fn first_variable_for_offline_mode_decides() {
        let old = ("TRANSFORMERS_OFFLINE", "1");
        assert_eq!(hub(&[old]).turned_off_by, Some(old.0));
        assert_eq!(hub(&[old, ("HF_HUB_OFFLINE", "0")]).turned_off_by, None);
    }
}
