//! The metrics by pool, priority class and tenant. A scrape adds them up from [`Traffic`].
//!
//! Counters have all three labels. Histograms have two, because each has dozens of series.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::distribution::{Distribution, Latency};
use super::targets::Outcome;
use super::traffic::{Counts, Group, Names, Traffic, sum_by};

/// The bounds that a tenant's TTFT has, in seconds.
const TENANT_TTFT_BOUNDS: RangeInclusive<f64> = 0.025..=120.0;

/// Registers the metrics.
pub(super) fn register(registry: &mut Registry, traffic: &Arc<Traffic>) {
    let mut add = |name: &str, help: &str, kind: Kind| {
        let traffic = Arc::clone(traffic);
        registry.register(name, help, Series { traffic, kind });
    };
    add(
        "ttft_seconds",
        "Time from a request's arrival to the first token of a streamed response",
        Kind::ByPool(Latency::Ttft),
    );
    add(
        "tpot_seconds",
        "Mean time for each output token after the first, of a complete streamed response",
        Kind::ByPool(Latency::Tpot),
    );
    add(
        "response_seconds",
        "Time from a request's arrival to the end of its complete response",
        Kind::ByPool(Latency::Duration),
    );
    add(
        "tenant_ttft_seconds",
        "Time to the first token, by tenant",
        Kind::ByTenant(Latency::Ttft),
    );
    add(
        "tenant_tpot_seconds",
        "Time for each later token, by tenant; only sum and count",
        Kind::ByTenant(Latency::Tpot),
    );
    add(
        "tenant_response_seconds",
        "Time to the end of the response, by tenant; only sum and count",
        Kind::ByTenant(Latency::Duration),
    );
    add(
        "target_requests",
        "Requests with a TTFT or TPOT SLO: in_time, late_first_token, slow_response, unserved",
        Kind::Outcomes,
    );
    add(
        "finished_requests",
        "Requests that have ended in any way",
        Kind::Counter(|counts| counts.requests),
    );
    add(
        "failed_requests",
        "Requests that got status 429 or 5xx, or whose response broke off",
        Kind::Counter(|counts| counts.failed),
    );
    add(
        "invalid_requests",
        "Requests that got a status from 400 to 498 other than 429, such as for a prompt that is too long",
        Kind::Counter(|counts| counts.invalid),
    );
    add(
        "input_tokens",
        "Prompt tokens of requests that an engine has completed or begun to answer",
        Kind::Counter(|counts| counts.input_tokens),
    );
    add(
        "output_tokens",
        "Output tokens, also of responses that ended early",
        Kind::Counter(|counts| counts.output_tokens),
    );
    add(
        "batch_class",
        "1 for each class that is meant to wait: its priority is below 0, or its target_ttft_ms is 0",
        Kind::BatchClasses,
    );
    add(
        "ttft_slo_seconds",
        "The TTFT SLO of a class's last request; the strictest of all tenants",
        Kind::TtftSlos,
    );
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Counter(fn(&Counts) -> u64),
    Outcomes,
    ByPool(Latency),
    ByTenant(Latency),
    BatchClasses,
    TtftSlos,
}

/// The series of one metric.
struct Series {
    traffic: Arc<Traffic>,
    kind: Kind,
}

impl fmt::Debug for Series {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.kind.fmt(formatter)
    }
}

impl EncodeMetric for Series {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let groups = self.traffic.groups();
        let mut existing = groups.iter().filter(|group| !group.names().is_deleted());
        let encoder = &mut encoder;
        match self.kind {
            Kind::Counter(value_of) => existing.try_for_each(|group| {
                let value = value_of(&group.counts());
                counter(encoder, labels("", group.names()), value)
            }),
            Kind::Outcomes => existing.try_for_each(|group| outcomes(encoder, group)),
            Kind::ByPool(latency) => {
                let mut sums = sum_by(&groups, latency, |names| Some(Names { tenant: "", ..names }));
                // These metrics exist before the first request.
                if sums.is_empty() {
                    sums.insert(Names::default(), Distribution::default());
                }
                sums.iter()
                    .try_for_each(|(names, sum)| histogram(encoder, *names, sum, &sum.buckets(latency, |_| true)))
            }
            Kind::ByTenant(latency) => {
                let sums = sum_by(&groups, latency, |names| {
                    (!names.tenant.is_empty()).then_some(Names { pool: "", ..names })
                });
                let is_kept = |bound: f64| latency == Latency::Ttft && TENANT_TTFT_BOUNDS.contains(&bound);
                sums.iter()
                    .try_for_each(|(names, sum)| histogram(encoder, *names, sum, &sum.buckets(latency, is_kept)))
            }
            Kind::TtftSlos => ttft_slos(encoder, &groups),
            Kind::BatchClasses => {
                let batch = groups.iter().filter(|group| group.is_batch());
                let classes: BTreeSet<&str> = batch.map(|group| group.names().class).collect();
                classes
                    .into_iter()
                    .try_for_each(|class| encoder.encode_family(&[("class", class)])?.encode_gauge(&1_i64))
            }
        }
    }

    fn metric_type(&self) -> MetricType {
        match self.kind {
            Kind::Counter(_) | Kind::Outcomes => MetricType::Counter,
            Kind::ByPool(_) | Kind::ByTenant(_) => MetricType::Histogram,
            Kind::BatchClasses | Kind::TtftSlos => MetricType::Gauge,
        }
    }
}

type Labels<'a> = Vec<(&'static str, &'a str)>;

/// Leaves out empty labels, as Prometheus does.
fn labels<'a>(outcome: &'static str, names: Names<'a>) -> Labels<'a> {
    let all = [
        ("outcome", outcome),
        ("pool", names.pool),
        ("class", names.class),
        ("tenant", names.tenant),
    ];
    all.into_iter().filter(|(_, value)| !value.is_empty()).collect()
}

/// All outcomes of a group exist together. Otherwise a share of 0 would be no value at all.
fn outcomes(encoder: &mut MetricEncoder<'_>, group: &Group) -> fmt::Result {
    let counts = group.counts().outcomes;
    if counts == [0; 4] {
        return Ok(());
    }
    let mut all = Outcome::ALL.into_iter().zip(counts);
    all.try_for_each(|(outcome, count)| counter(encoder, labels(outcome.as_str(), group.names()), count))
}

fn ttft_slos(encoder: &mut MetricEncoder<'_>, groups: &[Arc<Group>]) -> fmt::Result {
    // The tenants of a pool and class are adjacent.
    for same in groups.chunk_by(|a, b| (a.names().pool, a.names().class) == (b.names().pool, b.names().class)) {
        if let Some(slo) = same.iter().filter_map(|group| group.counts().ttft_slo).min() {
            let labels = labels(
                "",
                Names {
                    tenant: "",
                    ..same[0].names()
                },
            );
            encoder.encode_family(&labels)?.encode_gauge(&slo.as_secs_f64())?;
        }
    }
    Ok(())
}

fn counter(encoder: &mut MetricEncoder<'_>, labels: Labels<'_>, value: u64) -> fmt::Result {
    encoder
        .encode_family(&labels)?
        .encode_counter::<NoLabelSet, _, u64>(&value, None)
}

fn histogram(
    encoder: &mut MetricEncoder<'_>,
    names: Names<'_>,
    sum: &Distribution,
    buckets: &[(f64, u64)],
) -> fmt::Result {
    encoder
        .encode_family(&labels("", names))?
        .encode_histogram::<NoLabelSet>(sum.sum_seconds, sum.count(), buckets, None)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::metrics::{Metrics, PoolLabel};

    fn serve(metrics: &Metrics, [pool, class, tenant]: [&str; 3]) {
        metrics.savings.account(pool, tenant);
        let group = metrics.traffic.group(Names { pool, class, tenant }, class == "batch");
        let mut counts = group.counts();
        counts.judge(Outcome::InTime);
        counts.ttft_slo = Some(Duration::from_secs(2));
        for latency in [Latency::Ttft, Latency::Tpot, Latency::Duration] {
            counts.observe(latency, Duration::from_millis(30));
        }
    }

    fn series(metrics: &Metrics) -> Vec<String> {
        let page = metrics.registry.encode();
        let lines = page.lines().filter(|line| !line.starts_with('#'));
        lines.map(str::to_owned).collect()
    }

    /// `docs/metrics.md` states these numbers.
    #[test]
    fn series_of_50_models_and_200_tenants_are_as_documented() {
        let thousands = |models_each: usize| {
            let metrics = Metrics::new();
            for tenant in 0..200 {
                let class = ["chat", "batch"][tenant / 100];
                for model in tenant..tenant + models_each {
                    serve(&metrics, [&format!("m{}", model % 50), class, &format!("t{tenant}")]);
                }
            }
            (series(&metrics).len() + 500) / 1_000
        };
        assert_eq!([thousands(3), thousands(50)], [41, 182]);
    }

    #[test]
    fn empty_labels_are_left_out_and_others_escaped_once() {
        let metrics = Metrics::new();
        assert!(series(&metrics).contains(&"cairn_router_ttft_seconds_count 0".to_owned()));
        serve(&metrics, ["a\"b", "", ""]);
        serve(&metrics, ["m", "batch", "t"]);
        metrics.no_engine.get_or_create(&PoolLabel::of("a\"b")).inc();
        let all = series(&metrics);
        for line in [
            r#"cairn_router_ttft_seconds_count{pool="a\"b"} 1"#,
            r#"cairn_router_no_engine_total{pool="a\"b"} 1"#,
            r#"cairn_router_target_requests_total{outcome="unserved",pool="m",class="batch",tenant="t"} 0"#,
            r#"cairn_router_tenant_tpot_seconds_bucket{le="+Inf",class="batch",tenant="t"} 1"#,
            r#"cairn_router_batch_class{class="batch"} 1"#,
        ] {
            assert!(all.iter().any(|found| found == line), "{line}");
        }
    }
}
