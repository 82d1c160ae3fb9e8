//! Access control of a port for programs that report caches over HTTP.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::token::bearer;
use super::{Caller, Credentials};

impl Credentials {
    /// Whether an `authorization` header has the cluster token or the agents' token: as `Bearer TOKEN`, or as the
    /// password of `Basic` (RFC 7617), which HTTP clients send if the URL has a password. `None` if neither is
    /// configured.
    #[must_use]
    pub fn admits_agent(&self, authorization: Option<&[u8]>) -> Option<bool> {
        let password = authorization.and_then(basic);
        let sent = authorization
            .and_then(bearer)
            .or(password.as_deref())
            .unwrap_or_default();
        self.admits(Caller::Agent, sent)
    }
}

/// The password in a `Basic` header.
fn basic(header: &[u8]) -> Option<Vec<u8>> {
    let (scheme, encoded) = header.split_at_checked(6)?;
    let decoded = STANDARD.decode(encoded.trim_ascii()).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    scheme
        .eq_ignore_ascii_case(b"basic ")
        .then(|| decoded[colon + 1..].to_vec())
}

#[cfg(test)]
mod tests {
    use crate::security::Security;

    #[test]
    fn tokens_are_accepted_as_bearer_and_as_password() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, format!("'the-token-of-{name}-callers'")).unwrap();
            Some(path)
        };
        assert_eq!(Security::default().load().unwrap().admits_agent(None), None);
        let security = Security {
            cluster_token_file: file("cluster"),
            agent_token_file: file("agent"),
            router_token_file: file("router"),
            ..Security::default()
        };
        let credentials = security.load().unwrap();
        for (header, expect) in [
            ("Bearer the-token-of-agent-callers", true),
            ("Bearer the-token-of-router-callers", false),
            // "lmcache:the-token-of-agent-callers" and "x:the-token-of-cluster-callers"
            ("Basic bG1jYWNoZTp0aGUtdG9rZW4tb2YtYWdlbnQtY2FsbGVycw==", true),
            ("basic eDp0aGUtdG9rZW4tb2YtY2x1c3Rlci1jYWxsZXJz", true),
            ("Basic bG1jYWNoZTo=", false),
            ("Basic !", false),
            ("", false),
        ] {
            assert_eq!(
                credentials.admits_agent(Some(header.as_bytes())),
                Some(expect),
                "{header}"
            );
        }
        assert_eq!(credentials.admits_agent(None), Some(false));
    }
}
