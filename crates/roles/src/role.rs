//! Runs one role in this process: reads the configuration, prints a ready line and handles shutdown.

pub mod lenient;
mod roles;
mod router_args;
mod saved_file;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use cairn_cli::{config_file, output, settings};
use cairn_net::security::Security;
use cairn_telemetry::{ConfigWarning, TelemetryConfig, config_text};
use clap::Args;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::signals::{ShutdownSignals, survive_hangup};

use saved_file::SavedFile;

pub use roles::{AgentRole, EngineRole, IndexRole, RouterRole, TierRole};
pub use router_args::{RouterArgs, run_router};

/// Arguments of every role.
#[derive(Args, Debug)]
pub struct RoleArgs {
    /// Configuration file (TOML), or `-` for standard input.
    #[arg(long, value_name = "FILE", required_unless_present_any = ["print_config", "check_config"])]
    config: Option<PathBuf>,
    /// Print the default configuration with comments, and exit.
    #[arg(long)]
    print_config: bool,
    /// Check the configuration (FILE, or that of --config), the files that it names and the environment, and exit. Also fails
    /// for what is only a warning at start. Opens no port and writes nothing.
    #[arg(long, value_name = "FILE", conflicts_with = "print_config")]
    check_config: Option<Option<PathBuf>>,
    /// File with the cluster token; overrides `security.cluster_token_file`. An agent or router with a token file of its own
    /// sends that one.
    #[arg(long, value_name = "FILE", env = "CAIRN_CLUSTER_TOKEN_FILE")]
    cluster_token_file: Option<PathBuf>,
    /// Print the ready line as JSON.
    #[arg(long)]
    json: bool,
    /// Exit when standard input closes, so that the role never outlives the `cairn up` that started it.
    #[arg(long, hide = true)]
    end_with_stdin: bool,
}

impl RoleArgs {
    /// The configuration file to check or to run.
    fn file(&self) -> Option<&Path> {
        self.check_config
            .iter()
            .flatten()
            .chain(&self.config)
            .next()
            .map(PathBuf::as_path)
    }
}

/// A role of this binary.
pub trait Role: 'static {
    /// Name of the subcommand.
    const NAME: &'static str;
    /// Worker threads of the runtime; 0: one per core.
    const THREADS: usize;
    /// The role's configuration.
    type Config: DeserializeOwned + schemars::JsonSchema;
    /// The role once started.
    type Running: RunningRole;

    /// The telemetry section of a configuration.
    fn telemetry(config: &Self::Config) -> &TelemetryConfig;
    /// Name of this process in traces, unique among processes of the same role.
    fn instance(config: &Self::Config) -> String;
    /// Applies settings of this process that override the file.
    ///
    /// # Errors
    /// A setting is invalid.
    fn apply_environment(_config: &mut Self::Config) -> anyhow::Result<()> {
        Ok(())
    }
    /// The security section of a configuration.
    fn security(config: &mut Self::Config) -> &mut Security;
    /// Reports a [`ConfigWarning`] for each wrong setting that must not end the role, and corrects the setting if
    /// necessary.
    fn tolerate(_config: &mut Self::Config) {}
    /// The file that a configuration is a copy of.
    fn source_file(_config: &Self::Config) -> Option<&Path> {
        None
    }
    /// Removes the settings whose changes need no restart.
    fn remove_followed(_saved: &mut toml::Table) {}
    /// Checks the settings alone, without reading a file or reporting a warning.
    ///
    /// # Errors
    /// A setting is invalid.
    fn validate(config: &Self::Config) -> anyhow::Result<()>;
    /// Finds the errors and warnings of a start that need no other file either.
    ///
    /// # Errors
    /// A setting is invalid.
    fn check_settings(config: &Self::Config) -> anyhow::Result<()> {
        Self::validate(config)
    }
    /// Finds the errors of a start that need no port, connection or data directory.
    fn check(config: Self::Config) -> anyhow::Result<()>;
    /// Starts the role.
    fn start(config: Self::Config) -> impl Future<Output = anyhow::Result<Self::Running>>;
}

/// A started role.
pub trait RunningRole {
    /// The role's addresses, for the ready line.
    fn ready(&self) -> Value;
    /// Resolves only on a fatal error.
    fn failed(&mut self) -> impl Future<Output = anyhow::Error>;
    /// Shuts down gracefully within `grace`.
    fn stop(self, grace: Duration) -> impl Future<Output = ()>;
}

/// Operators name this target in `telemetry.log`, so the target doesn't follow the name of the crate.
const LOG_TARGET: &str = "cairn::role";
/// Time for a graceful shutdown after the first signal; a second signal skips the rest.
const STOP_GRACE: Duration = Duration::from_secs(30);

/// Runs an index node until a shutdown request or a fatal error.
pub fn run_index(args: RoleArgs) -> anyhow::Result<()> {
    run_with::<IndexRole>(args, None, |_| {})
}

/// Runs an agent until a shutdown request or a fatal error.
pub fn run_agent(args: RoleArgs) -> anyhow::Result<()> {
    run_with::<AgentRole>(args, None, |_| {})
}

/// Runs a tier until a shutdown request or a fatal error.
pub fn run_tier(args: RoleArgs) -> anyhow::Result<()> {
    run_with::<TierRole>(args, None, |_| {})
}

/// Runs a simulated engine until a shutdown request or a fatal error.
pub fn run_engine(args: RoleArgs) -> anyhow::Result<()> {
    run_with::<EngineRole>(args, None, |_| {})
}

/// Reads the configuration of an index node, with the settings of the environment.
pub fn read_index_config(path: &Path) -> anyhow::Result<cairn_index_node::Config> {
    let mut config = read_config::<IndexRole>(path)?;
    IndexRole::apply_environment(&mut config)?;
    Ok(config)
}

/// Runs a role whose arguments change the configuration. With a `default`, the role needs no file.
fn run_with<R: Role>(
    args: RoleArgs,
    default: Option<R::Config>,
    change: impl FnOnce(&mut R::Config),
) -> anyhow::Result<()> {
    if args.print_config {
        output::line(settings::commented::<R::Config>().trim_end());
        return Ok(());
    }
    let path = args.file();
    let mut config = match path {
        Some(path) => read_config::<R>(path)?,
        None => default.context("--config FILE is missing; --print-config prints a configuration to start from")?,
    };
    R::apply_environment(&mut config)?;
    change(&mut config);
    if let Some(file) = &args.cluster_token_file {
        R::security(&mut config).cluster_token_file = Some(file.clone());
    }
    lenient::unusable_authorities(R::security(&mut config));
    R::tolerate(&mut config);
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if R::THREADS > 0 {
        runtime.worker_threads(R::THREADS);
    }
    let runtime = runtime.enable_all().build().context("cannot start the async runtime")?;
    if args.check_config.is_some() {
        let _inside = runtime.enter();
        return check::<R>(config, path.unwrap_or(Path::new("the configuration")), args.json);
    }
    let outcome = runtime.block_on(serve::<R>(config, &args));
    runtime.shutdown_timeout(Duration::from_millis(500));
    outcome
}

fn check<R: Role>(config: R::Config, path: &Path, json: bool) -> anyhow::Result<()> {
    cairn_telemetry::check(R::telemetry(&config))?;
    R::check(config)?;
    let warnings = ConfigWarning::all();
    let is_valid = warnings.is_empty();
    if json {
        output::line(serde_json::json!({"valid": is_valid, "config_warnings": warnings}).to_string());
    } else if is_valid {
        output::line(format!("{} is valid", path.display()));
    }
    if !is_valid {
        bail!("the {} would start, but with the warnings above", R::NAME);
    }
    Ok(())
}

/// Parses a role's file, and reports the warnings about its text.
pub fn read_config<R: Role>(path: &Path) -> anyhow::Result<R::Config> {
    let text = config_file::text(path)?;
    config_text::warnings(&text).into_iter().for_each(ConfigWarning::report);
    config_file::parse(&text, &settings::commented::<R::Config>()).with_context(|| {
        format!(
            "the configuration {} is invalid; `cairn {} --print-config` lists all keys",
            path.display(),
            R::NAME
        )
    })
}

async fn serve<R: Role>(config: R::Config, args: &RoleArgs) -> anyhow::Result<()> {
    survive_hangup().context("cannot install signal handlers")?;
    let mut signals = ShutdownSignals::listen(args.end_with_stdin).context("cannot install signal handlers")?;
    let telemetry = cairn_telemetry::init(
        &format!("cairn-{}", R::NAME),
        &R::instance(&config),
        R::telemetry(&config),
    )?;
    if let Some(file) = saved_file::<R>(&config, args) {
        file.watch::<R>();
    }
    let mut running = tokio::select! {
        started = R::start(config) => started?,
        signal = signals.next() => bail!("received {signal} before the {} was ready", R::NAME),
    };
    let ready = running.ready();
    let json = args.json;
    // The ready line follows the log lines of the start. Its reader may have stalled, and signals must still end the role.
    tokio::task::spawn_blocking(move || {
        cairn_telemetry::flush_log();
        print_ready::<R>(ready, json);
    });
    let outcome = tokio::select! {
        signal = signals.next() => {
            tracing::info!(target: LOG_TARGET, signal, "shutting down");
            Ok(())
        }
        error = running.failed() => Err(error),
    };
    tokio::select! {
        () = running.stop(STOP_GRACE) => {}
        signal = signals.next() => {
            tracing::warn!(target: LOG_TARGET, signal, "second shutdown request; exiting without waiting");
        }
    }
    telemetry.flush();
    outcome
}

fn saved_file<R: Role>(config: &R::Config, args: &RoleArgs) -> Option<SavedFile> {
    let path = R::source_file(config).or(args.config.as_deref())?;
    let remedy = match args.end_with_stdin {
        true => "restart `cairn up`".to_owned(),
        false => format!("restart the {}", R::NAME),
    };
    Some(SavedFile {
        path: path.to_owned(),
        remedy,
    })
}

fn print_ready<R: Role>(ready: Value, json: bool) {
    if json {
        let mut line = serde_json::json!({"ready": true, "role": R::NAME});
        if let (Some(line), Value::Object(more)) = (line.as_object_mut(), ready) {
            line.extend(more);
        }
        output::line(line.to_string());
    } else {
        output::line(format!("cairn {} is ready: {ready}", R::NAME));
    }
}
