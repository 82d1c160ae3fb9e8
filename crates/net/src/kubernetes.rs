//! How a process finds the Kubernetes API, how long it waits for the API, and how it names API objects.

use std::net::IpAddr;
use std::time::Duration;

use http::{HeaderMap, Uri, header};

/// Directory in which Kubernetes puts the credentials of a Pod's service account.
pub const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Longest pause that a response can demand. The API server asks for at most 32 s.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// URL of the API server, without a trailing slash: `configured` or, if empty, the URL that Kubernetes gives each Pod.
#[must_use]
pub fn server_url(configured: &str) -> Option<String> {
    if !configured.is_empty() {
        return Some(configured.trim_end_matches('/').to_owned());
    }
    let variable = |name| std::env::var(name).ok().filter(|value: &String| !value.is_empty());
    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let port = variable("KUBERNETES_SERVICE_PORT").unwrap_or_else(|| "443".to_owned());
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    Some(format!("https://{host}:{port}"))
}

/// Whether a URL has TLS or stays on loopback.
#[must_use]
pub fn protects_token(url: &str) -> bool {
    let Ok(url) = url.parse::<Uri>() else { return false };
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    url.scheme_str() == Some("https") || (url.scheme_str() == Some("http") && is_loopback)
}

/// The pause that an error response demands. The API server gives it in seconds.
#[must_use]
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let seconds = headers.get(header::RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds).min(RETRY_AFTER_MAX))
}

/// Whether an object can have this name.
#[must_use]
pub fn is_name(name: &str) -> bool {
    (1..=253).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-.".contains(&b))
}

/// The parts of `NAMESPACE/NAME`.
#[must_use]
pub fn namespaced(text: &str) -> Option<(&str, &str)> {
    text.split_once('/')
        .filter(|(namespace, name)| is_name(namespace) && is_name(name))
}
