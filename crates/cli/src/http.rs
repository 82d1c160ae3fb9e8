//! Sends one HTTP request to a router, agent, engine or Prometheus server, and reads the JSON response. Over plain HTTP or TLS.

mod either_name;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use cairn_net::http::{Client, Error, Limits, bearer};
use cairn_net::tls;
use http::{Method, Request, StatusCode};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::Value;

use either_name::EitherName;

/// Limits of a response.
const LIMITS: Limits = Limits {
    time: Duration::from_secs(15),
    bytes: 64 << 20,
};
/// Length to which an error message that isn't JSON is cut.
const MESSAGE_BYTES_MAX: usize = 500;

/// Credentials for a server.
#[derive(Clone, Copy, Debug, Default)]
pub struct Access<'a> {
    /// Bearer token.
    pub token: Option<&'a str>,
    /// A tenant's key, for the header `x-api-key`.
    pub api_key: Option<&'a str>,
    /// PEM file with the CA certificate of an `https` server; required for `https`, because the system's root
    /// certificates are not trusted.
    pub tls_ca_file: Option<&'a Path>,
    /// PEM files with a client certificate and its key, for a server that requires client certificates.
    pub tls_cert_and_key_file: Option<(&'a Path, &'a Path)>,
    /// A name for which the server's certificate may be valid instead of the URL's host, such as the name of a Service in
    /// front of the server.
    pub tls_server_name: Option<&'a str>,
}

/// The base URL in `text`, as returned by [`without_path`]. `option` is named in the error.
///
/// # Errors
/// `text` isn't an http or https URL.
pub fn base_url(option: &str, text: &str) -> anyhow::Result<String> {
    let url: Option<http::Uri> = text.parse().ok();
    let is_url = url.is_some_and(|url| matches!(url.scheme_str(), Some("http" | "https")));
    if !is_url {
        let host = text.split_once("://").map_or(text, |(_, host)| host);
        let host = match host.parse::<http::uri::Authority>() {
            Ok(_) => host,
            Err(_) => "host:port",
        };
        bail!("{option} is {text:?}; use a URL such as http://{host}");
    }
    Ok(without_path(text).to_owned())
}

/// The URL without a slash, `/v1` or `/cairn/console` at the end: people copy the URL from a client's settings or from
/// the browser.
#[must_use]
pub fn without_path(url: &str) -> &str {
    let base = url.trim_end_matches('/');
    let paths = ["/v1", "/cairn/console"];
    paths.iter().find_map(|path| base.strip_suffix(path)).unwrap_or(base)
}

/// Sends `body` to `url` and parses the response.
///
/// # Errors
/// If the URL is invalid, nothing responds in time, the status isn't 200 or the body isn't JSON. The error names the URL and
/// contains the server's message.
pub async fn request_json(method: Method, url: &str, access: Access<'_>, body: Bytes) -> anyhow::Result<Value> {
    Ok(request_dated_json(method, url, access, body).await?.0)
}

/// Like [`request_json`], with the `date` header of the response.
///
/// # Errors
/// As [`request_json`].
pub async fn request_dated_json(
    method: Method,
    url: &str,
    access: Access<'_>,
    body: Bytes,
) -> anyhow::Result<(Value, Option<String>)> {
    let client = client(url, access)?;
    let mut request = Request::builder()
        .method(method)
        .uri(url)
        .header("content-type", "application/json");
    if let Some(token) = access.token {
        let value =
            bearer(token.as_bytes()).map_err(|_| anyhow!("the token has characters other than printable ASCII"));
        request = request.header("authorization", value?);
    }
    if let Some(key) = access.api_key {
        let value =
            http::HeaderValue::from_str(key).map_err(|_| anyhow!("the key has characters other than printable ASCII"));
        request = request.header("x-api-key", value?);
    }
    let failed = |error: Error| {
        let context = match error {
            Error::Invalid(_) => format!("`{url}` is not a valid URL; use http://host:port"),
            Error::Connect(_) => format!("the request to {url} failed: {}", hint(url, true)),
            Error::Broken(_) => format!("the request to {url} failed: {}", hint(url, false)),
            Error::Timeout(limit) => return anyhow!("{url} did not respond within {limit:?}"),
            Error::TooLarge(_) => format!("cannot read the response of {url}"),
        };
        anyhow!(error).context(context)
    };
    let mut response = client.send(request, body, LIMITS).await.map_err(failed)?;
    let (status, text) = (response.status, response.bytes().await.map_err(failed)?);
    let value: Value = match serde_json::from_slice(&text) {
        Ok(value) => value,
        Err(_) if status != StatusCode::OK => {
            // The page of another server can be long.
            let text = String::from_utf8_lossy(&text[..text.len().min(MESSAGE_BYTES_MAX)]);
            bail!("{url} returned {status}: {}", text.trim())
        }
        Err(error) => {
            return Err(error).with_context(|| format!("the response of {url} is not JSON; check the URL"));
        }
    };
    if status != StatusCode::OK {
        let message = value.pointer("/error/message").and_then(Value::as_str);
        if message.is_none() && status == StatusCode::NOT_FOUND && url.contains("/cairn/") {
            bail!(
                "{url} returned {status}, so no router of Cairn is there, but maybe an engine; use the URL of a router"
            );
        }
        bail!(
            "{url} returned {status}: {}",
            message.map_or_else(|| value.to_string(), str::to_owned)
        );
    }
    Ok((value, response.date()))
}

/// Like [`request_json`] with GET; `CAIRN_TLS_CA_FILE` names the CA certificate of an `https` server.
///
/// # Errors
/// As [`request_json`].
pub async fn get_json(url: &str) -> anyhow::Result<Value> {
    let tls_ca_file = std::env::var_os("CAIRN_TLS_CA_FILE").map(PathBuf::from);
    let access = Access {
        tls_ca_file: tls_ca_file.as_deref(),
        ..Access::default()
    };
    request_json(Method::GET, url, access, Bytes::new()).await
}

/// Says what to check after a failed request.
fn hint(url: &str, connecting: bool) -> String {
    let path = url.splitn(4, '/').nth(3).unwrap_or_default();
    let server = match path.split(['?', '/']).next() {
        Some("cairn") => "a router",
        Some("v1") => "an engine",
        Some("status") => "an agent",
        Some("api") => "Prometheus",
        Some(_) | None => "a server",
    };
    match (url.starts_with("https:"), connecting) {
        (true, true) => {
            format!("check that {server} with TLS listens there, and that --tls-ca-file names its CA certificate")
        }
        (false, true) => format!("check that {server} listens there"),
        (_, false) => format!(
            "check that this is the HTTP address of {server} (https:// if it has TLS). An index node's port speaks gRPC: use \
             `cairn status --index` for it"
        ),
    }
}

/// A client for `url` that trusts the CA of `access`, and presents the client certificate. The token is for the caller
/// to send.
///
/// # Errors
/// A certificate or key can't be read.
pub fn client(url: &str, access: Access<'_>) -> anyhow::Result<Client> {
    let mut roots = RootCertStore::empty();
    if let Some(path) = access.tls_ca_file {
        let pem = std::fs::read(path).with_context(|| format!("cannot read the CA certificate {}", path.display()))?;
        if !url.starts_with("http:") {
            roots = tls::authorities(&pem).map_err(|fault| anyhow!("the CA certificate {} {fault}", path.display()))?;
        }
    }
    let verifier = access.tls_server_name.and_then(|name| EitherName::new(&roots, name));
    let tls = tls::trusting(roots);
    let mut tls = match access.tls_cert_and_key_file {
        None => tls.with_no_client_auth(),
        Some((cert, key)) => with_client_certificate(tls, cert, key).with_context(|| {
            format!(
                "cannot use the client certificate {} with {}",
                cert.display(),
                key.display()
            )
        })?,
    };
    if let Some(verifier) = verifier {
        tls.dangerous().set_certificate_verifier(Arc::new(verifier));
    }
    Ok(Client::new(tls.into(), None))
}

fn with_client_certificate(
    tls: rustls::ConfigBuilder<rustls::ClientConfig, rustls::client::WantsClientCert>,
    cert: &Path,
    key: &Path,
) -> anyhow::Result<rustls::ClientConfig> {
    let chain = CertificateDer::pem_file_iter(cert)?.collect::<Result<Vec<_>, _>>()?;
    Ok(tls.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(key)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_urls_are_accepted_as_people_have_them() {
        for text in [
            "http://a:1",
            "http://a:1/",
            "http://a:1/v1",
            "http://a:1/v1/",
            "http://a:1/cairn/console",
        ] {
            assert_eq!(base_url("--router", text).unwrap(), "http://a:1", "{text}");
        }
        assert_eq!(base_url("--router", "https://a/cairn").unwrap(), "https://a/cairn");
        for (text, remedy) in [
            ("a:1", "http://a:1"),
            ("ftp://a:1", "http://a:1"),
            ("", "http://host:port"),
            ("not a url", "--router"),
        ] {
            let error = base_url("--router", text).unwrap_err().to_string();
            assert!(error.contains(remedy), "{error}");
        }
    }
}
