//! Tokens and certificates of operator commands: the same options, environment variables and configuration file for all.

mod discovery;
mod reply;
mod role_file;
mod routers;
mod vouched;

use std::path::{Path, PathBuf};

use ::http::Method;
use anyhow::Context;
use bytes::Bytes;
use cairn_cli::http::{self, base_url, request_dated_json};
use cairn_net::kubernetes::protects_token;
use cairn_net::security::{Security, SecurityError, read_valid_secret};
use clap::Args;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub use discovery::Routers;
pub use reply::UnknownFormat;
pub use role_file::RoleFile;

/// Options with tokens and certificates.
#[derive(Args, Clone, Debug)]
pub struct AccessArgs {
    /// Configuration file of an index node, agent or router on this host. The file's index nodes, router, tokens and
    /// certificates are used unless an option or environment variable names others.
    #[arg(long, global = true, value_name = "FILE", env = "CAIRN_CONFIG")]
    config: Option<PathBuf>,
    /// File with the cluster token.
    #[arg(long, global = true, value_name = "FILE", env = "CAIRN_CLUSTER_TOKEN_FILE")]
    pub(super) cluster_token_file: Option<PathBuf>,
    /// File with the operators' token. Index nodes, agents and routers without such a token accept the cluster token instead.
    #[arg(long, global = true, value_name = "FILE", env = "CAIRN_OPERATOR_TOKEN_FILE")]
    operator_token_file: Option<PathBuf>,
    /// File with the metrics token, for the metrics ports of agents and tiers.
    #[arg(long, global = true, value_name = "FILE", env = "CAIRN_METRICS_TOKEN_FILE")]
    metrics_token_file: Option<PathBuf>,
    /// PEM file with the CA certificate of the index nodes and routers.
    #[arg(long, global = true, value_name = "FILE", env = "CAIRN_TLS_CA_FILE")]
    tls_ca_file: Option<PathBuf>,
    /// PEM file with a client certificate, for servers that require one.
    #[arg(long, global = true, value_name = "FILE", env = "CAIRN_TLS_CERT_FILE")]
    tls_cert_file: Option<PathBuf>,
    /// PEM file with the private key of that certificate.
    #[arg(long, global = true, value_name = "FILE", env = "CAIRN_TLS_KEY_FILE")]
    tls_key_file: Option<PathBuf>,
    /// The key of the tenant as which requests are sent.
    #[arg(skip)]
    pub(super) api_key: Option<String>,
    #[arg(skip)]
    vouched: vouched::Vouched,
}

/// The cluster as described by a role's configuration file.
#[derive(Debug, Default)]
pub struct RoleConfig {
    /// Addresses of index nodes.
    pub index: Vec<String>,
    /// Base URL of the router, if the file is a router's.
    pub router: Option<String>,
    security: Security,
}

impl RoleConfig {
    fn read(path: &Path) -> anyhow::Result<Self> {
        let (mut index, router, security) = match RoleFile::read(path)? {
            RoleFile::Index(node) => {
                let own = match node.advertise.as_str() {
                    "" => reachable(&node.listen.to_string()),
                    advertised => advertised.to_owned(),
                };
                let members = node.initial_members.into_iter().map(|member| member.address);
                (std::iter::once(own).chain(members).collect(), None, node.security)
            }
            RoleFile::Agent(agent) => (agent.index, None, agent.security),
            RoleFile::Router(router) => {
                let security = router.effective_security();
                let scheme = security.tls_cert_file.as_ref().map_or("http", |_| "https");
                let url = (!router.listen.is_empty()).then(|| format!("{scheme}://{}", reachable(&router.listen)));
                (router.index, url, security)
            }
        };
        cairn_roles::index_paths(&mut index);
        Ok(Self {
            index,
            router,
            security,
        })
    }
}

/// Converts a listen address into an address to connect to.
pub fn reachable(listen: &str) -> String {
    match listen.rsplit_once(':') {
        Some(("0.0.0.0" | "[::]", port)) => format!("127.0.0.1:{port}"),
        _ => listen.to_owned(),
    }
}

/// The kind of server that gets a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Server {
    /// A router, which accepts the operators' token, or the cluster token if it has no other.
    Router,
    /// The metrics port of an agent, which also accepts the metrics token and the cluster token.
    Agent,
}

impl AccessArgs {
    /// The file that `--config` names.
    pub fn config_path(&self) -> Option<&Path> {
        self.config.as_deref()
    }

    /// Reads the file that `--config` names.
    pub fn role_config(&self) -> anyhow::Result<RoleConfig> {
        self.config
            .as_deref()
            .map_or_else(|| Ok(RoleConfig::default()), RoleConfig::read)
    }

    /// Whether the only token is an agent's, with which nobody can read the index or a router.
    pub fn has_only_agent_token(&self) -> anyhow::Result<bool> {
        let security = self.security()?;
        let has_other = security.cluster_token_file.or(security.operator_token_file).is_some();
        Ok(!has_other && self.role_config()?.security.agent_token_file.is_some())
    }

    /// Base URLs of the routers that `--router` names. Without any, that of the configuration file or of `cairn up`.
    pub fn routers(&self, named: &[String]) -> anyhow::Result<Vec<String>> {
        if named.is_empty() {
            let configured = self.role_config()?.router;
            return Ok(vec![configured.unwrap_or_else(|| DEFAULT_ROUTER.to_owned())]);
        }
        // A list may end with a comma.
        let given = named
            .iter()
            .enumerate()
            .filter(|(at, url)| *at == 0 || !url.trim().is_empty());
        given.map(|(_, url)| base_url("--router", url.trim())).collect()
    }

    /// The files to use. An option or environment variable for a token replaces all tokens of the configuration file.
    /// The same rule applies to certificates.
    pub fn security(&self) -> anyhow::Result<Security> {
        let file = self.role_config()?.security;
        let (cluster_token_file, operator_token_file) = match (&self.cluster_token_file, &self.operator_token_file) {
            (None, None) => (file.cluster_token_file, file.operator_token_file),
            (cluster, operator) => (cluster.clone(), operator.clone()),
        };
        let (tls_cert_file, tls_key_file) = match (&self.tls_cert_file, &self.tls_key_file) {
            (None, None) => (file.tls_cert_file, file.tls_key_file),
            (cert, key) => (cert.clone(), key.clone()),
        };
        let security = Security {
            cluster_token_file,
            operator_token_file,
            tls_ca_file: self.tls_ca_file.clone().or(file.tls_ca_file),
            tls_cert_file,
            tls_key_file,
            ..Security::default()
        };
        security.validate().map_err(|error| explained(&error))?;
        Ok(security)
    }

    /// Gets the page `/cairn/{path}` of the router with this base URL.
    pub async fn page<T: DeserializeOwned>(&self, router: &str, path: &str) -> anyhow::Result<T> {
        self.request(Method::GET, &format!("{router}/cairn/{path}"), Bytes::new())
            .await
    }

    /// Sends a request to an operator path of a router, and returns the parsed response.
    pub async fn request<T: DeserializeOwned>(&self, method: Method, url: &str, body: Bytes) -> anyhow::Result<T> {
        Ok(self.request_dated(Server::Router, method, url, body).await?.0)
    }

    /// Sends a request, and returns the parsed response and the `date` header.
    pub async fn request_dated<T: DeserializeOwned>(
        &self,
        server: Server,
        method: Method,
        url: &str,
        body: Bytes,
    ) -> anyhow::Result<(T, Option<String>)> {
        let (json, date) = self.send_with_token(server, method, url, body).await?;
        Ok((reply::parse(url, json)?, date))
    }

    async fn send_with_token(
        &self,
        server: Server,
        method: Method,
        url: &str,
        body: Bytes,
    ) -> anyhow::Result<(Value, Option<String>)> {
        let security = self.security()?;
        // An agent's port without TLS is on loopback and needs no token.
        let is_admitted = server == Server::Agent && url.starts_with("https:");
        let takes_cluster_token = is_admitted || (server == Server::Router && protects_token(url));
        let of_cluster = security.cluster_token_file.as_ref().filter(|_| takes_cluster_token);
        let token_file = security.operator_token_file.as_ref().or(of_cluster);
        // The token with the fewest rights comes first.
        let configured = self.role_config()?.security.metrics_token_file;
        if let Some(file) = self.metrics_token_file.clone().or(configured).filter(|_| is_admitted) {
            match self
                .send(&security, Some(&file), method.clone(), url, body.clone())
                .await
            {
                Err(error) if token_file.is_some() && is_unauthorized(&error) => {}
                reply => return reply,
            }
        }
        self.send(&security, token_file, method, url, body).await
    }

    async fn send(
        &self,
        security: &Security,
        token_file: Option<&PathBuf>,
        method: Method,
        url: &str,
        body: Bytes,
    ) -> anyhow::Result<(Value, Option<String>)> {
        let read = |file: &PathBuf| {
            read_valid_secret(file).with_context(|| format!("cannot read the token file {}", file.display()))
        };
        let token = token_file.map(read).transpose()?.flatten();
        let voucher = self.vouched.voucher_of(url);
        let access = http::Access {
            tls_server_name: voucher.as_deref(),
            token: token.as_deref(),
            api_key: self.api_key.as_deref(),
            ..tls_access(security)
        };
        let reply = request_dated_json(method, url, access, body).await;
        reply.map_err(|error| {
            if !is_unauthorized(&error) {
                return error;
            }
            match token_file {
                _ if error.to_string().contains("key of your tenant") => {
                    error.context("the router has tenants; name a file with the key of one in --api-key-file")
                }
                Some(file) => error.context(format!("{url} rejects the token in {}", file.display())),
                None => error.context(format!(
                    "{url} requires the operators' token; use --operator-token-file FILE, as `cairn up` prints it"
                )),
            }
        })
    }
}

fn is_unauthorized(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| cause.to_string().contains("returned 401"))
}

/// The certificates for a request, without a token.
pub(super) fn tls_access(security: &Security) -> http::Access<'_> {
    http::Access {
        token: None,
        api_key: None,
        tls_server_name: None,
        tls_ca_file: security.tls_ca_file.as_deref(),
        tls_cert_and_key_file: security.tls_cert_file.as_deref().zip(security.tls_key_file.as_deref()),
    }
}

/// The same error, naming the command's options instead of a role's settings.
pub fn explained(error: &SecurityError) -> anyhow::Error {
    anyhow::anyhow!(with_option_names(&error.to_string()))
}

/// Replaces the names of settings under `[security]` with the names of the command's options.
pub fn with_option_names(text: &str) -> String {
    const OPTIONS: [(&str, &str); 10] = [
        ("; set them under [security], or ", "; use these options, or "),
        ("[security] has ", "there is "),
        ("[security] ", ""),
        // The remedy for roles, which have a separate token file.
        (
            "set cluster_token_file, or the token file of this role",
            "use --operator-token-file or --cluster-token-file",
        ),
        ("cluster_token_file", "--cluster-token-file"),
        ("operator_token_file", "--operator-token-file"),
        ("tls_ca_file", "--tls-ca-file"),
        ("tls_cert_file", "--tls-cert-file"),
        ("tls_key_file", "--tls-key-file"),
        ("set --", "use --"),
    ];
    OPTIONS
        .iter()
        .fold(text.to_owned(), |text, (setting, option)| text.replace(setting, option))
}

/// Where the routers are, and how to authenticate there.
#[derive(Args, Clone, Debug)]
pub struct RouterAccess {
    /// Base URL of any router [default: http://127.0.0.1:8080]; repeat for fallbacks.
    #[arg(long, value_name = "URL", env = "CAIRN_ROUTER", value_delimiter = ',')]
    pub router: Vec<String>,
    #[command(flatten)]
    pub access: AccessArgs,
}

/// The first router of `cairn up`.
pub const DEFAULT_ROUTER: &str = "http://127.0.0.1:8080";
