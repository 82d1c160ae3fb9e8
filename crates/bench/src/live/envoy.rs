//! Envoy before a router's endpoint picker, with the configuration that users get.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, anyhow};
use tokio::process::{Child, Command};

use crate::free_port;

const CONFIG: &str = include_str!("../../../../deploy/envoy/envoy.yaml");
/// Time between two attempts to connect.
const POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(100);

/// Where Envoy takes a request's destination from.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Style {
    /// A header, like Envoy AI Gateway.
    Header,
    /// Metadata, like Istio. Envoy then has to know the engines.
    Metadata,
}

/// Settings of the `ext_proc` filter for [`Style::Metadata`].
const METADATA_OPTIONS: &str = "
                      allow_content_length_header: true
                      metadata_options:
                        receiving_namespaces: {untyped: [envoy.lb]}
                        forwarding_namespaces: {untyped: [envoy.lb]}";

/// The engines' cluster for [`Style::Metadata`], up to the endpoints.
const KNOWN_ENGINES: &str = r#"
      circuit_breakers: *limits
      load_balancing_policy:
        policies:
          - typed_extension_config:
              name: override_host
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.load_balancing_policies.override_host.v3.OverrideHost
                override_host_sources: [{metadata: {key: envoy.lb, path: [{key: x-gateway-destination-endpoint}]}}]
                selected_host_key: {key: envoy.lb, path: [{key: x-gateway-destination-endpoint-served}]}
                fallback_policy:
                  policies:
                    - typed_extension_config:
                        name: round_robin
                        typed_config: {"@type": type.googleapis.com/envoy.extensions.load_balancing_policies.round_robin.v3.RoundRobin}
      load_assignment:
        cluster_name: engines
        endpoints:
          - lb_endpoints:
"#;

/// A running Envoy, killed on drop.
pub struct Envoy {
    /// Base URL for clients.
    pub url: String,
    _process: Child,
}

impl Envoy {
    /// Starts the program `envoy`, and waits until the picker at `picker_port` answers through Envoy. `engines` are
    /// URLs on loopback.
    pub async fn start(
        dir: &Path,
        style: Style,
        picker_port: u16,
        engines: &[String],
        timeout: std::time::Duration,
    ) -> anyhow::Result<Self> {
        let port = free_port()?;
        let (path, log) = (
            dir.join(format!("envoy-{port}.yaml")),
            dir.join(format!("envoy-{port}.log")),
        );
        std::fs::write(&path, config(style, port, picker_port, engines))
            .with_context(|| format!("cannot write {}", path.display()))?;
        let errors = std::fs::File::create(&log).with_context(|| format!("cannot write {}", log.display()))?;
        let mut command = Command::new("envoy");
        command
            .args([
                "--concurrency",
                "1",
                "--disable-hot-restart",
                "--log-level",
                "warn",
                "-c",
            ])
            .arg(path);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(errors)
            .kill_on_drop(true);
        let mut process = command
            .spawn()
            .context("cannot start envoy; install it, and put it into PATH")?;
        let url = format!("http://127.0.0.1:{port}");
        let serving = tokio::time::timeout(timeout, async {
            while cairn_cli::http::get_json(&format!("{url}/v1/models")).await.is_err() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        let serves = tokio::select! {
            serving = serving => serving.is_ok(),
            _ = process.wait() => false,
        };
        let envoy = serves.then_some(Self { url, _process: process });
        envoy.ok_or_else(|| anyhow!("envoy doesn't serve:\n{}", cairn_cli::role_process::log_tail(&log)))
    }
}

fn config(style: Style, port: u16, picker_port: u16, engines: &[String]) -> String {
    let config = CONFIG
        .replace("port_value: 9002}", &format!("port_value:  {picker_port}}}"))
        .replace("port_value: 10000}", &format!("port_value:  {port}}}"));
    let Some((common, _)) = config
        .split_once("\n      type: ORIGINAL_DST")
        .filter(|_| style == Style::Metadata)
    else {
        return config;
    };
    let closed = "failure_mode_allow: false";
    let mut config = common.replace(closed, &format!("{closed}{METADATA_OPTIONS}")) + KNOWN_ENGINES;
    for port in engines.iter().filter_map(|url| url.rsplit(':').next()) {
        config += "              - endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: ";
        config += port;
        config += "}}}\n";
    }
    config
}

#[cfg(test)]
mod tests {
    use super::Style;

    #[test]
    fn each_style_has_its_ports() {
        for (style, expected) in [(Style::Header, &["1", "2"][..]), (Style::Metadata, &["1", "2", "3"])] {
            let config = super::config(style, 1, 2, &["http://127.0.0.1:3".to_owned()]);
            let ports = config
                .split("port_value:")
                .skip(1)
                .filter_map(|rest| rest.split('}').next());
            assert_eq!(ports.map(str::trim).collect::<Vec<_>>(), expected);
            assert_eq!(config.contains("receiving_namespaces"), style == Style::Metadata);
        }
    }
}
