//! Findings about files with keys, tokens and certificates.

use cairn_checks::{Check, Severity};
use cairn_net::security::Credentials;
use cairn_proto::v1::Finding;

/// Maximum number of files that are named. A lost directory would otherwise displace all other findings.
const FILES_MAX: usize = 10;

/// One finding for each file that the router refuses.
pub(super) fn findings(credentials: &Credentials) -> impl Iterator<Item = Finding> {
    let refused = credentials.refused();
    let change = match refused.len() {
        ..=FILES_MAX => "correct the file before the router's next start".to_owned(),
        files => format!("correct the file before the router's next start; its log names all {files}"),
    };
    refused.into_iter().take(FILES_MAX).map(move |problem| Finding {
        check: Check::Credentials.name().into(),
        severity: Severity::Error.name().into(),
        problem: format!("the router refuses a file: {problem}"),
        change: change.clone(),
        ..Finding::default()
    })
}
