//! `cairn config`: writes the configuration, tokens and certificates of a cluster on several hosts, and checks such files.
//!
//! - `cluster` lists the hosts with roles, and `address` and `host_list` read their addresses.
//! - `role_files` and `authority` make the content of the files, and `edits` changes existing ones.
//! - `router_source` gives a new router the tenants, pools and queue of the others.
//! - `directory` reads and writes the files.
//! - `check` validates files, and prints their schemas.
//! - `key` makes a tenant's key.

mod address;
mod authority;
mod check;
mod cluster;
mod directory;
mod edits;
mod host_list;
mod key;
mod role_files;
mod router_source;

use std::path::{Path, PathBuf};

use cairn_cli::output::{self, shell_word};
use cairn_roles::FileKind;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use address::Address;
use check::CheckArgs;
use cluster::{Cluster, Host, Role};
use directory::Directory;
use host_list::HostList;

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
    #[command(flatten)]
    Write(WriteCommand),
    /// Check the files of roles and of `cairn apply`, or the Helm chart's values. Needs no cluster, and none of the keys or other files that they name. Also fails
    /// for what is only a warning at start.
    Check(CheckArgs),
    /// Make a tenant's key. Prints the key, which is stored nowhere, and its entry for `[tenant.keys]`.
    Key {
        /// A name for the key, such as that of its holder.
        name: String,
    },
    /// Print the JSON Schema of a kind of file, for editors.
    Schema {
        /// The kind of file [default: all, as one object].
        kind: Option<FileKind>,
    },
}

#[derive(Subcommand, Debug)]
enum WriteCommand {
    /// Write the configuration, tokens and certificates of a new cluster. The directory must not exist.
    Generate(GenerateArgs),
    /// Write the files of one more host, with the cluster's tokens and certificate authority. A new index node
    /// is also listed in the other hosts' files. A new router gets the tenants, pools and queue of the others.
    AddHost {
        /// IP address or DNS name at which the other hosts reach the new host.
        host: HostList,
        /// The host's roles, separated by commas.
        #[arg(long, value_name = "ROLE", value_delimiter = ',', default_value = "agent")]
        roles: Vec<Role>,
        /// URL of an engine on this host; repeat for more [default: those of `generate`].
        #[arg(long, value_name = "URL", value_delimiter = ',')]
        engine: Vec<String>,
        /// Name of the weights of this host's engines. A cluster with a tier needs it.
        #[arg(long, value_name = "NAME", value_parser = parse_revision)]
        revision: Option<String>,
    },
    /// Remove a host from all lists, and move its files to `removed`. For an index node, also run `cairn members remove`.
    RemoveHost {
        /// The host, as in cluster.toml.
        host: Address,
    },
    /// Give all roles a token that only reads metrics, open the agents' metrics ports, and write files for Prometheus.
    AddMonitoring,
    /// Replace the certificate of each host in the directory with one that is valid for a year. Keys don't change.
    Renew,
}

#[derive(Args, Debug)]
struct GenerateArgs {
    /// GPU hosts, by the IP address or DNS name at which the other hosts reach them, or a file with one a line. Each gets an agent.
    #[arg(required = true, value_name = "HOST")]
    hosts: Vec<HostList>,
    /// Hosts of the index nodes: 1, 3 or 5, separated by commas [default: the first three GPU hosts, or the first of fewer].
    #[arg(long, value_name = "HOST")]
    index_hosts: Vec<HostList>,
    /// Hosts of the routers, separated by commas [default: the first two GPU hosts].
    #[arg(long, value_name = "HOST")]
    router_hosts: Vec<HostList>,
    /// Another name or address in the routers' certificates, such as that of a load balancer; repeat for more.
    #[arg(long, value_name = "NAME")]
    router_name: Vec<HostList>,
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
    /// Keep KV blocks in the CPU memory of each GPU host: the size in GiB of the directory /dev/shm/cairn-tier. The engines must write to
    /// POOL/REVISION in it, where POOL is their served model's name, as docs/tiering.md shows.
    #[arg(long, value_name = "GIB", value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    tier_gib: Option<u32>,
    /// Name of the engines' weights, such as their commit. --tier-gib needs it.
    #[arg(long, value_name = "NAME", value_parser = parse_revision)]
    revision: Option<String>,
    /// Let vLLM engines fetch cached blocks from each other's CPU memory. Each host's agent.toml then names the flag that its engines need.
    #[arg(long)]
    peer_fetch: bool,
    /// Name of the cluster.
    #[arg(long, value_name = "NAME", default_value = "cairn")]
    cluster: String,
}

/// A revision's name is also that of a folder.
fn parse_revision(text: &str) -> Result<String, &'static str> {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    match is_plain && text.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        true => Ok(text.to_owned()),
        false => Err("use a name such as the weights' commit, of letters, digits, `-`, `_` and `.`"),
    }
}

/// Runs the command.
pub fn run(args: ConfigArgs) -> anyhow::Result<()> {
    let (hosts, summary) = match args.command {
        ConfigCommand::Write(command) => execute(command, &args.dir)?,
        ConfigCommand::Check(files) => return check::check(files, &args.dir, args.json),
        ConfigCommand::Key { name } => return key::make(&name, args.json),
        ConfigCommand::Schema { kind } => {
            check::schema(kind);
            return Ok(());
        }
    };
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
    output::note(summary);
    Ok(())
}

/// Returns the hosts to show, and what else the user must know.
fn execute(command: WriteCommand, dir: &Path) -> anyhow::Result<(Vec<Host>, String)> {
    const INSTALL: &str = "Copy each host's directory to that host, and run its install.sh as root.";
    match command {
        WriteCommand::Generate(args) => {
            let mut cluster = Cluster::new(
                args.cluster,
                args.engine,
                HostList::join("--router-name", args.router_name)?,
            );
            cluster.tier_gib = args.tier_gib;
            cluster.revision = args.revision;
            cluster.peer_fetch = args.peer_fetch;
            cluster.place(
                &HostList::join("the list of hosts", args.hosts)?,
                &HostList::join("--index-hosts", args.index_hosts)?,
                &HostList::join("--router-hosts", args.router_hosts)?,
            )?;
            directory::create(dir, &cluster, args.engine_api_key_file.as_deref())?;
            let word = |name| shell_word(&dir.join(name).display().to_string());
            let summary = format!(
                "{} has all secrets of the cluster; keep it private. {INSTALL}\n\
                 Routers answer with status 503 until you then apply their tenants, pools and queue:\n  \
                 source {}\n  cairn apply {}{}",
                dir.display(),
                word(directory::ENVIRONMENT),
                word(directory::FLEET),
                role_files::peer_fetch_advice(&cluster)
            );
            Ok((cluster.hosts, summary))
        }
        WriteCommand::AddHost {
            host,
            roles,
            engine,
            revision,
        } => {
            let mut hosts = HostList::join("the host", vec![host])?;
            anyhow::ensure!(
                hosts.len() == 1,
                "the list has {} hosts; add one at a time",
                hosts.len()
            );
            let (added, of_router) = Directory::open(dir)?.add_host(hosts.swap_remove(0), &roles, engine, revision)?;
            let summary = format!("{of_router}Rewrote cluster.toml and operator.env. {INSTALL}");
            Ok((vec![added], summary))
        }
        WriteCommand::RemoveHost { host } => {
            let mut directory = Directory::open(dir)?;
            let next = match directory.remove_host(&host)? {
                Some(id) => {
                    format!("Stop its roles, and run `cairn members remove {id}` if the index still lists the node")
                }
                None => "Stop its roles".to_owned(),
            };
            let summary = format!("Removed {host}. {next}. Its tokens and certificate stay valid.");
            Ok((directory.into_hosts(), summary))
        }
        WriteCommand::AddMonitoring => {
            let hosts = Directory::open(dir)?.add_monitoring()?;
            Ok((
                hosts,
                format!("Wrote {}/prometheus. {INSTALL} Then restart its roles.", dir.display()),
            ))
        }
        WriteCommand::Renew => {
            let hosts = Directory::open(dir)?.renew()?;
            Ok((hosts, format!("Replaced tls.pem of each host. {INSTALL}")))
        }
    }
}
