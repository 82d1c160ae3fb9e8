//! The flags of `cairn router`.

use cairn_router::{Config, EngineConfig};
use clap::Args;

use super::{RoleArgs, RouterRole, run_with};

/// Arguments of `cairn router`.
#[derive(Args, Debug)]
#[command(mut_arg("config", |config| config.required_unless_present("training")))]
pub struct RouterArgs {
    #[command(flatten)]
    role: RoleArgs,
    /// Log a line for each request; same as `access_log = true` in the configuration.
    #[arg(long)]
    access_log: bool,
    /// Address for clients; overrides `listen` [default: 127.0.0.1:8080].
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<String>,
    /// Base URL of an engine, in addition to those of the configuration; repeat for more.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    engine: Vec<String>,
    /// Serve a training job, which may register engines and abort requests. Needs no --config.
    #[arg(long)]
    training: bool,
    /// Network of the trainer's processes, such as 10.0.0.0/24; repeat for more. Required beyond loopback.
    #[arg(long, value_name = "CIDR", value_delimiter = ',', requires = "training")]
    caller_network: Vec<String>,
    /// Network in which the trainer may register engines; repeat for more. Required beyond loopback.
    #[arg(long, value_name = "CIDR", value_delimiter = ',', requires = "training")]
    engine_network: Vec<String>,
}

/// Runs a router until a shutdown request or a fatal error. `choose_allocator` gets the number of I/O threads before
/// the router starts.
pub fn run_router(args: RouterArgs, choose_allocator: fn(usize)) -> anyhow::Result<()> {
    // Standard input and pipes can be read only once.
    let file = args.role.file().filter(|path| path.is_file());
    let file = file.and_then(|path| path.to_str()).map(str::to_owned);
    run_with::<RouterRole>(args.role, args.training.then(Config::default), |config| {
        if config.source_file.is_empty() {
            config.source_file = file.unwrap_or_default();
        }
        if config.aliases_file.is_empty() {
            config.aliases_file.clone_from(&config.source_file);
        }
        config.access_log |= args.access_log;
        if let Some(listen) = args.listen {
            config.listen = listen;
        }
        // Trainers write the URLs of engines with this path.
        let urls = args
            .engine
            .iter()
            .map(|url| url.trim().trim_end_matches('/').trim_end_matches("/v1"));
        config.engine.extend(urls.map(EngineConfig::at));
        config.training.enabled |= args.training;
        config.training.caller_networks.extend(args.caller_network);
        config.training.engine_networks.extend(args.engine_network);
        cairn_cli::open_files::raise_limit();
        choose_allocator(config.io_thread_count());
    })
}
