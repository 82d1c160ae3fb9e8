//! A router under measurement: Cairn's, with an index that has the shared prefixes, or another one.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use cairn_cli::role_process::{RoleProcess, RoleSpec};

use super::cached_prefixes::CachedPrefixes;
use super::relay;
use crate::free_port;
use crate::other_routers::{Installed, RouterProcess};

/// Longest wait for the first response of Cairn's router.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A running router, whose processes are killed on drop.
pub struct Target {
    /// Name in the results.
    pub name: &'static str,
    /// Base URL.
    pub url: String,
    /// Process id of the router.
    pub pid: u32,
    _resources: Resources,
}

/// What must live as long as the router.
enum Resources {
    Cairn {
        _processes: Vec<RoleProcess>,
        _cached_prefixes: CachedPrefixes,
        _dir: tempfile::TempDir,
    },
    Other {
        _process: RouterProcess,
    },
}

impl Target {
    /// Cairn's router with the policy `kv` and an index node, in which each shared prefix is cached by one engine.
    pub async fn cairn(engines: &[String]) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix("cairn-bench-")
            .tempdir()
            .context("cannot create a temporary directory")?;
        let (index_port, router_port) = (free_port()?, free_port()?);
        let index = format!(
            "cluster = \"bench\"\nnode_id = 1\nlisten = \"127.0.0.1:{index_port}\"\nadvertise = \"127.0.0.1:{index_port}\"\n\
             data_dir = \"{}\"\nmetrics_listen = \"127.0.0.1:0\"\n\n[[initial_members]]\nid = 1\naddress = \"127.0.0.1:{index_port}\"\n",
            dir.path().join("index").display()
        );
        let router = format!(
            "listen = \"127.0.0.1:{router_port}\"\nname = \"bench\"\nindex = [\"http://127.0.0.1:{index_port}\"]\n\
             policy = \"kv\"\n\n[telemetry]\nlog = \"warn\"\n"
        );
        let mut processes = vec![start(dir.path(), "index", &index).await?];
        let cached_prefixes = CachedPrefixes::register(&format!("http://127.0.0.1:{index_port}"), engines).await?;
        processes.push(start(dir.path(), "router", &router).await?);
        let pid = processes[1].pid().context("the router exited immediately")?;
        let url = format!("http://127.0.0.1:{router_port}");
        super::wait_until_serving(&url, START_TIMEOUT)
            .await
            .context("Cairn's router is not serving requests")?;
        cached_prefixes.wait_until_visible(&url).await?;
        Ok(Self {
            name: "cairn",
            url,
            pid,
            _resources: Resources::Cairn {
                _processes: processes,
                _cached_prefixes: cached_prefixes,
                _dir: dir,
            },
        })
    }

    /// Another router, with its own policy and options.
    pub async fn other(other: &Installed, setting: &str, engines: &[String]) -> anyhow::Result<Self> {
        Ok(Self::running(
            other.router.name,
            other.start(setting, engines, 0, None).await?,
        ))
    }

    /// A plain TCP relay.
    pub async fn relay(engines: &[String]) -> anyhow::Result<Self> {
        Ok(Self::running("tcp-relay", relay::start(engines).await?))
    }

    fn running(name: &'static str, process: RouterProcess) -> Self {
        Self {
            name,
            url: process.url.clone(),
            pid: process.pid,
            _resources: Resources::Other { _process: process },
        }
    }
}

async fn start(dir: &Path, role: &'static str, config: &str) -> anyhow::Result<RoleProcess> {
    RoleProcess::start(RoleSpec::write(dir, role, role, config)?).await
}
