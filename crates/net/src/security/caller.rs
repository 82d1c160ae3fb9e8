//! Who calls an index node, and which calls each caller may make.

use super::{Security, SecurityError};

/// A kind of caller with a separate token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// Index nodes, and everything else that has the cluster token, which admits every call.
    IndexNode,
    /// Agents.
    Agent,
    /// Routers.
    Router,
    /// Operator commands.
    Operator,
    /// Prometheus, which may only read metrics.
    Scraper,
}

impl Caller {
    /// All callers. The caller with all rights is first.
    pub(super) const ALL: [Self; 5] = [
        Self::IndexNode,
        Self::Agent,
        Self::Router,
        Self::Operator,
        Self::Scraper,
    ];

    /// The setting that names the caller's token file.
    #[must_use]
    pub fn setting(self) -> &'static str {
        match self {
            Self::IndexNode => "cluster_token_file",
            Self::Agent => "agent_token_file",
            Self::Router => "router_token_file",
            Self::Operator => "operator_token_file",
            Self::Scraper => "metrics_token_file",
        }
    }

    /// The name of the caller's token, for messages.
    pub(super) fn token_name(self) -> &'static str {
        match self {
            Self::IndexNode => "cluster token",
            Self::Agent => "agents' token",
            Self::Router => "routers' token",
            Self::Operator => "operators' token",
            Self::Scraper => "metrics token",
        }
    }

    /// Whether the caller may use a service of `cairn.v1`. Services that aren't listed need the cluster token.
    pub(super) fn may_use(self, service: &str) -> bool {
        match self {
            Self::IndexNode => true,
            Self::Agent => matches!(service, "Ingest" | "Soft" | "Discovery"),
            Self::Router => matches!(service, "Feed" | "Soft" | "Discovery"),
            Self::Operator => matches!(service, "Admin" | "Feed"),
            Self::Scraper => false,
        }
    }

    /// Rejects settings that the caller would ignore, and role tokens on an index node that is open to everyone.
    pub(super) fn check_settings(self, security: &Security) -> Result<(), SecurityError> {
        let unused = |setting, role, instead| Err(SecurityError::Unused { setting, role, instead });
        let given = |caller: Self| security.token_file(caller).is_some();
        match self {
            Self::IndexNode => {
                let role_token = Self::ALL[1..].iter().find(|caller| given(**caller));
                if let Some(caller) = role_token.filter(|_| !given(Self::IndexNode)) {
                    return Err(SecurityError::Incomplete {
                        given: caller.setting(),
                        missing: Self::IndexNode.setting(),
                    });
                }
            }
            Self::Agent if given(Self::Router) => return unused("router_token_file", "agents", "agent_token_file"),
            Self::Router if given(Self::Agent) => return unused("agent_token_file", "routers", "router_token_file"),
            Self::Agent | Self::Router | Self::Operator | Self::Scraper => {}
        }
        if self != Self::Router && security.tls_client_ca_file.is_some() {
            let instead = "tls_require_client_cert with tls_ca_file";
            return unused("tls_client_ca_file", "other roles than routers", instead);
        }
        Ok(())
    }
}

impl Security {
    pub(super) fn token_file(&self, caller: Caller) -> Option<&std::path::Path> {
        match caller {
            Caller::IndexNode => self.cluster_token_file.as_deref(),
            Caller::Agent => self.agent_token_file.as_deref(),
            Caller::Router => self.router_token_file.as_deref(),
            Caller::Operator => self.operator_token_file.as_deref(),
            Caller::Scraper => self.metrics_token_file.as_deref(),
        }
    }
}
