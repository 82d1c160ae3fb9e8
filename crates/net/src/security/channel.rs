//! gRPC channels and servers with token, TLS, timeouts and flow-control limits.

use std::time::Duration;

use tonic::codegen::http::Uri;
use tonic::codegen::http::uri::{Authority, InvalidUri};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint, Server};

use super::connect::Connector;
use super::{ClientAuth, Credentials, SecurityError, rule};
use crate::listeners::{self, INDEX_CONNECTION_WINDOW, INDEX_PORT};

/// Time limit for a TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for a TCP connection and the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A channel that sends the token of this process with every call.
pub type AuthChannel = InterceptedService<Channel, ClientAuth>;

impl Credentials {
    /// A channel to an address: `host:port` or a URL. The scheme of the URL is ignored; the TLS settings decide. The
    /// channel connects at the first call, and again after the connection was lost.
    ///
    /// # Errors
    /// The address is invalid, or is outside loopback and a setting is missing. Needs a tokio runtime.
    pub fn client_channel(&self, address: &str) -> Result<AuthChannel, SecurityError> {
        let bare = self.checked(address)?;
        let problem = |problem: String| SecurityError::Address {
            address: address.to_owned(),
            problem,
        };
        let scheme = if self.loaded().tls.client.is_some() {
            "https"
        } else {
            "http"
        };
        let origin = format!("{scheme}://{bare}").parse::<Uri>();
        let origin = origin.map_err(|error| problem(error.to_string()))?;
        // tonic rejects https without TLS settings of its own. The connector sets up TLS.
        let channel = Endpoint::from_shared(format!("http://{bare}"))
            .map_err(|error| problem(error.to_string()))?
            .origin(origin)
            .connect_timeout(HANDSHAKE_TIMEOUT)
            .http2_keep_alive_interval(INDEX_PORT.ping_interval)
            .keep_alive_timeout(INDEX_PORT.ping_timeout)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(INDEX_PORT.stream_window)
            .initial_connection_window_size(INDEX_CONNECTION_WINDOW)
            .connect_with_connector_lazy(Connector::new(self.clone(), CONNECT_TIMEOUT));
        Ok(InterceptedService::new(channel, self.client_auth()))
    }

    /// Checks an address as [`Credentials::client_channel`] does, for errors at start instead of at the first call.
    ///
    /// # Errors
    /// The address is invalid, or is outside loopback and a setting is missing.
    pub fn check_address(&self, address: &str) -> Result<(), SecurityError> {
        self.checked(address).map(|_| ())
    }

    /// The address as `host:port`.
    fn checked<'a>(&self, address: &'a str) -> Result<&'a str, SecurityError> {
        let bare = address
            .strip_prefix("http://")
            .or_else(|| address.strip_prefix("https://"))
            .unwrap_or(address);
        let bare = bare.trim_end_matches('/');
        let problem = |problem: String| SecurityError::Address {
            address: address.to_owned(),
            problem,
        };
        if bare.contains('/') {
            return Err(problem("it has a path".to_owned()));
        }
        let authority: Authority = bare.parse().map_err(|error: InvalidUri| problem(error.to_string()))?;
        if authority.port_u16().is_none_or(|port| port == 0) {
            return Err(problem("the port is missing or 0".to_owned()));
        }
        rule::check_call(self, authority.host())?;
        Ok(bare)
    }

    /// A gRPC server builder with the limits of an index node. Services need [`Credentials::guard`], and connections come from
    /// [`Credentials::incoming`].
    #[must_use]
    pub fn server_builder(&self) -> Server {
        listeners::index_server()
    }
}
