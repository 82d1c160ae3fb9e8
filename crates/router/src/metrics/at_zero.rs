//! The series that exist from the router's start, with the value 0.
//!
//! Prometheus computes a rate from two samples of a series. If a series begins with its first events, no alert or panel sees
//! those events. The label values here are fixed sets, so the number of series doesn't grow with engines or tenants.

use std::hash::Hash;

use cairn_routing::PolicyConfig;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

use super::interruption::Interruption;
use super::{Metrics, PolicyLabel, Reason, RequestLabels, TierLabel};

const ENDPOINTS: &str = "chat completions responses messages generate embeddings tokens invocations other";
const STATUSES: &str = "2xx 4xx 429 5xx 503 other";
const ENDS: &str = "done client_gone upstream_cut aborted failed empty";
const RETRIES: &str = "cut error empty back_pressure stalled no_budget edit model_moved gateway";
const BASES: &str = "tokens partial_tokens text";
const TOKENIZER_FAULTS: &str = "budget no_tokenizer template mismatch media unsupported";
const TIERS: &str = "gpu cpu peer shared";
/// The codes of all errors that the router returns itself. `tests/field/test_first_wave.py` compares them with the sources.
const ERROR_CODES: &str = "\
    aborted adapter_invalid adapter_loading address_not_allowed body_cut body_timeout body_too_large client_timeout \
    compressed_body context_length_exceeded deadline draining engine_aborted engine_failed engines_busy engines_unreachable \
    foreign_origin gateway_mode head_too_large invalid_affinity invalid_api_key invalid_head invalid_json invalid_utf8 invalid_value \
    key_unchecked method_not_allowed model_in_use model_missing model_not_allowed model_not_found name_not_allowed no_configuration no_endpoint \
    no_engine not_a_caller not_an_engine operators_only pass_through_failed pool_missing quarantined queue_full response_not_found \
    salt_ignored share_exceeded starting tls_required too_many_names too_many_recordings too_many_requests_in_flight \
    too_many_values too_many_workers trial_running unknown_class unknown_engine unknown_parameter unknown_path unknown_policy \
    unknown_pool unknown_shape unsupported_value upload_stalled upstream_cut websocket_unsupported worker_not_found worker_of_agent";

/// Creates the series. The caches of the families stay empty, for the label sets that requests really have.
pub(crate) fn create(metrics: &Metrics) {
    for endpoint in ENDPOINTS.split(' ') {
        let labels = STATUSES.split(' ').map(|status| RequestLabels { endpoint, status });
        create_in(&metrics.requests.family, labels);
    }
    for policy in PolicyConfig::NAMES {
        let labels = BASES.split(' ').map(|basis| PolicyLabel { policy, basis });
        create_in(&metrics.decisions.family, labels);
    }
    for (family, reasons) in [
        (&metrics.rejected, ERROR_CODES),
        (&metrics.responses_ended.family, ENDS),
        (&metrics.retries, RETRIES),
        (&metrics.tokenize_degraded, TOKENIZER_FAULTS),
    ] {
        create_in(family, reasons.split(' ').map(|reason| Reason { reason }));
    }
    create_in(
        &metrics.interrupted,
        Interruption::ALL.map(|(_, reason)| Reason { reason }),
    );
    create_in(
        &metrics.overlap_tier_tokens,
        TIERS.split(' ').map(|tier| TierLabel { tier }),
    );
}

fn create_in<L: Clone + Eq + Hash>(family: &Family<L, Counter>, label_sets: impl IntoIterator<Item = L>) {
    for labels in label_sets {
        family.get_or_create(&labels).inc_by(0);
    }
}
