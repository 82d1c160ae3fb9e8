//! The settings of the endpoint picker.

use std::net::SocketAddr;
use std::path::PathBuf;

use cairn_net::kubernetes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Maximum number of pools. The objectives of each namespace are read regularly.
const POOLS_MAX: usize = 128;

/// The endpoint picker, which tells a gateway over Envoy's `ext_proc` where to send each request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct PickerConfig {
    /// Address for gateways, such as `127.0.0.1:9002`; empty for none. The address also serves gRPC health.
    pub listen: String,
    /// Address that serves only gRPC health, without TLS; empty for none.
    pub health_listen: String,
    /// Whether these addresses may be outside loopback. Gateways send no token, so let only them reach the port.
    pub allow_remote: bool,
    /// `self-signed`: a certificate that is made at the start. `security`: the certificate in `[security]`, and client
    /// certificates if `tls_client_ca_file` is set. `off`: no TLS.
    #[schemars(with = "String")]
    pub tls: PickerTls,
    /// Longest wait in ms for room in the working set. The client gets no byte meanwhile, so keep it below the gateway's timeouts.
    pub max_wait_ms: u64,
    /// Requests that gateways send to this router at a time, such as Envoy's `max_requests`. Beyond its share of
    /// this limit, a lower class or a tenant gets status 429 instead of waiting. 0: gateways have no limit.
    pub max_streams: usize,
    /// Time in ms for which a stopping router fails its health checks and still takes new requests. Keep it above the interval of
    /// the gateway's checks.
    pub shutdown_delay_ms: u64,
    /// `InferencePool`s as `NAMESPACE/NAME`. The pools' `InferenceObjective`s become priority classes.
    pub inference_pools: Vec<String>,
    /// URL of the Kubernetes API server. Empty: the one that Kubernetes names to each Pod.
    pub api_server: String,
    /// File with the token of the service account.
    pub token_file: PathBuf,
    /// PEM file with the CA certificate of the API server.
    pub ca_file: PathBuf,
}

/// The certificate of the picker's port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PickerTls {
    /// A self-signed certificate, generated at startup.
    SelfSigned,
    /// The router's own.
    Security,
    /// None.
    Off,
}

impl Default for PickerConfig {
    fn default() -> Self {
        Self {
            listen: String::new(),
            health_listen: String::new(),
            allow_remote: false,
            tls: PickerTls::SelfSigned,
            // Envoy ends a silent request after 300 s.
            max_wait_ms: 240_000,
            // Envoy's default.
            max_streams: 1_024,
            shutdown_delay_ms: 5_000,
            inference_pools: Vec::new(),
            api_server: String::new(),
            token_file: PathBuf::from(kubernetes::SERVICE_ACCOUNT).join("token"),
            ca_file: PathBuf::from(kubernetes::SERVICE_ACCOUNT).join("ca.crt"),
        }
    }
}

impl PickerConfig {
    /// The URL of the API server; `None` outside a Pod, unless configured.
    pub(crate) fn server_url(&self) -> Option<String> {
        kubernetes::server_url(&self.api_server)
    }

    /// The first invalid field, and its problem.
    pub(super) fn problem(&self, has_certificate: bool) -> Option<(&'static str, String)> {
        let addresses = [
            ("picker.listen", &self.listen),
            ("picker.health_listen", &self.health_listen),
        ];
        for (field, text) in addresses.into_iter().filter(|(_, text)| !text.is_empty()) {
            let Ok(address) = text.parse::<SocketAddr>() else {
                let problem = "is not an IP address with a port; write one such as \"127.0.0.1:9002\"";
                return Some((field, format!("{text:?} {problem}")));
            };
            if !address.ip().to_canonical().is_loopback() && !self.allow_remote {
                let problem = "is outside loopback, and gateways send no token; let only them reach the port, and set \
                               picker.allow_remote = true";
                return Some((field, format!("{address} {problem}")));
            }
        }
        let is_pool = |pool: &String| kubernetes::namespaced(pool).is_some();
        let has_pools = !self.inference_pools.is_empty();
        let (field, problem) = if self.listen.is_empty() && (has_pools || !self.health_listen.is_empty()) {
            let problem =
                "is empty, so the picker's other settings have no effect; write an address such as \"127.0.0.1:9002\"";
            ("picker.listen", problem)
        } else if self.tls == PickerTls::Security && !has_certificate {
            let problem = "\"security\" needs security.tls_cert_file; set it, or write \"self-signed\"";
            ("picker.tls", problem)
        } else if self.inference_pools.len() > POOLS_MAX || !self.inference_pools.iter().all(is_pool) {
            let problem = format!("must have at most {POOLS_MAX} entries of the form NAMESPACE/NAME");
            return Some(("picker.inference_pools", problem));
        } else if has_pools && !self.server_url().is_some_and(|url| kubernetes::protects_token(&url)) {
            let problem = "write https://HOST:PORT, or http://127.0.0.1:8001 and run `kubectl proxy`; only in a Pod can it be empty";
            ("picker.api_server", problem)
        } else {
            return None;
        };
        Some((field, problem.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_name_their_field_and_the_remedy() {
        let problem = |text: &str| {
            let config: PickerConfig = toml::from_str(text).unwrap();
            config
                .problem(false)
                .map(|(field, problem)| format!("{field}: {problem}"))
        };
        let on = "listen = \"127.0.0.1:9002\"\n";
        for valid in ["", on, "listen = \"0.0.0.0:9002\"\nallow_remote = true"] {
            assert_eq!(problem(valid), None);
        }
        for (text, part) in [
            ("listen = \"9002\"".into(), "picker.listen: \"9002\" is not"),
            ("listen = \"0.0.0.0:9002\"".into(), "picker.allow_remote = true"),
            (
                format!("{on}health_listen = \"[::]:9003\""),
                "picker.health_listen: [::]:9003 is outside",
            ),
            ("health_listen = \"127.0.0.1:9003\"".into(), "picker.listen: is empty"),
            (format!("{on}tls = \"security\""), "security.tls_cert_file"),
            (format!("{on}inference_pools = [\"qwen\"]"), "NAMESPACE/NAME"),
            (
                format!("{on}inference_pools = [\"a/b\"]\napi_server = \"http://api.example\""),
                "picker.api_server",
            ),
        ] {
            assert!(problem(&text).unwrap().contains(part), "{text}");
        }
    }
}
