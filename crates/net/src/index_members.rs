//! The index nodes that an agent or router may call: the configured nodes, and the members that a node has named.
//!
//! Learned addresses are kept in a file, so that a process also finds the index after all configured nodes are gone.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::uri::Authority;
use parking_lot::Mutex;

use crate::own_file;
use crate::security::{Credentials, names_link_local};

/// The first line has the configured addresses, and each further line a learned address.
const FILE: &str = "index-members";
/// The start of that first line.
const HEADING: &str = "# learned from ";
/// Maximum number of learned addresses. An index has at most a few nodes.
const LEARNED_MAX: usize = 64;

/// The addresses of the index nodes.
#[derive(Debug)]
pub struct IndexMembers {
    configured: Vec<String>,
    credentials: Credentials,
    file: Option<PathBuf>,
    /// Members that aren't configured, as `host:port`.
    learned: Mutex<Vec<String>>,
    /// The members in the file.
    saved: Mutex<Vec<String>>,
}

/// Learned members won't survive a restart.
#[derive(Debug, thiserror::Error)]
#[error("lacks the index nodes {members}, which this process forgets at a restart because {cause}")]
pub struct NotSaved {
    members: String,
    cause: String,
}

impl NotSaved {
    /// What the operator can change.
    pub const REMEDY: &str = "list all nodes, or set `data_dir` to a writable directory";
}

impl IndexMembers {
    /// Time between two queries for the members, and the time limit of a query.
    pub const SYNC_INTERVAL: Duration = Duration::from_secs(2);

    /// Reads the members that were saved in `data_dir`; an empty path means no directory. Members that were learned
    /// with other `configured` addresses are ignored, because they may belong to another cluster.
    #[must_use]
    pub fn open(configured: &[String], credentials: Credentials, data_dir: &Path) -> Self {
        let members = Self {
            configured: configured.to_vec(),
            credentials,
            file: (!data_dir.as_os_str().is_empty()).then(|| data_dir.join(FILE)),
            learned: Mutex::default(),
            saved: Mutex::default(),
        };
        let text = match members.file.as_ref().map(std::fs::read_to_string) {
            Some(Ok(text)) => text,
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, "can't read the saved index members; using only the configured nodes");
                String::new()
            }
            Some(Err(_)) | None => String::new(),
        };
        let mut lines = text.lines();
        if lines.next() == Some(members.heading().as_str()) {
            let saved = members.usable(lines);
            members.learned.lock().clone_from(&saved);
            *members.saved.lock() = saved;
        }
        members
    }

    /// All addresses, the configured ones first.
    #[must_use]
    pub fn all(&self) -> Vec<String> {
        [&self.configured[..], &self.learned.lock()[..]].concat()
    }

    /// Number of addresses.
    #[must_use]
    pub fn count(&self) -> usize {
        self.configured.len() + self.learned.lock().len()
    }

    /// The address for an attempt. Consecutive numbers go through all addresses.
    #[must_use]
    pub fn nth(&self, attempt: usize) -> String {
        let all = self.all();
        all.get(attempt % all.len().max(1)).cloned().unwrap_or_default()
    }

    /// The position in [`Self::all`] of a leader that a node has named, which is added if new. `None` if the address
    /// isn't usable.
    pub fn add_leader(&self, address: &str) -> Option<usize> {
        let position = || self.all().iter().position(|known| bare(known) == bare(address));
        if position().is_none() && self.learned.lock().len() < LEARNED_MAX {
            self.learned.lock().extend(self.usable(std::iter::once(address)));
        }
        position()
    }

    /// Replaces the learned addresses with the `members` that the node at `source` has named, and saves a change.
    ///
    /// # Errors
    /// [`NotSaved`]; the members are used nevertheless.
    pub async fn learn(&self, source: &str, members: &[String]) -> Result<(), NotSaved> {
        let members = || members.iter().map(String::as_str);
        // A loopback address means the node's own host. Behind a tunnel, that is another host than this one.
        let is_same_host = loopback_port(source).is_some_and(|port| members().any(|m| loopback_port(m) == Some(port)));
        let learned = self.usable(members().filter(|member| is_same_host || loopback_port(member).is_none()));
        if std::mem::replace(&mut *self.learned.lock(), learned.clone()) != learned {
            tracing::info!(?learned, "the members of the index changed");
        }
        if *self.saved.lock() == learned {
            return Ok(());
        }
        let Err(cause) = self.save(&learned).await else {
            *self.saved.lock() = learned;
            return Ok(());
        };
        // A configuration may list every node under another name than the node's own.
        let has_other_names =
            learned.len() == members().len() && self.configured.len() >= learned.len() && self.is_configured(source);
        if learned.is_empty() || has_other_names {
            return Ok(());
        }
        let members = learned.join(", ");
        Err(NotSaved { members, cause })
    }

    /// The new addresses to which the token may go. Beyond loopback, a channel sends the token only to a server whose
    /// certificate is valid for the address.
    fn usable<'a>(&self, addresses: impl Iterator<Item = &'a str>) -> Vec<String> {
        let is_host = |address: Authority| {
            !names_link_local(address.host()) && ip(&address).is_none_or(|ip| !ip.is_unspecified())
        };
        let usable = addresses.map(bare).filter(|address| {
            !self.is_configured(address)
                && !address.contains('@')
                && address.parse().is_ok_and(is_host)
                && self.credentials.check_address(address).is_ok()
        });
        usable.take(LEARNED_MAX).map(str::to_owned).collect()
    }

    fn is_configured(&self, address: &str) -> bool {
        self.configured.iter().any(|known| bare(known) == bare(address))
    }

    fn heading(&self) -> String {
        let mut addresses: Vec<&str> = self.configured.iter().map(|address| bare(address)).collect();
        addresses.sort_unstable();
        format!("{HEADING}{}", addresses.join(" "))
    }

    async fn save(&self, learned: &[String]) -> Result<(), String> {
        let file = self.file.clone().ok_or("it has no `data_dir`")?;
        let text = format!("{}\n{}\n", self.heading(), learned.join("\n"));
        let write = move || {
            if std::fs::read(&file).is_ok_and(|old| !old.is_empty() && !old.starts_with(HEADING.as_bytes())) {
                return Err(io::Error::other("a file of that name isn't Cairn's; move it away"));
            }
            own_file::replace_durably(&file, &[text.as_bytes()])
        };
        let written = tokio::task::spawn_blocking(write).await;
        let written = written.unwrap_or_else(|error| Err(error.into()));
        written.map_err(|error| format!("it can't write {FILE} in `data_dir` ({error})"))
    }
}

/// An address as `host:port`.
fn bare(address: &str) -> &str {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    rest.trim_end_matches('/')
}

fn ip(address: &Authority) -> Option<IpAddr> {
    let ip: IpAddr = address.host().trim_matches(['[', ']']).parse().ok()?;
    Some(ip.to_canonical())
}

/// The port, if the address is on loopback.
fn loopback_port(address: &str) -> Option<u16> {
    let address: Authority = bare(address).parse().ok()?;
    let is_local = address.host().eq_ignore_ascii_case("localhost") || ip(&address).is_some_and(|ip| ip.is_loopback());
    address.port_u16().filter(|_| is_local)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::Security;

    const FIRST: &str = "127.0.0.1:1";

    fn list(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    fn open(configured: &str, dir: &Path) -> IndexMembers {
        IndexMembers::open(&list(configured), Credentials::default(), dir)
    }

    #[tokio::test]
    async fn latest_members_survive_only_with_the_same_configuration() {
        let dir = tempfile::tempdir().unwrap();
        for members in ["127.0.0.1:1 127.0.0.1:2", "127.0.0.1:1 127.0.0.1:3"] {
            open(FIRST, dir.path()).learn(FIRST, &list(members)).await.unwrap();
            assert_eq!(open(FIRST, dir.path()).all(), list(members));
        }
        assert_eq!(open("127.0.0.1:9", dir.path()).count(), 1);
        std::fs::write(dir.path().join(FILE), b"\xff").unwrap();
        assert_eq!(open(FIRST, dir.path()).count(), 1);
    }

    #[tokio::test]
    async fn foreign_file_of_the_same_name_stays() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), "mine").unwrap();
        let members = open(FIRST, dir.path());
        let error = members
            .learn(FIRST, &list("127.0.0.1:1 127.0.0.1:2"))
            .await
            .unwrap_err();
        assert!(error.cause.contains("isn't Cairn's"), "{error}");
        assert_eq!(std::fs::read(dir.path().join(FILE)).unwrap(), b"mine");
    }

    #[tokio::test]
    async fn unsaved_members_are_used_and_reported() {
        let (dir, both) = (tempfile::tempdir().unwrap(), list("127.0.0.1:1 127.0.0.1:2"));
        for place in [PathBuf::new(), dir.path().join("missing")] {
            let members = open(FIRST, &place);
            assert_eq!(members.learn(FIRST, &both).await.unwrap_err().members, both[1]);
            assert_eq!(members.all(), both);
            let named = open("localhost:1 localhost:2", &place);
            named.learn("localhost:1", &both).await.unwrap();
        }
    }

    /// The list only compares texts, and connects to nothing.
    #[tokio::test]
    async fn untrusted_addresses_are_not_learned() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).unwrap();
            Some(dir.path().join(name))
        };
        let authority = rcgen::generate_simple_self_signed(Vec::new()).unwrap();
        let tls = Security {
            cluster_token_file: file("token", "'the-token-of-the-cluster'"),
            tls_ca_file: file("ca.pem", &authority.cert.pem()),
            ..Security::default()
        };
        for (security, source, named, is_learned) in [
            (&tls, "a.test:1", "b.test:1", true),
            (
                &tls,
                "a.test:1",
                "127.0.0.1:1 0.0.0.0:1 [fe80::1]:1 u@b.test:1 b.test b.test:1/x",
                false,
            ),
            (&Security::default(), FIRST, "b.test:1", false),
            (&Security::default(), FIRST, "127.0.0.1:2", false),
        ] {
            let members = IndexMembers::open(&list(source), security.load().unwrap(), dir.path());
            members.learn(source, &list(named)).await.unwrap();
            assert_eq!(members.count() > 1, is_learned, "{named}");
        }
    }
}
