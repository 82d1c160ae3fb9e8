//! Reads a report's figures from a Prometheus server.

use std::collections::BTreeMap;

use anyhow::{Context, bail};
use bytes::Bytes;
use cairn_cli::http::{Access, request_json};
use http::Method;
use serde_json::Value;
use url::form_urlencoded::Serializer;

use super::savings::{Account, Computed, Engines, Savings};
use super::traffic::{Bucket, Row, Table, Traffic};

/// A metric, and the field that it fills.
type Field<T> = (&'static str, fn(&mut T) -> &mut f64);

const OF_ACCOUNTS: [Field<Account>; 7] = [
    ("served_requests_total", |account| &mut account.requests),
    ("served_prompt_tokens_total", |account| &mut account.prompt_tokens),
    ("saved_tokens_total", |account| &mut account.saved_tokens),
    ("assumed_saved_tokens_total", |account| &mut account.assumed_tokens),
    ("saved_prefill_seconds_total", |account| &mut account.saved_seconds),
    ("spent_prefill_seconds_total", |account| &mut account.prefill_seconds),
    ("output_tokens_total", |account| &mut account.output_tokens),
];

const OF_CAUSES: [Field<Computed>; 2] = [
    ("computed_prompt_tokens_total", |cause| &mut cause.tokens),
    ("computed_prefill_seconds_total", |cause| &mut cause.seconds),
];

const OF_ENGINES: [Field<Engines>; 2] = [
    ("engine_queried_tokens_total", |engines| &mut engines.queried_tokens),
    ("engine_cached_tokens_total", |engines| &mut engines.cached_tokens),
];

const OF_TRAFFIC: [Field<Row>; 7] = [
    ("finished_requests_total", |row| &mut row.requests),
    ("failed_requests_total", |row| &mut row.failed),
    ("invalid_requests_total", |row| &mut row.invalid),
    ("input_tokens_total", |row| &mut row.input_tokens),
    ("output_tokens_total", |row| &mut row.output_tokens),
    ("target_requests_total", |row| &mut row.slo_requests),
    (r#"target_requests_total{outcome="in_time"}"#, |row| &mut row.slo_met),
];

/// A search for the first sample divides its period into this many steps. Prometheus holds a sample of each series for each step.
const SEARCH_STEPS: u64 = 200;

/// A server, and the period of its queries.
pub(super) struct Prometheus<'a> {
    pub url: &'a str,
    pub access: Access<'a>,
    pub seconds: u64,
    /// The end of the period; `None` for the server's present time.
    pub until: Option<chrono::DateTime<chrono::Utc>>,
}

impl Prometheus<'_> {
    pub(super) async fn savings(&self) -> anyhow::Result<Savings> {
        let mut accounts = self.rows("sum", ["pool", "tenant"], &OF_ACCOUNTS).await?;
        if accounts.is_empty() {
            bail!(
                "{} has no data of Cairn's routers for this period; check that it scrapes their /metrics, or leave out \
                 --prometheus to read the metrics of the routers themselves",
                self.url
            );
        }
        for ([pool, tenant, cause], computed) in self.rows("sum", ["pool", "tenant", "cause"], &OF_CAUSES).await? {
            let computed = (computed.tokens >= 0.5).then_some(Computed { cause, ..computed });
            accounts.entry([pool, tenant]).or_default().computed.extend(computed);
        }
        let accounts = accounts.into_iter().map(|([pool, tenant], account)| Account {
            pool,
            tenant,
            ..account
        });
        // Every router counts all engines.
        let engines = self.rows("max", ["pool"], &OF_ENGINES).await?.into_iter();
        Ok(Savings {
            seconds: self.known_seconds().await?,
            accounts: accounts.collect(),
            engines: engines.map(|([pool], engines)| Engines { pool, ..engines }).collect(),
            peers: Vec::new(),
        })
    }

    /// The part of the period that follows the first sample of a request, in seconds.
    async fn known_seconds(&self) -> anyhow::Result<u64> {
        let mut seconds = self.seconds;
        let mut age = None;
        // Each search has finer steps than the last. A search finds nothing if all samples follow its last step.
        for _ in 0..3 {
            let step = (seconds / SEARCH_STEPS).max(1);
            let times = format!("timestamp(count(last_over_time(cairn_router_served_requests_total[{step}s])))");
            let query = format!("time() - min_over_time({times}[{seconds}s:{step}s])");
            age = self
                .query([], &query)
                .await?
                .first()
                .map(|(_, age)| age.ceil() as u64)
                .or(age);
            let known = age.unwrap_or(0).saturating_add(step);
            if known >= seconds {
                break;
            }
            seconds = known;
        }
        Ok(age
            .filter(|_| seconds < self.seconds)
            .map_or(self.seconds, |age| age + 1))
    }

    /// The saved tokens by pool and tier.
    pub(super) async fn tiers(&self) -> anyhow::Result<BTreeMap<String, BTreeMap<String, f64>>> {
        let mut pools = BTreeMap::<String, BTreeMap<String, f64>>::new();
        for ([pool, tier], tokens) in self
            .increase("sum", ["pool", "tier"], "saved_tier_tokens_total")
            .await?
        {
            pools.entry(pool).or_default().insert(tier, tokens);
        }
        Ok(pools)
    }

    pub(super) async fn traffic(&self) -> anyhow::Result<Traffic> {
        let mut by_tenant = self.table("tenant", "tenant_ttft_seconds_bucket", None).await?;
        by_tenant.retain(|(tenant, _), _| !tenant.is_empty());
        let by_pool = self.table("pool", "ttft_seconds_bucket", Some("tpot_seconds_bucket"));
        Ok(Traffic {
            seconds: self.seconds,
            by_pool: by_pool.await?,
            by_tenant,
        })
    }

    /// The rows by one label and by class, with the buckets of these histograms.
    async fn table(&self, label: &str, ttft: &str, tpot: Option<&str>) -> anyhow::Result<Table> {
        let mut rows = self.rows("sum", [label, "class"], &OF_TRAFFIC).await?;
        // A series stays after its last request.
        rows.retain(|_, row| row.requests > 0.0);
        let mut ttft = self.buckets(label, ttft).await?;
        let mut tpot = match tpot {
            Some(metric) => self.buckets(label, metric).await?,
            None => BTreeMap::new(),
        };
        let rows = rows.into_iter().map(|(key, mut row)| {
            row.ttft_buckets = ttft.remove(&key).unwrap_or_default();
            row.tpot_buckets = tpot.remove(&key).unwrap_or_default();
            (key.into(), row)
        });
        Ok(rows.collect())
    }

    async fn buckets(&self, label: &str, metric: &str) -> anyhow::Result<BTreeMap<[String; 2], Vec<Bucket>>> {
        let mut cumulative = BTreeMap::<[String; 2], Vec<(f64, f64)>>::new();
        for ([name, class, bound], count) in self.increase("sum", [label, "class", "le"], metric).await? {
            let bucket = bound.parse::<f64>().ok().map(|seconds| (seconds * 1e3, count));
            cumulative.entry([name, class]).or_default().extend(bucket);
        }
        Ok(cumulative.into_iter().map(|(key, all)| (key, separate(all))).collect())
    }

    /// One value of `T` for each set of labels.
    async fn rows<T: Default, const N: usize>(
        &self,
        operator: &str,
        labels: [&str; N],
        fields: &[Field<T>],
    ) -> anyhow::Result<BTreeMap<[String; N], T>> {
        let mut rows = BTreeMap::new();
        for (metric, field) in fields {
            for (key, value) in self.increase(operator, labels, metric).await? {
                *field(rows.entry(key).or_default()) = value;
            }
        }
        Ok(rows)
    }

    /// The increase of a router's counter, by the values of the `labels`.
    async fn increase<const N: usize>(
        &self,
        operator: &str,
        labels: [&str; N],
        metric: &str,
    ) -> anyhow::Result<Vec<([String; N], f64)>> {
        let (by, seconds) = (labels.join(", "), self.seconds);
        let query = format!("{operator} by ({by}) (increase(cairn_router_{metric}[{seconds}s]))");
        self.query(labels, &query).await
    }

    /// The result of a query, by the values of the `labels`.
    async fn query<const N: usize>(&self, labels: [&str; N], query: &str) -> anyhow::Result<Vec<([String; N], f64)>> {
        let query = Serializer::new(String::new())
            .append_pair("query", query)
            .extend_pairs(self.until.map(|end| ("time", end.timestamp().to_string())))
            .finish();
        let url = format!("{}/api/v1/query?{query}", self.url);
        let response = request_json(Method::GET, &url, self.access, Bytes::new())
            .await
            .context("the Prometheus server can't be queried")?;
        let Some(rows) = response.pointer("/data/result").and_then(Value::as_array) else {
            bail!("{url} has no result; is it a Prometheus server?");
        };
        let rows = rows.iter().filter_map(|row| {
            let value: f64 = row["value"][1].as_str()?.parse().ok()?;
            let key = labels.map(|name| row["metric"][name].as_str().unwrap_or_default().to_owned());
            Some((key, value))
        });
        Ok(rows.collect())
    }
}

/// Turns upper bounds with cumulative counts into buckets.
fn separate(mut cumulative: Vec<(f64, f64)>) -> Vec<Bucket> {
    cumulative.sort_by(|a, b| a.0.total_cmp(&b.0));
    let (mut lower, mut below) = (0.0, 0.0);
    let buckets = cumulative.into_iter().map(|(upper, count)| {
        let bucket = (lower, upper.is_finite().then_some(upper), (count - below).max(0.0));
        (lower, below) = (upper, count.max(below));
        bucket
    });
    buckets.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cumulative_counts_in_any_order_become_buckets() {
        let buckets = separate(vec![("+Inf".parse().unwrap(), 7.0), (20.0, 5.0), (10.0, 2.0)]);
        assert_eq!(
            buckets,
            [(0.0, Some(10.0), 2.0), (10.0, Some(20.0), 3.0), (20.0, None, 2.0)]
        );
    }
}
