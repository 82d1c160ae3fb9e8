//! Rejects gRPC calls that the sent token doesn't admit.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::task::{Context, Poll};

use futures::future::Either;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::transport::server::TcpConnectInfo;

use super::token::bearer;
use super::{Caller, Credentials};

/// Longest name of a call that is repeated in an error.
const CALL_BYTES_MAX: usize = 64;

/// The extension of a call that has the cluster token, or needs none.
#[derive(Clone, Copy)]
pub struct AllRights;

/// A gRPC service that checks the token of each call.
#[derive(Clone)]
pub struct Guarded<S> {
    service: S,
    credentials: Credentials,
}

impl Credentials {
    /// Wraps a service of an index node, to reject calls that the sent token doesn't admit. Without a cluster token,
    /// all calls are accepted.
    pub fn guard<S>(&self, service: S) -> Guarded<S> {
        Guarded {
            service,
            credentials: self.clone(),
        }
    }

    /// Checks a call of `service` (`Admin`) by the `authorization` header.
    fn admit(&self, service: &str, call: &str, authorization: Option<&[u8]>) -> Result<(), Status> {
        let tokens = self.tokens();
        if tokens.of(Caller::IndexNode).is_none() {
            return Ok(());
        }
        let Some(authorization) = authorization else {
            return Err(Status::unauthenticated(
                "the token is missing; set cluster_token_file, or the token file of this role",
            ));
        };
        let sent = bearer(authorization).unwrap_or_default();
        // Compares with all tokens before deciding, so that the time doesn't reveal which token is similar.
        let known = Caller::ALL.map(|caller| tokens.of(caller)?.matches(sent).then_some(caller));
        let callers = || known.iter().flatten();
        if callers().any(|caller| caller.may_use(service)) {
            return Ok(());
        }
        Err(match callers().next() {
            Some(caller) => {
                let others = Caller::ALL.iter().skip(1).filter(|other| other.may_use(service));
                let admitted: Vec<&str> = others
                    .chain(&[Caller::IndexNode])
                    .map(|other| other.setting())
                    .collect();
                Status::permission_denied(format!(
                    "the {} doesn't admit {call}; send the token from {}",
                    caller.token_name(),
                    admitted.join(" or ")
                ))
            }
            None => Status::unauthenticated(
                "wrong token; set cluster_token_file, or the token file of this role, to a token that the index nodes have",
            ),
        })
    }
}

impl<S: NamedService> NamedService for Guarded<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, B> Service<http::Request<B>> for Guarded<S>
where
    S: Service<http::Request<B>, Response = http::Response<Body>, Error = Infallible>,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, Ready<Result<Self::Response, Infallible>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<B>) -> Self::Future {
        let (service, call) = names(request.uri().path());
        let authorization = request.headers().get(http::header::AUTHORIZATION);
        let Err(status) = self
            .credentials
            .admit(service, &call, authorization.map(http::HeaderValue::as_bytes))
        else {
            let sent = authorization
                .and_then(|value| bearer(value.as_bytes()))
                .unwrap_or_default();
            if self
                .credentials
                .tokens()
                .of(Caller::IndexNode)
                .is_none_or(|tokens| tokens.matches(sent))
            {
                request.extensions_mut().insert(AllRights);
            }
            return Either::Left(self.service.call(request));
        };
        if let Some(left_out) = self.credentials.shared.refused_calls.take() {
            let client = request.extensions().get::<TcpConnectInfo>();
            let client = client
                .and_then(TcpConnectInfo::remote_addr)
                .map(|address| address.to_string());
            tracing::warn!(client, call, reason = status.message(), left_out, "rejected a call");
        }
        Either::Right(ready(Ok(status.into_http())))
    }
}

/// Service and call, `Admin` and `Admin.AddMember`, from the path `/cairn.v1.Admin/AddMember`.
fn names(path: &str) -> (&str, String) {
    let path = path.trim_start_matches('/');
    let path = path.strip_prefix("cairn.v1.").unwrap_or(path);
    let (service, method) = path.split_once('/').unwrap_or((path, ""));
    let is_name = path.len() <= CALL_BYTES_MAX && method.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let call = if is_name {
        format!("{service}.{method}")
    } else {
        format!("an unknown call of {service}")
    };
    (service, call)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::Security;

    fn admits(credentials: &Credentials, token: &str, path: &str) -> Result<(), Status> {
        let (service, call) = names(path);
        credentials.admit(service, &call, Some(format!("Bearer {token}").as_bytes()))
    }

    #[test]
    fn each_token_admits_only_what_its_role_needs() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, format!("'the-token-of-{name}-callers'")).unwrap();
            Some(path)
        };
        let security = Security {
            cluster_token_file: file("cluster"),
            agent_token_file: file("agent"),
            router_token_file: file("router"),
            operator_token_file: file("operator"),
            metrics_token_file: file("metrics"),
            ..Security::default()
        };
        let credentials = security.load().unwrap();
        let services = [
            "Ingest",
            "Soft",
            "Feed",
            "Admin",
            "Raft",
            "Discovery",
            "Configure",
            "AddedLater",
        ];
        for (token, allowed) in [
            ("cluster", &services[..]),
            ("agent", &["Ingest", "Soft", "Discovery"]),
            ("router", &["Soft", "Feed", "Discovery"]),
            ("operator", &["Feed", "Admin"]),
            ("metrics", &[]),
        ] {
            for service in services {
                let path = format!("/cairn.v1.{service}/Call");
                let admitted = admits(&credentials, &format!("the-token-of-{token}-callers"), &path);
                assert_eq!(admitted.is_ok(), allowed.contains(&service), "{token} {service}");
                if let Err(status) = admitted {
                    assert_eq!(status.code(), tonic::Code::PermissionDenied);
                    let message = status.message();
                    assert!(message.contains(&format!("{service}.Call")), "{message}");
                    assert!(
                        message.replace("s' ", " ").contains(&format!("{token} token")),
                        "{message}"
                    );
                    assert!(message.contains("cluster_token_file"), "{message}");
                }
            }
        }
        let status = admits(&credentials, "another-token-of-some-length", "/cairn.v1.Soft/Publish").unwrap_err();
        assert_eq!(status.code(), tonic::Code::Unauthenticated);
    }

    #[test]
    fn long_or_strange_paths_are_not_repeated() {
        for path in [
            format!("/cairn.v1.Raft/{}", "a".repeat(100)),
            "/cairn.v1.Raft/a\nb".to_owned(),
        ] {
            assert_eq!(names(&path), ("Raft", "an unknown call of Raft".to_owned()));
        }
        assert_eq!(names("").0, "");
    }
}
