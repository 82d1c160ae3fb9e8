//! Plans the cluster: ports, directories and the configuration file of every process.

use std::fmt::Write as _;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use cairn_cli::http::{Access, base_url};
use cairn_cli::output;
use cairn_cli::role_process::RoleSpec;
use cairn_net::HeldPort;
use cairn_net::security::{Caller, read_secret_to_send, read_valid_secret};
use cairn_router::{Follow, TenantConfig, listed_tenants};

use super::applied_file::AppliedFile;
use super::data_lock::lock;
use super::load::{self, Load};
use super::monitoring::{MetricsPorts, Monitoring};
use super::router_settings::{CLUSTER, RouterSettings};
use super::tier::Tier;
use super::tokens::Tokens;
use super::{EngineSource, UpArgs, agents, peer_fetch};

/// First ports of the other roles, as offsets from the first router's port. The offsets are fixed, so that the next
/// `cairn up` on the same data directory has the same addresses.
const INDEX_PORTS_FROM: u16 = 20;
const METRICS_PORTS_FROM: u16 = 40;
const ENGINE_PORTS_FROM: u16 = 100;

/// Longest wait for a port that the processes of an earlier cluster still use.
const LEFTOVER_TIME: Duration = Duration::from_millis(1_500);

/// Maximum number of agents that simulated engines are divided among, as if on several hosts.
const AGENTS_MAX: usize = 2;

/// All processes of the cluster and the required resources.
pub struct Plan {
    /// Ports of the routers.
    pub routers: Vec<u16>,
    /// Ports of the index nodes.
    pub index: Vec<u16>,
    /// Base URLs of all engines.
    pub engines: Vec<String>,
    /// The agents' settings for each engine.
    pub engine_settings: Vec<toml::Table>,
    /// Whether the engines are simulated.
    pub simulated: bool,
    /// The file that the routers follow through the cluster, if requested.
    pub applied: Option<AppliedFile>,
    /// The built-in load, if requested.
    pub load: Option<Load>,
    /// The directory of KV files, if requested.
    pub tier: Option<Tier>,
    /// API key of each engine, if it has one.
    pub engine_keys: Vec<Option<String>>,
    engine_key_file: Option<PathBuf>,
    /// The token for the routers' own pages, if they have one.
    operator_token: Option<String>,
    pub operator_token_file: Option<PathBuf>,
    /// The tokens of all roles.
    pub tokens: Tokens,
    /// Whether the routers serve only tenants.
    pub has_tenants: bool,
    tenants: Vec<TenantConfig>,
    /// The files for Prometheus.
    pub monitoring: Monitoring,
    /// Directory with state, configurations and logs.
    pub data: PathBuf,
    temporary: Option<tempfile::TempDir>,
    // Keeps other `cairn up` processes out of the data directory.
    _lock: File,
    // Reserves the ports, so that a restarted process gets its old port back.
    _ports: Vec<HeldPort>,
    stages: Vec<Vec<RoleSpec>>,
}

impl Plan {
    /// Reserves ports, creates the directories and writes the configurations.
    pub fn new(args: &UpArgs) -> anyhow::Result<Self> {
        if let Some(folder) = &args.tokenizer
            && !folder.exists()
        {
            bail!(
                "--tokenizer {} doesn't exist; name the directory with the model's tokenizer.json",
                folder.display()
            );
        }
        let applied = (args.apply.as_deref())
            .map(|file| AppliedFile::read(file, &args.readmit))
            .transpose();
        let applied = applied.context("cannot use --apply")?;
        let (data, temporary) = data_dir(args.data.as_deref())?;
        let lock = lock(&data)?;
        let mut ports = Ports {
            base: args.port,
            held: Vec::new(),
        };
        let routers = ports.take(0, args.routers)?;
        let index = ports.take(INDEX_PORTS_FROM, args.index_nodes)?;
        let source = args.engine_source();
        let mut engine_ports = Vec::new();
        let engines: Vec<String> = match &source {
            EngineSource::Simulated(count) => {
                engine_ports = ports.take(ENGINE_PORTS_FROM, *count)?;
                engine_ports
                    .iter()
                    .map(|port| format!("http://127.0.0.1:{port}"))
                    .collect()
            }
            EngineSource::Urls(urls) => urls
                .iter()
                .map(|url| base_url("--engine", url))
                .collect::<anyhow::Result<_>>()?,
        };
        let settings = args.router_config.as_deref().map(RouterSettings::read).transpose();
        let mut settings = settings.context("cannot use --router-config")?.unwrap_or_default();
        settings
            .check_addresses(args.routers)
            .context("cannot use --router-config")?;
        let follow = applied.as_ref().map_or(Follow::File, |_| Follow::Cluster);
        settings.follow(follow).context("cannot use --router-config")?;
        settings.use_urls(&engines);
        let load = args
            .load
            .then(|| Load::new(engines.len(), &mut settings, applied.as_ref(), &data));
        let mut engine_settings = agents::engines(args, &engines, &settings)?;
        if args.peer_fetch {
            output::note(peer_fetch::turn_on(args, &engines, &mut engine_settings)?);
        }
        let tier = Tier::of(args, &data)?;
        let is_stored = tier.is_some() || !args.store.is_empty();
        let of_simulated = (args.engine.is_empty() && is_stored).then_some(super::tier::SIMULATED_REVISION);
        if let Some(name) = args.revision.as_deref().or(of_simulated) {
            for engine in &mut engine_settings {
                engine.insert("revision".to_owned(), name.into());
            }
        }
        let metrics_count = index.len() + AGENTS_MAX;
        let metrics = ports.take(METRICS_PORTS_FROM, u32::try_from(metrics_count)?)?;
        let simulated = matches!(source, EngineSource::Simulated(_));
        let engine_key_file = args
            .engine_api_key_file
            .as_deref()
            .map(std::path::absolute)
            .transpose()?;
        let mut engine_keys = Vec::new();
        for (url, engine) in engines.iter().zip(&mut engine_settings) {
            let named = settings.engine_key_file(url).filter(|_| !simulated);
            // As for the routers, the file overrides the option.
            let file = named.or(engine_key_file.as_deref());
            let read = |file: &Path| {
                let setting = named.map_or("--engine-api-key-file", |_| "--router-config");
                read_secret_to_send(file).with_context(|| format!("{setting}: cannot read {}", file.display()))
            };
            engine_keys.push(file.map(read).transpose()?);
            engine.extend(file.map(|file| ("api_key_file".to_owned(), file.display().to_string().into())));
        }
        let routers_config = settings.with_options(
            args.pass_through.as_deref(),
            engine_key_file.as_deref(),
            &data.join("router-1"),
        );
        let tokens = Tokens::make_if_needed(&routers_config, &data)?;
        for warning in settings.warnings(tokens.all.cluster_token_file.is_some()) {
            output::note(format!("warning: --router-config: {warning}"));
        }
        let mut security = settings.config.effective_security();
        if let Some(file) = tokens.made_for_operators() {
            security.operator_token_file = Some(file.to_owned());
        }
        let operator_token = read_token(Caller::Operator, security.operator_token_file.as_deref())?;
        // Routers without an operators' token let their own host scrape. The metrics token has fewer rights than that token.
        let scrape_token = match &operator_token {
            Some(token) => {
                read_token(Caller::Scraper, security.metrics_token_file.as_deref())?.or_else(|| Some(token.clone()))
            }
            None => None,
        };
        let agents = if simulated { AGENTS_MAX.min(engines.len()) } else { 1 };
        let metrics_ports = MetricsPorts {
            routers: &routers,
            agents: &metrics[index.len()..][..agents],
            index: &metrics[..index.len()],
        };
        let tenants = applied
            .as_ref()
            .map_or_else(|| listed_tenants(&settings.config), AppliedFile::tenants);
        let mut plan = Self {
            monitoring: Monitoring::write(&data, &metrics_ports, scrape_token.as_deref())?,
            operator_token,
            operator_token_file: security.operator_token_file,
            tokens,
            has_tenants: !tenants.is_empty()
                || settings.config.has_tenants()
                || cairn_router::stays_closed(&routers_config),
            tenants,
            applied,
            routers: routers.clone(),
            index,
            engines,
            engine_settings,
            simulated,
            load,
            tier,
            engine_keys,
            engine_key_file,
            data,
            temporary,
            _lock: lock,
            _ports: ports.held,
            stages: Vec::new(),
        };
        plan.write(args, &settings, &engine_ports, &metrics_ports)?;
        Ok(plan)
    }

    /// The credentials for the routers' own pages.
    pub fn operator_access(&self) -> Access<'_> {
        Access {
            token: self.operator_token.as_deref(),
            ..Access::default()
        }
    }

    /// The key file of the first tenant that may use `model`. Routers tolerate a tenant whose file is missing or empty.
    pub fn tenant_key_file(&self, model: &str) -> Option<&Path> {
        let may_use = |tenant: &&TenantConfig| {
            let models = tenant.models.as_ref();
            models.is_none_or(|models| models.iter().any(|name| name == model))
        };
        let mut files = self.tenants.iter().filter(may_use).filter_map(TenantConfig::key_file);
        files.find(|file| read_valid_secret(file).is_ok_and(|key| key.is_some()))
    }

    /// Base URLs of the routers.
    pub fn router_urls(&self) -> Vec<String> {
        let url = |port| format!("http://127.0.0.1:{port}");
        self.routers.iter().map(url).collect()
    }

    /// Processes in start order; processes of one stage start in parallel.
    pub fn stages(&self) -> Vec<Vec<RoleSpec>> {
        self.stages.clone()
    }

    /// Deletes the data directory if temporary.
    pub fn clean_up(mut self) {
        if let Some(folder) = self.temporary.take()
            && let Err(error) = folder.close()
        {
            output::note(format!("cannot delete the temporary directory: {error}"));
        }
    }

    /// Keeps a temporary data directory for the logs after a failure, and prints the path.
    pub fn keep(mut self) {
        if let Some(folder) = self.temporary.take() {
            output::note(format!("state and logs are kept in {}", folder.keep().display()));
        }
    }

    fn write(
        &mut self,
        args: &UpArgs,
        settings: &RouterSettings,
        engine_ports: &[u16],
        metrics: &MetricsPorts<'_>,
    ) -> anyhow::Result<()> {
        let telemetry = telemetry(&args.otlp);
        let mut first = Vec::new();
        for (i, port) in engine_ports.iter().enumerate() {
            let text = engine_config(*port, args, self.tier.as_ref(), &telemetry);
            first.push(self.role_spec(&format!("engine-{}", i + 1), "engine", &text)?);
        }
        for (i, port) in self.index.clone().iter().enumerate() {
            // The routers of an earlier run have ended with it. The file is missing at the first start.
            let _ = std::fs::remove_file(
                self.data
                    .join(format!("index-{}", i + 1))
                    .join(cairn_index_node::ROUTERS_FILE),
            );
            let text = self.index_config(i, *port, metrics.index[i], &telemetry);
            first.push(self.role_spec(&format!("index-{}", i + 1), "index", &text)?);
        }
        let mut second = Vec::new();
        for (agent, port) in metrics.agents.iter().enumerate() {
            let engines = (0..self.engines.len()).skip(agent).step_by(metrics.agents.len());
            let text = self.agent_config(agent, engines, args, *port, &telemetry)?;
            second.push(self.role_spec(&format!("agent-{}", agent + 1), "agent", &text)?);
        }
        for (i, port) in self.routers.clone().iter().enumerate() {
            let text = settings.added_to(&self.router_config(i, *port, args, &telemetry))?;
            if self.applied.is_some() {
                // The file may have sections that belong into the applied one.
                let checked = toml::from_str::<cairn_router::Config>(&text)?.validate();
                checked.context("cannot use these settings of the routers with --apply")?;
            }
            second.push(self.role_spec(&format!("router-{}", i + 1), "router", &text)?);
        }
        self.stages = vec![first, second];
        Ok(())
    }

    fn role_spec(&self, name: &str, role: &'static str, config: &str) -> anyhow::Result<RoleSpec> {
        let path = self.data.join("config").join(format!("{name}.toml"));
        std::fs::write(&path, config).with_context(|| format!("cannot write {}", path.display()))?;
        let log = self.data.join("log").join(format!("{name}.log"));
        Ok(RoleSpec {
            name: name.to_owned(),
            role,
            config: path,
            log,
        })
    }

    fn index_addresses(&self) -> String {
        let urls: Vec<String> = self
            .index
            .iter()
            .map(|port| format!("\"http://127.0.0.1:{port}\""))
            .collect();
        urls.join(", ")
    }

    fn index_config(&self, i: usize, port: u16, metrics: u16, telemetry: &str) -> String {
        let mut text = format!(
            "cluster = \"{CLUSTER}\"\nnode_id = {}\nlisten = \"127.0.0.1:{port}\"\nadvertise = \"127.0.0.1:{port}\"\n\
             data_dir = {}\nmetrics_listen = \"127.0.0.1:{metrics}\"\n",
            i + 1,
            quoted(&self.data.join(format!("index-{}", i + 1))),
        );
        text += &self.tokens.settings(&["cluster", "agent", "router", "operator"]);
        if self.tier.is_some() || self.applied.is_some() {
            // Routers credit a directory only from feature level 2 on, and an apply needs level 3.
            text.push_str("feature_level_delay_s = 0\n");
        }
        for (peer, port) in self.index.iter().enumerate() {
            // Writing to a string does not fail.
            let _ = write!(
                text,
                "\n[[initial_members]]\nid = {}\naddress = \"127.0.0.1:{port}\"\n",
                peer + 1
            );
        }
        text + telemetry
    }

    fn agent_config(
        &self,
        i: usize,
        engines: impl Iterator<Item = usize>,
        args: &UpArgs,
        metrics: u16,
        telemetry: &str,
    ) -> anyhow::Result<String> {
        let mut text = format!(
            "data_dir = {}\nindex = [{}]\n{}\n[agent]\nid = \"agent-{n}\"\nhost = \"host-{n}\"\n\n[metrics]\nlisten = \"127.0.0.1:{metrics}\"\n",
            quoted(&self.data.join(format!("agent-{}", i + 1))),
            self.index_addresses(),
            self.tokens.settings(&["agent"]),
            n = i + 1,
        );
        for engine in engines {
            let _ = write!(text, "\n[[engine]]\n{}", self.engine_settings[engine]);
        }
        if let Some(tier) = &self.tier {
            let _ = write!(text, "\n[[directory]]\n{}", toml::to_string(&tier.directory)?);
        }
        // One agent is enough for each store.
        for url in args.store.iter().filter(|_| i == 0) {
            let _ = write!(text, "\n[[store]]\nurl = {}\n", toml::Value::from(url.as_str()));
        }
        Ok(text + telemetry)
    }

    fn router_config(&self, i: usize, port: u16, args: &UpArgs, telemetry: &str) -> String {
        let policy = args.pass_through.as_ref().map(|_| cairn_router::PASS_THROUGH);
        let mut text = format!(
            "listen = \"127.0.0.1:{port}\"\nname = \"router-{}\"\nindex = [{}]\npolicy = {}\ndata_dir = {}\n",
            i + 1,
            self.index_addresses(),
            toml::Value::from(policy.unwrap_or(&args.policy)),
            quoted(&self.data.join(format!("router-{}", i + 1))),
        );
        if let Some(url) = &args.pass_through {
            let _ = writeln!(text, "pass_through_url = {}", toml::Value::from(url.as_str()));
        }
        if let Some(folder) = &args.tokenizer {
            let _ = writeln!(text, "tokenizer = {}", quoted(folder));
        }
        if let Some(file) = &self.engine_key_file {
            let _ = writeln!(text, "engine_api_key_file = {}", quoted(file));
        }
        text += &self.tokens.settings(match self.tokens.made_for_operators() {
            Some(_) => &["router", "operator"],
            None => &["router"],
        });
        if args.access_log {
            text.push_str("access_log = true\n");
        }
        text + telemetry
    }
}

fn read_token(caller: Caller, file: Option<&Path>) -> anyhow::Result<Option<String>> {
    let Some(file) = file else { return Ok(None) };
    read_valid_secret(file).with_context(|| format!("{}: cannot read {}", caller.setting(), file.display()))
}

fn data_dir(wanted: Option<&Path>) -> anyhow::Result<(PathBuf, Option<tempfile::TempDir>)> {
    let (path, temporary) = match wanted {
        Some(path) => {
            if path.starts_with("~") {
                output::note(
                    "warning: --data: ~ is a directory of that name here, not the home directory; write the whole path",
                );
            }
            std::fs::create_dir_all(path)
                .with_context(|| format!("cannot create the data directory {}", path.display()))?;
            let path = path
                .canonicalize()
                .with_context(|| format!("cannot resolve {}", path.display()))?;
            (path, None)
        }
        None => {
            let folder = tempfile::Builder::new()
                .prefix("cairn-up-")
                .tempdir()
                .context("cannot create a temporary directory")?;
            (folder.path().to_path_buf(), Some(folder))
        }
    };
    for part in ["config", "log"] {
        let part = path.join(part);
        std::fs::create_dir_all(&part).with_context(|| format!("cannot create {}", part.display()))?;
    }
    Ok((path, temporary))
}

/// A path as a TOML string.
fn quoted(path: &Path) -> String {
    toml::Value::String(path.display().to_string()).to_string()
}

fn telemetry(otlp: &str) -> String {
    format!(
        "\n[telemetry]\notlp_endpoint = {}\n",
        toml::Value::String(otlp.to_owned())
    )
}

fn engine_config(port: u16, args: &UpArgs, tier: Option<&Tier>, telemetry: &str) -> String {
    let speed = args.sim_speed;
    // Claude Code asks for up to 128,000 tokens of output. The cache has to hold one whole context.
    let (context, hardware) = if args.load {
        (32_768, load::ENGINE_SETTINGS)
    } else {
        (196_608, "\n[cache]\ngpu_blocks = 12289\n")
    };
    let directory = tier.map(|tier| format!("directory = {}\n", quoted(&tier.folder("cairn-demo"))));
    let directory = directory.unwrap_or_default();
    // All engines hash blocks equally, as vLLM 0.32 does by default.
    format!(
        "listen = \"127.0.0.1:{port}\"\nmodel = \"cairn-demo\"\nmax_model_len = {context}\nseed = 1\n\n\
         [timing]\nspeed = {speed:?}\n{hardware}{directory}\n[events]\nendpoint = \"tcp://127.0.0.1:0\"\nreplay_endpoint = \"tcp://127.0.0.1:0\"\n{telemetry}"
    )
}

/// Reserves a port. The processes of a `cairn up` that has just ended may still hold the port for a moment.
fn hold(port: u16) -> std::io::Result<HeldPort> {
    let begun = Instant::now();
    loop {
        match HeldPort::hold(port) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && begun.elapsed() < LEFTOVER_TIME => {
                std::thread::sleep(Duration::from_millis(20));
            }
            held => return held,
        }
    }
}

/// Reserves ports: consecutive ports after a base port, or any free ports if the base is 0.
struct Ports {
    base: u16,
    held: Vec<HeldPort>,
}

impl Ports {
    fn take(&mut self, offset: u16, count: u32) -> anyhow::Result<Vec<u16>> {
        (0..count)
            .map(|i| {
                let port = match self.base {
                    0 => 0,
                    base => {
                        let wanted = u32::from(base) + u32::from(offset) + i;
                        u16::try_from(wanted).ok().with_context(|| format!("--port {base} is too high: a role would need port {wanted}"))?
                    }
                };
                let held = hold(port).with_context(|| {
                    format!("port {port} is in use; stop the process that listens there, or choose other ports with --port (0: free ports)")
                })?;
                let port = held.port();
                self.held.push(held);
                Ok(port)
            })
            .collect()
    }
}
