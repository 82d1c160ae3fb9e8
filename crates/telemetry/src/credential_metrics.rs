//! Metrics of the tokens and certificates of a process.

use std::sync::atomic::AtomicI64;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use crate::SharedRegistry;

/// The setting that names a file.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Setting {
    setting: &'static str,
}

type BySetting = Family<Setting, Gauge<i64, AtomicI64>>;
/// Values by the name of a setting.
type Values<T> = [(&'static str, T)];

/// Registers the metrics. The returned function sets the values: whether changed files are rejected and, per setting,
/// the number of valid tokens and the certificates' expiry in Unix seconds.
pub fn credential_metrics(registry: &SharedRegistry) -> impl Fn(bool, &Values<usize>, &Values<u64>) + Send + use<> {
    let refused = Gauge::<i64, AtomicI64>::default();
    let (tokens, ends) = (BySetting::default(), BySetting::default());
    registry.with(|registry| {
        registry.register(
            "cairn_credentials_refused",
            "1 while a changed file with credentials is invalid",
            refused.clone(),
        );
        registry.register(
            "cairn_credentials_tokens",
            "Number of accepted tokens by the setting that names their file",
            tokens.clone(),
        );
        registry.register(
            "cairn_certificate_expiration_timestamp_seconds",
            "Unix time at which the certificates in a file end, by the setting that names it: tls_cert_file (the first \
             certificate of the chain), tls_ca_file, tls_client_ca_file (the last authority)",
            ends.clone(),
        );
    });
    move |is_refused, counts, expirations| {
        refused.set(i64::from(is_refused));
        for &(setting, count) in counts {
            set(&tokens, setting, count);
        }
        for &(setting, end) in expirations {
            set(&ends, setting, end);
        }
    }
}

fn set(metric: &BySetting, setting: &'static str, value: impl TryInto<i64>) {
    let value = value.try_into().unwrap_or(i64::MAX);
    metric.get_or_create(&Setting { setting }).set(value);
}
