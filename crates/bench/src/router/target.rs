//! A router under measurement: Cairn's, with an index that has the shared prefixes, or another one.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use cairn_cli::http::{Access, request_json};
use cairn_cli::role_process::{RoleProcess, RoleSpec};
use http::Method;

use super::cached_prefixes::CachedPrefixes;
use super::{MODEL, relay};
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
        _cached_prefixes: Option<CachedPrefixes>,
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
                _cached_prefixes: Some(cached_prefixes),
                _dir: dir,
            },
        })
    }

    /// Cairn's router with a list of engines, and the tokenizer in the directory `model`.
    pub async fn cairn_without_index(engines: &[String], model: &Path) -> anyhow::Result<Self> {
        let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
        let address = format!("127.0.0.1:{}", free_port()?);
        let mut config = format!(
            "listen = \"{address}\"\n[telemetry]\nlog = \"warn\"\n[[pool]]\nname = \"{MODEL}\"\ntokenizer = {:?}\n",
            model.display().to_string()
        );
        for engine in engines {
            config += &format!("[[engine]]\nurl = \"{engine}\"\n");
        }
        let process = start(dir.path(), "router", &config).await?;
        let pid = process.pid().context("the router exited immediately")?;

        let url = format!("http://{address}");
        super::wait_until_serving(&url, START_TIMEOUT)
            .await
            .context("Cairn's router is not serving requests")?;
        wait_for_tokenizer(&url).await?;
        Ok(Self {
            name: "cairn",
            url,
            pid,
            _resources: Resources::Cairn {
                _processes: vec![process],
                _cached_prefixes: None,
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

async fn wait_for_tokenizer(router: &str) -> anyhow::Result<()> {
    let deadline = Instant::now() + START_TIMEOUT;
    let url = format!("{router}/cairn/status");
    loop {
        let status = request_json(Method::GET, &url, Access::default(), Default::default()).await?;
        let pool = &status["pools"][0];
        if pool["tokenizer_loaded"] == true {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "the router has no tokenizer: {}",
            pool["tokenizer"]
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn start(dir: &Path, role: &'static str, config: &str) -> anyhow::Result<RoleProcess> {
    RoleProcess::start(RoleSpec::write(dir, role, role, config)?).await
}
