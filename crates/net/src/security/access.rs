//! Rejects gRPC calls that the sent token doesn't admit, and ends those whose token is removed.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, TryFutureExt, ready};
use hyper::body::{Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::transport::server::TcpConnectInfo;

use super::token::bearer;
use super::token_files::Tokens;
use super::{Caller, Credentials};

/// Longest name of a call that is repeated in an error.
const CALL_BYTES_MAX: usize = 64;

/// The callers whose token a call has. It is an extension of each admitted call.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Callers([Option<Caller>; Caller::ALL.len()]);

impl Callers {
    /// Whether the call has the token of `caller` or the cluster token, or needs none.
    #[must_use]
    pub fn has_rights_of(self, caller: Caller) -> bool {
        self.0.contains(&Some(caller)) || self.0.contains(&Some(Caller::IndexNode))
    }

    fn of(tokens: &Tokens, sent: &[u8]) -> Self {
        if tokens.of(Caller::IndexNode).is_none() {
            return Self(Caller::ALL.map(Some));
        }
        // Compares with all tokens before deciding, so that the time doesn't reveal which token is similar.
        Self(Caller::ALL.map(|caller| tokens.of(caller)?.matches(sent).then_some(caller)))
    }
}

/// The token with which a call was admitted.
#[derive(Clone)]
struct Pass {
    credentials: Credentials,
    sent: Arc<[u8]>,
    callers: Callers,
    /// The tokens with which `sent` was last compared.
    compared: Arc<Tokens>,
}

impl Pass {
    fn is_valid(&mut self) -> bool {
        let tokens = self.credentials.tokens();
        if !Arc::ptr_eq(&tokens, &self.compared) {
            if Callers::of(&tokens, &self.sent) != self.callers {
                return false;
            }
            self.compared = Arc::clone(&tokens);
        }
        true
    }

    fn guard(self, body: Body) -> Body {
        Body::new(GuardedBody { body, pass: self })
    }
}

/// A request's or a reply's stream, which fails once its token is removed.
struct GuardedBody {
    body: Body,
    pass: Pass,
}

impl hyper::body::Body for GuardedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if !self.pass.is_valid() {
            // After a rotation, the caller has the new token and only needs to call again.
            return Poll::Ready(Some(Err(Status::unavailable("the token of this call was removed"))));
        }
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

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
    fn admit(&self, service: &str, call: &str, authorization: Option<&[u8]>) -> Result<Pass, Status> {
        let tokens = self.tokens();
        let sent = authorization.and_then(bearer).unwrap_or_default();
        let known = Callers::of(&tokens, sent);
        let callers = || known.0.iter().flatten();
        if callers().any(|caller| caller.may_use(service)) {
            return Ok(Pass {
                credentials: self.clone(),
                sent: sent.into(),
                callers: known,
                compared: Arc::clone(&tokens),
            });
        }
        if authorization.is_none() {
            return Err(Status::unauthenticated(
                "the token is missing; set cluster_token_file, or the token file of this role",
            ));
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

impl<S> Service<http::Request<Body>> for Guarded<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let (service, call) = names(request.uri().path());
        let authorization = request.headers().get(http::header::AUTHORIZATION);
        let authorization = authorization.map(http::HeaderValue::as_bytes);
        let status = match self.credentials.admit(service, &call, authorization) {
            Ok(pass) => {
                request.extensions_mut().insert(pass.callers);
                let reply = self.service.call(request.map(|body| pass.clone().guard(body)));
                return reply.map_ok(|reply| reply.map(|body| pass.guard(body))).boxed();
            }
            Err(status) => status,
        };
        if let Some(left_out) = self.credentials.shared.refused_calls.take() {
            let client = request.extensions().get::<TcpConnectInfo>();
            let client = client
                .and_then(TcpConnectInfo::remote_addr)
                .map(|address| address.to_string());
            tracing::warn!(client, call, reason = status.message(), left_out, "rejected a call");
        }
        ready(Ok(status.into_http())).boxed()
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
        credentials
            .admit(service, &call, Some(format!("Bearer {token}").as_bytes()))
            .map(drop)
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
