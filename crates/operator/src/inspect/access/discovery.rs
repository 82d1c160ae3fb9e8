//! Finds all routers of a cluster from any one of them or from the index, and knows which ones a command lacks.

mod feed;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, ensure};
use cairn_cli::http::Access;
use cairn_cli::output::{self, counted};
use cairn_proto::v1::StatusReply;
use cairn_router::pages::FromRouter;
use cairn_router::pages::routers::{GoneRouter, Identity};
use cairn_router::trial::Router;
use futures::future::join_all;
use serde::de::DeserializeOwned;

use super::routers::probe;
use super::{AccessArgs, UnknownFormat, tls_access};
use crate::inspect::IndexAccess;

/// A router that hangs delays a command by this time.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(5);

/// The routers of a cluster, each once.
#[derive(Default)]
pub struct Routers {
    /// Those that a command reads. The name is empty for a router without an index, and for one that has given no name.
    up: Vec<Router>,
    pub missing: Vec<Missing>,
    /// Why there may be further routers.
    pub doubts: Vec<String>,
    /// Routers that the others have known, and no longer hear of.
    gone: BTreeMap<String, GoneRouter>,
}

/// A router that a command can't read.
pub struct Missing {
    router: Router,
    pub cause: String,
}

impl Missing {
    /// The router's URL, or its name if it has no known URL.
    pub fn place(&self) -> &str {
        match self.router.url.as_str() {
            "" => &self.router.name,
            url => url,
        }
    }

    pub fn warning(&self) -> String {
        format!(
            "warning: continuing without the router {} ({})",
            self.place(),
            self.cause
        )
    }
}

impl Routers {
    /// The routers that `--router` names, and all that these know of. Fails if none is up.
    pub async fn find(access: &AccessArgs, named: &[String]) -> anyhow::Result<Self> {
        let probed = access.probe_routers(named).await?;
        let mut routers = Self::discover(access, probed.up, None).await;
        for (url, cause) in probed.down {
            if routers.missing.iter().all(|known| known.router.url != url) {
                routers.lack(String::new(), url, cause);
            }
        }
        Ok(routers)
    }

    /// The routers at `urls`, and all that these name. If they name none, those that the `index` has. A URL that doesn't
    /// respond counts as up, so that the command's own request gives the error.
    pub async fn discover(access: &AccessArgs, urls: Vec<String>, index: Option<(&IndexAccess, &StatusReply)>) -> Self {
        let mut all = Self::default();
        // The URL of each router by name, with the URL of the server that has named it.
        let mut listed = BTreeMap::<String, (String, String)>::new();
        let mut has_list = false;
        let identities = join_all(urls.iter().map(|url| identify(access, url))).await;
        for (url, identity) in urls.into_iter().zip(identities) {
            let name = match identity {
                Ok(identity) if identity.has_index => {
                    has_list |= identity.routers.is_some();
                    all.gone
                        .extend(identity.gone.into_iter().map(|router| (router.name.clone(), router)));
                    let others = identity.routers.unwrap_or_else(|| {
                        all.doubts.push(format!("{url} has lost the index"));
                        Vec::new()
                    });
                    // The user's URL may be that of a load balancer.
                    let own = if others.is_empty() { None } else { identity.url };
                    let own = own.map(|own| (identity.router.clone(), own));
                    for (name, at) in others.into_iter().map(|other| (other.name, other.url)).chain(own) {
                        if !at.is_empty() || !listed.contains_key(&name) {
                            listed.insert(name, (at, url.clone()));
                        }
                    }
                    identity.router
                }
                Ok(_) => String::new(),
                Err(error) => {
                    // The command's own request fails after any other error.
                    if error.is::<tokio::time::error::Elapsed>() {
                        all.doubts.push(format!("{url} didn't name the other routers in time"));
                    } else if error.is::<UnknownFormat>() {
                        all.doubts.push(error.to_string());
                    }
                    String::new()
                }
            };
            if all.up.iter().all(|known| known.url != url) && !all.has_up(&name) {
                all.up.push(Router { name, url });
            }
        }
        if let (Some((index, status)), false) = (index, has_list) {
            match feed::routers(index, status).await {
                Ok((source, routers)) => {
                    has_list = true;
                    listed.extend(routers.into_iter().map(|(name, url)| (name, (url, source.clone()))));
                }
                Err(error) if all.up.is_empty() => all.doubts.push(format!("the index names no routers ({error:#})")),
                Err(_) => {}
            }
        }
        if has_list {
            all.doubts.clear();
        }
        all.add_listed(access, listed).await;
        all
    }

    async fn add_listed(&mut self, access: &AccessArgs, mut listed: BTreeMap<String, (String, String)>) {
        listed.retain(|_, (url, _)| self.up.iter().all(|known| known.url != *url));
        let reaching = listed
            .iter()
            .map(|(name, (url, source))| reach(access, name, url, source));
        let results = join_all(reaching).await;
        for ((name, (url, _)), result) in listed.into_iter().zip(results) {
            match (result, self.up.iter().position(|known| known.name == name)) {
                (Ok(()), Some(at)) => self.up[at].url = url,
                (Ok(()), None) => self.up.push(Router { name, url }),
                (Err(_), Some(_)) => {}
                (Err(error), None) => self.lack(name, url, format!("{error:#}")),
            }
        }
    }

    fn has_up(&self, name: &str) -> bool {
        !name.is_empty() && self.up.iter().any(|known| known.name == name)
    }

    fn lack(&mut self, name: String, url: String, cause: String) {
        let router = Router { name, url };
        self.missing.push(Missing { router, cause });
    }

    /// The routers that have stopped or died, apart from those that are up or missing.
    pub fn gone(&self) -> impl Iterator<Item = &GoneRouter> {
        let is_missing = |gone: &GoneRouter| {
            self.missing
                .iter()
                .any(|one| one.router.name == gone.name || one.router.url == gone.url)
        };
        self.gone
            .values()
            .filter(move |gone| !self.has_up(&gone.name) && !is_missing(gone))
    }

    /// The base URLs of the routers that are up.
    pub fn urls(&self) -> Vec<String> {
        self.up.iter().map(|router| router.url.clone()).collect()
    }

    /// Gets a page from each router that is up, with the router's URL. A router that fails is missing from then on. If all
    /// fail, the first error is returned.
    pub async fn read<T: DeserializeOwned>(
        &mut self,
        access: &AccessArgs,
        path: &str,
    ) -> anyhow::Result<Vec<(String, T)>> {
        let results = join_all(
            self.up
                .iter()
                .map(|router| access.page::<FromRouter<T>>(&router.url, path)),
        )
        .await;
        if results.iter().all(Result::is_err) {
            return results.into_iter().next().transpose().map(|_| Vec::new());
        }
        let known = self.up.iter().chain(self.missing.iter().map(|missing| &missing.router));
        let names: BTreeSet<String> = known.map(|router| router.name.clone()).collect();
        let mut read = Vec::from_iter(std::mem::take(&mut self.up).into_iter().zip(results));
        // Behind a load balancer, any router may respond. Its page counts only if the router itself gave none.
        let sender = |router: &Router, page: &anyhow::Result<FromRouter<T>>| {
            let name = &page.as_ref().ok()?.router;
            (*name != router.name && names.contains(name)).then(|| name.clone())
        };
        read.sort_by_key(|(router, page)| sender(router, page).is_some());
        let mut pages = Vec::new();
        for (mut router, page) in read {
            if let Some(sender) = sender(&router, &page) {
                let expected = std::mem::replace(&mut router.name, sender);
                if !expected.is_empty() {
                    let cause = format!("this host reaches it only through the load balancer {}", router.url);
                    self.lack(expected, String::new(), cause);
                }
            }
            match page {
                Ok(_) if self.has_up(&router.name) => {}
                Ok(FromRouter { page, .. }) => {
                    pages.push((router.url.clone(), page));
                    self.up.push(router);
                }
                Err(error) => self.lack(router.name, router.url, format!("{error:#}")),
            }
        }
        let missing = std::mem::take(&mut self.missing).into_iter();
        self.missing = missing.filter(|missing| !self.has_up(&missing.router.name)).collect();
        Ok(pages)
    }

    /// How many routers were read, such as `2 routers` or `1 of 2 routers`.
    pub fn coverage(&self) -> String {
        let all = counted((self.up.len() + self.missing.len()) as u64, "router");
        match self.missing.len() {
            0 => all,
            _ => format!("{} of {all}", self.up.len()),
        }
    }

    /// Says on standard error which routers are missing, or why some may be.
    pub fn warn(&self) {
        self.missing.iter().for_each(|router| output::note(router.warning()));
        for doubt in &self.doubts {
            output::note(format!(
                "warning: other routers may be missing, because {doubt}; name all with --router"
            ));
        }
    }
}

async fn identify(access: &AccessArgs, url: &str) -> anyhow::Result<Identity> {
    let page = tokio::time::timeout(IDENTIFY_TIMEOUT, access.page(url, "routers")).await;
    page.context("it doesn't respond in time")?
}

/// Checks that the router with this `name` is at the `url` that the server at `source` has named.
async fn reach(access: &AccessArgs, name: &str, url: &str, source: &str) -> anyhow::Result<()> {
    ensure!(!url.is_empty(), "it hasn't named its address; name that with --router");
    ensure!(
        access.follow(source, url),
        "no token goes there unasked, because the address is local to another host, or lacks TLS; name it with --router"
    );
    let (security, voucher) = (access.security()?, access.vouched.voucher_of(url));
    let without_token = Access {
        tls_server_name: voucher.as_deref(),
        ..tls_access(&security)
    };
    // Another program may have got the address of a router that has stopped.
    ensure!(probe(url, without_token).await?, "another server listens there");
    let found = identify(access, url).await?.router;
    ensure!(found == name, "the router {found} listens there, instead of {name}");
    Ok(())
}
