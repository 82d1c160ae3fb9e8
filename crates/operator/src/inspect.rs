//! Operator commands that query a running cluster over gRPC or HTTP and print the result.

pub mod access;
pub mod drain;
pub mod explain;
mod majority;
pub mod members;
pub mod policy;
pub mod report;
pub mod retire;
pub mod status;
pub mod top;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::bail;
use cairn_cli::output;
use cairn_net::security::{AuthChannel, Caller, Credentials};
use cairn_net::{cause_of, is_from_http_server};
use cairn_proto::limits::MESSAGE_BYTES_MAX;
use cairn_proto::v1::admin_client::AdminClient;
use clap::Args;
use tokio::net::TcpStream;
use tokio::sync::OnceCell;

use self::access::{AccessArgs, explained, with_option_names};

/// Longest wait for one index node.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// An election ends within this time.
const ELECTION_TIME: Duration = Duration::from_secs(10);
/// Pause between two rounds over the nodes.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Where an index node may listen on this host: the first node of `cairn up`, and a node with the default
/// configuration.
const LOCAL_INDEX: [&str; 2] = ["127.0.0.1:8100", "127.0.0.1:7400"];
/// Longest wait for a connection on this host.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Addresses and credentials of the index.
#[derive(Args, Clone, Debug)]
pub struct IndexAccess {
    /// Address of an index node; repeat for fallbacks, which are tried in order [default: the node on this host].
    #[arg(
        long,
        global = true,
        value_name = "HOST:PORT",
        env = "CAIRN_INDEX",
        value_delimiter = ','
    )]
    index: Vec<String>,
    #[command(flatten)]
    pub access: AccessArgs,
    /// The addresses to use, once known.
    #[arg(skip)]
    found: Arc<OnceCell<Vec<String>>>,
    /// For how long calls are repeated while nodes are temporarily unavailable.
    #[arg(skip)]
    patience: Duration,
}

impl IndexAccess {
    /// Sends a request to the nodes in order until a node replies.
    pub async fn call<T, F>(&self, request: impl Fn(AdminClient<AuthChannel>) -> F) -> anyhow::Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        self.call_on(|channel| request(AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)))
            .await
    }

    /// Like [`IndexAccess::call`], for any service.
    pub async fn call_on<T, F>(&self, request: impl Fn(AuthChannel) -> F) -> anyhow::Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let credentials = self.credentials()?;
        let has_ca = self.access.security()?.tls_ca_file.is_some();
        let mut last = anyhow::anyhow!("no index node is given; use --index HOST:PORT");
        let (addresses, began) = (self.addresses().await?, Instant::now());
        let mut may_recover = false;
        // What a node says of the cluster tells more than the silence of a later one.
        let mut unavailable = None;
        let mut silent = std::collections::BTreeSet::new();
        let mut hanging = None;
        for (tries, address) in addresses.iter().cycle().enumerate() {
            if tries > 0 && tries % addresses.len() == 0 {
                if !std::mem::take(&mut may_recover) || began.elapsed() >= self.patience {
                    break;
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            let channel = credentials.client_channel(address).map_err(|error| explained(&error))?;
            match tokio::time::timeout(REPLY_TIMEOUT, request(channel)).await {
                Ok(Ok(reply)) => return Ok(reply.into_inner()),
                // Only a status that tonic made for a failed connection has a source; a status sent by a node has none.
                Ok(Err(status)) if std::error::Error::source(&status).is_some() => {
                    silent.insert(address.as_str());
                    last = unreachable(address, &status, has_ca);
                }
                Ok(Err(status)) if is_from_http_server(&status) => bail!(
                    "{address} isn't an index node, but an HTTP server such as a router; use an index node's `listen` address"
                ),
                Ok(Err(status)) if status.code() == tonic::Code::Unavailable => {
                    may_recover = true;
                    silent.remove(address.as_str());
                    unavailable = Some((address, status));
                }
                Ok(Err(status)) => bail!(
                    "index node {address} rejected the request: {}",
                    with_option_names(status.message())
                ),
                Err(_) => {
                    silent.insert(address.as_str());
                    hanging = Some(address);
                    last = anyhow::anyhow!("index node {address} did not reply within {REPLY_TIMEOUT:?}");
                }
            }
        }

        // A leader without its majority stays the leader, and its writes hang.
        if let Some(address) = unavailable.as_ref().map(|(address, _)| *address).or(hanging) {
            let channel = credentials.client_channel(address).map_err(|error| explained(&error))?;
            if let Some(problem) = majority::lost_at(channel).await {
                bail!(problem);
            }
        }
        if let Some((address, status)) = unavailable {
            bail!(
                "index node {address} is temporarily unavailable ({}); retry, or name another node with --index",
                status.message()
            );
        }
        if silent.len() > 1 {
            return Err(last.context(format!("none of the {} index nodes replies", silent.len())));
        }
        Err(last)
    }

    /// The same index, called with the cluster token in a `file` if there is one.
    pub fn with_cluster_token(&self, file: Option<&std::path::PathBuf>) -> Self {
        let mut index = self.clone();
        index.access.cluster_token_file = file.cloned().or(index.access.cluster_token_file);
        index
    }

    /// The same index, with calls that outlast an election. They must be safe to repeat.
    pub fn through_elections(&self) -> Self {
        Self {
            patience: ELECTION_TIME,
            ..self.clone()
        }
    }

    /// Whether the user has named an index, or one listens on this host.
    pub async fn finds_cluster(&self) -> bool {
        self.access.config_path().is_some() || self.addresses().await.is_ok()
    }

    /// The token and certificates to send.
    pub fn credentials(&self) -> anyhow::Result<Credentials> {
        let mut security = self.access.security()?;
        if security.cluster_token_file.is_some() {
            security.operator_token_file = None;
        }
        security.load_for(Caller::Operator).map_err(|error| explained(&error))
    }

    /// The nodes that options, the environment or the configuration file name. Without any, the node that listens on
    /// this host.
    pub async fn addresses(&self) -> anyhow::Result<&[String]> {
        let find = || async {
            if !self.index.is_empty() {
                return Ok(self.index.clone());
            }
            let configured = self.access.role_config()?.index;
            if !configured.is_empty() {
                return Ok(configured);
            }
            local_node().await
        };
        self.found.get_or_try_init(find).await.map(Vec::as_slice)
    }
}

/// The index node on this host.
async fn local_node() -> anyhow::Result<Vec<String>> {
    for address in LOCAL_INDEX {
        let connected = tokio::time::timeout(LOCAL_TIMEOUT, TcpStream::connect(address)).await;
        if matches!(connected, Ok(Ok(_))) {
            output::note(format!("index node: {address}"));
            return Ok(vec![address.to_owned()]);
        }
    }
    bail!(
        "no index node listens on this host, neither at {} (`cairn up`) nor at {} (`cairn index`); use --index HOST:PORT",
        LOCAL_INDEX[0],
        LOCAL_INDEX[1]
    )
}

/// An error for a failed connection, with the innermost cause and what to check.
fn unreachable(address: &str, status: &tonic::Status, has_ca: bool) -> anyhow::Error {
    let cause = with_option_names(&cause_of(status));
    let check = if has_ca {
        "Check that the node uses TLS, and that its certificate is valid for this name and signed by the CA."
    } else {
        "Check that this is the node's `listen` address (not its metrics port, nor a router). A node with TLS needs \
         --tls-ca-file."
    };
    anyhow::anyhow!("index node {address} is unreachable ({cause}). {check} Use --index to name another node")
}
