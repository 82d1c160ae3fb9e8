//! The interceptor that sends the token of this process.

use tonic::service::Interceptor;
use tonic::{Request, Status};

use super::Credentials;

/// Adds the current token to every call.
#[derive(Clone, Debug)]
pub struct ClientAuth {
    credentials: Credentials,
}

impl Credentials {
    /// Interceptor that adds the token to calls.
    #[must_use]
    pub fn client_auth(&self) -> ClientAuth {
        ClientAuth {
            credentials: self.clone(),
        }
    }
}

impl Interceptor for ClientAuth {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(header) = &self.credentials.tokens().header {
            request.metadata_mut().insert("authorization", header.clone());
        }
        Ok(request)
    }
}
