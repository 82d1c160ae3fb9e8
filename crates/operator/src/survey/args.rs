//! The options of `cairn survey`, and the engines to survey.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::ensure;
use cairn_agent::{EngineConfig, EventsAt, EventsConfig, KubernetesConfig};
use cairn_cli::http::base_url;
use cairn_cli::{output, time};
use cairn_fleet::engine_model::Micros;
use clap::{ArgGroup, Args};

/// Arguments of `cairn survey`.
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("engines").required(true).multiple(true).args(["engine", "kubernetes"])))]
pub struct SurveyArgs {
    /// Base URL of an engine; repeat for more.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    engine: Vec<String>,
    /// Find engines among the Pods of a Kubernetes cluster, as agents do. This host must reach the Pods' addresses.
    #[arg(long)]
    kubernetes: bool,
    /// Label selector of the Pods; repeat for more [default: the labels of llm-d, KServe and production-stack].
    #[arg(long, value_name = "SELECTOR", requires = "kubernetes")]
    selector: Vec<String>,
    /// Namespace of the Pods; repeat for more, or write '*' for all [default: that of this Pod].
    #[arg(long, value_name = "NAME", requires = "kubernetes")]
    namespace: Vec<String>,
    /// An InferencePool whose Pods and ports to use; repeat for more.
    #[arg(long, value_name = "NAMESPACE/NAME", requires = "kubernetes", conflicts_with_all = ["selector", "namespace", "port"])]
    inference_pool: Vec<String>,
    /// Ports of the engines in a Pod: names, numbers or ranges, separated by commas [default: the Pod's first port].
    #[arg(long, value_name = "PORTS", requires = "kubernetes")]
    port: Option<String>,
    /// URL of the API server, such as http://127.0.0.1:8001 for `kubectl proxy` [default: that of this Pod].
    #[arg(long, value_name = "URL", requires = "kubernetes")]
    api_server: Option<String>,
    /// Endpoint of the KV events of engines that don't report it, such as tcp://*:5557. `*` is each engine's host.
    #[arg(long, value_name = "ENDPOINT", value_parser = endpoint)]
    events: Option<String>,
    /// File with the API key of the engines (their --api-key).
    #[arg(long, value_name = "FILE")]
    engine_api_key_file: Option<PathBuf>,
    /// PEM file with the CA certificate of engines with TLS.
    #[arg(long, value_name = "FILE")]
    tls_ca_file: Option<PathBuf>,
    /// How long to listen.
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "15m")]
    duration: Micros,
    /// Also write the results to this file, as a page.
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

fn endpoint(text: &str) -> Result<String, String> {
    let endpoint = cairn_agent::zmtp::Endpoint::parse(text);
    endpoint.map(|_| text.to_owned()).map_err(|error| error.to_string())
}

impl SurveyArgs {
    pub(super) fn duration(&self) -> anyhow::Result<Duration> {
        let duration = Duration::from_micros(self.duration.0);
        ensure!(
            duration.as_secs() >= 1,
            "--duration is less than 1s; a fleet needs minutes, such as 15m"
        );
        Ok(duration)
    }

    pub(super) fn engines(&self) -> anyhow::Result<Vec<EngineConfig>> {
        let urls = self.engine.iter().map(|url| base_url("--engine", url));
        urls.map(|url| Ok(self.engine_at(&url?))).collect()
    }

    fn engine_at(&self, url: &str) -> EngineConfig {
        let events = self.events.clone().map(|endpoint| EventsAt {
            endpoint,
            replay_endpoint: None,
            topic: String::new(),
            bind: false,
            allow_remote: false,
        });
        EngineConfig {
            events: events.map_or(EventsConfig::Auto, EventsConfig::At),
            api_key_file: self.engine_api_key_file.clone(),
            ca_file: self.tls_ca_file.clone(),
            ..EngineConfig::at(url)
        }
    }

    pub(super) fn pods(&self) -> anyhow::Result<Option<KubernetesConfig>> {
        let mut config = KubernetesConfig {
            namespaces: (!self.namespace.is_empty()).then(|| self.namespace.clone()),
            inference_pools: self.inference_pool.clone(),
            port: self.port.clone().unwrap_or_default(),
            api_server: self.api_server.clone().unwrap_or_default(),
            engine: self.engine_at(""),
            ..KubernetesConfig::default()
        };
        if !self.selector.is_empty() {
            config.selectors.clone_from(&self.selector);
        }
        ensure!(
            !self.kubernetes || config.server_url().is_ok(),
            "this isn't a Pod, so --kubernetes needs --api-server; run `kubectl proxy`, and add --api-server http://127.0.0.1:8001"
        );
        ensure!(
            !self.kubernetes || config.watched_namespaces().is_ok(),
            "this isn't a Pod, so --kubernetes needs --namespace; name the namespace of the engines, or '*' for all"
        );
        let node = config.node_name();
        if self.kubernetes && !node.is_empty() {
            output::note(format!(
                "warning: CAIRN_NODE_NAME limits the survey to the node {node}; unset it for all engines"
            ));
        }
        Ok(self.kubernetes.then_some(config))
    }
}
