//! Findings about features that are on and always fail.

use cairn_checks::Check;

use super::list::{Findings, WARNING};
use crate::metrics::features::{Feature, Features};

pub(super) fn check(features: &Features, findings: &mut Findings) {
    for (feature, failures) in features.failing() {
        let (check, what, change) = match feature {
            Feature::Continuation => (
                Check::ContinuationFails,
                "streams weren't continued, because the next engine didn't take their token ids",
                "start vLLM 0.36 and later with --enable-prompt-token-ids",
            ),
            Feature::HandOver => (
                Check::HandOverFails,
                "copies of turns failed, so conversations lose their caches in a drain",
                "read the logs of the engines that aren't draining",
            ),
            Feature::Transfer => (
                Check::TransferFails,
                "prefills of split requests returned no KV, so their prompts were computed twice",
                "start the prefill engines with a KV connector, set `bootstrap` for MooncakeConnector, or set disaggregation = false",
            ),
        };
        findings.add(WARNING, check, format!("the last {failures} {what}"), change);
    }
}
