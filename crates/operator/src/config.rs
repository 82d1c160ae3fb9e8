//! `cairn config`: writes the configuration, tokens and certificates of a cluster on several hosts.
//!
//! - `cluster` lists the hosts with roles, and `address` reads the address of a host.
//! - `role_files` and `authority` make the content of the files.
//! - `directory` reads and writes the files.

mod address;
mod authority;
mod cluster;
mod directory;
mod role_files;

use std::path::{Path, PathBuf};

use cairn_cli::output;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use address::Address;
use cluster::{Cluster, Host, Role};
use directory::Directory;

/// Arguments of `cairn config`.
#[derive(Args, Debug)]
pub struct ConfigArgs {
    #[command(subcommand)]
    command: ConfigCommand,
    /// Directory with the files of the cluster.
    #[arg(long, global = true, value_name = "DIR", default_value = "cairn-config")]
    dir: PathBuf,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Subcommand, Debug)]
enum ConfigCommand {
    /// Write the configuration, tokens and certificates of a new cluster. The directory must not exist.
    Generate(GenerateArgs),
    /// Write the files of one more host, with the cluster's tokens and certificate authority. Other hosts' files don't change.
    AddHost {
        /// IP address or DNS name at which the other hosts reach the new host.
        host: Address,
        /// The host's roles, separated by commas.
        #[arg(long, value_name = "ROLE", value_delimiter = ',', default_value = "agent")]
        roles: Vec<Role>,
        /// URL of an engine on this host; repeat for more [default: those of `generate`].
        #[arg(long, value_name = "URL", value_delimiter = ',')]
        engine: Vec<String>,
    },
    /// Replace the certificate of each host in the directory with one that is valid for a year. Keys don't change.
    Renew,
}

#[derive(Args, Debug)]
struct GenerateArgs {
    /// GPU hosts, by the IP address or DNS name at which the other hosts reach them. Each gets an agent.
    #[arg(required = true, value_name = "HOST", value_delimiter = ',')]
    hosts: Vec<Address>,
    /// Hosts of the index nodes: 1, 3 or 5, separated by commas [default: the first three GPU hosts, or the first of fewer].
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    index_hosts: Vec<Address>,
    /// Hosts of the routers, separated by commas [default: the first two GPU hosts].
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    router_hosts: Vec<Address>,
    /// Another name or address in the routers' certificates, such as that of a load balancer; repeat for more.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    router_name: Vec<Address>,
    /// URL of an engine on each GPU host; repeat for more.
    #[arg(
        long,
        value_name = "URL",
        value_delimiter = ',',
        default_value = "http://127.0.0.1:8000"
    )]
    engine: Vec<String>,
    /// File with the API key of the engines (their --api-key) [default: a new key].
    #[arg(long, value_name = "FILE")]
    engine_api_key_file: Option<PathBuf>,
    /// Name of the cluster.
    #[arg(long, value_name = "NAME", default_value = "cairn")]
    cluster: String,
}

/// Runs the command.
pub fn run(args: ConfigArgs) -> anyhow::Result<()> {
    let (hosts, summary) = execute(args.command, &args.dir)?;
    let describe = |host: &Host| {
        let directory = directory::of_host(&args.dir, &host.address).display().to_string();
        (host.address.to_string(), host.role_names(), directory)
    };
    let hosts = hosts.iter().map(describe);
    if args.json {
        let hosts = hosts.map(|(host, roles, directory)| json!({"host": host, "roles": roles, "directory": directory}));
        output::line(json!({"hosts": hosts.collect::<Value>()}).to_string());
    } else {
        let mut rows = vec![["HOST", "ROLES", "FILES"].map(str::to_owned).to_vec()];
        rows.extend(hosts.map(|(host, roles, directory)| vec![host, roles.join(", "), directory]));
        output::table(&rows);
    }
    output::note(format!(
        "{summary}. Copy each host's directory to that host, and run its install.sh as root."
    ));
    Ok(())
}

/// Returns the hosts whose files were written, and what else the user must know.
fn execute(command: ConfigCommand, dir: &Path) -> anyhow::Result<(Vec<Host>, String)> {
    match command {
        ConfigCommand::Generate(args) => {
            let mut cluster = Cluster::new(args.cluster, args.engine, args.router_name);
            cluster.place(&args.hosts, &args.index_hosts, &args.router_hosts)?;
            directory::create(dir, &cluster, args.engine_api_key_file.as_deref())?;
            let summary = format!("{} has all secrets of the cluster; keep it private", dir.display());
            Ok((cluster.hosts, summary))
        }
        ConfigCommand::AddHost { host, roles, engine } => {
            let added = Directory::open(dir)?.add_host(host, &roles, engine)?;
            Ok((vec![added], "Rewrote cluster.toml and operator.env".to_owned()))
        }
        ConfigCommand::Renew => {
            let hosts = Directory::open(dir)?.renew()?;
            Ok((hosts, "Replaced tls.pem of each host".to_owned()))
        }
    }
}
