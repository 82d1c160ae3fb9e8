//! `cairn report`: prompt tokens and prefill time that caches saved, by pool and tenant, compared with the engines' own
//! counters.

use std::collections::BTreeMap;
use std::str::FromStr;

use anyhow::{Context, bail};
use bytes::Bytes;
use cairn_cli::block_on;
use cairn_cli::http::{Access, base_url, request_json};
use cairn_cli::output;
use clap::Args;
use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use url::form_urlencoded::Serializer;

use super::access::AccessArgs;

/// Arguments of `cairn report`.
#[derive(Args, Debug)]
pub struct ReportArgs {
    /// Base URL of a router [default: http://127.0.0.1:8080]; repeat for more. The routers' numbers are added.
    #[arg(long, value_name = "URL", env = "CAIRN_ROUTER", value_delimiter = ',')]
    router: Vec<String>,
    /// Base URL of a Prometheus server that scrapes the routers, such as http://127.0.0.1:9090. Prometheus is then
    /// queried instead of the routers.
    #[arg(long, value_name = "URL")]
    prometheus: Option<String>,
    /// Period of the report, such as 30m or 7d [default: since the start of each router; with --prometheus 24h]. Routers know
    /// the last seven days, to ten minutes exactly.
    #[arg(long, value_name = "TIME")]
    since: Option<Period>,
    #[command(flatten)]
    access: AccessArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// A period in seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Period(u64);

/// The period of a report from Prometheus that names none.
const DAY: Period = Period(86_400);
/// Seconds to which routers know the start of a period.
const ROUTER_STEP_S: u64 = 600;

impl FromStr for Period {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const UNITS: [(char, u64); 5] = [('s', 1), ('m', 60), ('h', 3_600), ('d', 86_400), ('w', 604_800)];
        let seconds = UNITS.iter().find_map(|(unit, seconds)| {
            let count: u64 = text.strip_suffix(*unit)?.parse().ok()?;
            count.checked_mul(*seconds).filter(|seconds| *seconds > 0)
        });
        seconds
            .map(Self)
            .ok_or_else(|| "write a number and s, m, h, d or w, such as 24h".to_owned())
    }
}

/// The cache savings of one tenant's requests to one pool.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Account {
    pool: String,
    tenant: String,
    requests: f64,
    prompt_tokens: f64,
    saved_tokens: f64,
    assumed_tokens: f64,
    saved_seconds: f64,
    prefill_seconds: f64,
}

/// The engines' own counters of one pool.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Engines {
    pool: String,
    queried_tokens: f64,
    cached_tokens: f64,
}

/// The response of a router, and the sum of several.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Savings {
    seconds: u64,
    accounts: Vec<Account>,
    engines: Vec<Engines>,
}

/// Runs the command.
pub fn run(args: ReportArgs) -> anyhow::Result<()> {
    let mut missing_routers = Vec::new();
    let (savings, source) = match &args.prometheus {
        Some(url) => {
            let security = args.access.security()?;
            let access = Access {
                // The operators' token is for routers only.
                token: None,
                api_key: None,
                tls_ca_file: security.tls_ca_file.as_deref(),
                tls_cert_and_key_file: security.tls_cert_file.as_deref().zip(security.tls_key_file.as_deref()),
            };
            let url = base_url("--prometheus", url)?;
            let found = block_on(from_prometheus(&url, args.since.unwrap_or(DAY), access))?;
            (found, format!("by the Prometheus server {url}"))
        }
        None => {
            let routers = block_on(args.access.live_routers(&args.router))?;
            missing_routers.extend(routers.down.into_iter().map(|(url, _)| url));
            let found = block_on(from_routers(&routers.up, args.since, &args.access))?;
            let source = match args.since {
                None => "since the start of the routers",
                Some(since) if found.seconds + ROUTER_STEP_S >= since.0 => "by the routers",
                Some(_) => "by the routers, which know no earlier requests",
            };
            match missing_routers.join(", ").as_str() {
                "" => (found, source.to_owned()),
                missing => (found, format!("{source}, without the requests of {missing}")),
            }
        }
    };
    let comparison = compare(&savings);
    if args.json {
        let report = json!({
            "seconds": savings.seconds,
            "accounts": savings.accounts,
            "engines": savings.engines,
            "comparison": comparison,
            "missing_routers": missing_routers,
        });
        output::line(report.to_string());
    } else {
        print(&savings, &comparison, &source);
    }
    Ok(())
}

/// Adds the numbers of all routers. Each router knows the counters of all engines, and the longest-running router has
/// seen the most.
async fn from_routers(routers: &[String], since: Option<Period>, access: &AccessArgs) -> anyhow::Result<Savings> {
    let query = since.map_or_else(String::new, |since| format!("?since_s={}", since.0));
    let mut total = Savings::default();
    for router in routers {
        let url = format!("{router}/cairn/savings{query}");
        let value = access.request(Method::GET, &url, Bytes::new()).await?;
        let one: Savings = serde_json::from_value(value)
            .with_context(|| format!("{url} returned an unknown format; use the `cairn` of the router's version"))?;
        for account in one.accounts {
            let is_it = |known: &&mut Account| known.pool == account.pool && known.tenant == account.tenant;
            match total.accounts.iter_mut().find(is_it) {
                None => total.accounts.push(account),
                Some(known) => known.add(&account),
            }
        }
        if one.seconds >= total.seconds {
            total.seconds = one.seconds;
            total.engines = one.engines;
        }
    }
    total
        .accounts
        .sort_by(|a, b| (&a.pool, &a.tenant).cmp(&(&b.pool, &b.tenant)));
    Ok(total)
}

impl Account {
    fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.prompt_tokens += other.prompt_tokens;
        self.saved_tokens += other.saved_tokens;
        self.assumed_tokens += other.assumed_tokens;
        self.saved_seconds += other.saved_seconds;
        self.prefill_seconds += other.prefill_seconds;
    }
}

/// A field of an account that a metric fills.
type Field = fn(&mut Account) -> &mut f64;

const METRICS: [(&str, Field); 6] = [
    ("served_requests", |account| &mut account.requests),
    ("served_prompt_tokens", |account| &mut account.prompt_tokens),
    ("saved_tokens", |account| &mut account.saved_tokens),
    ("assumed_saved_tokens", |account| &mut account.assumed_tokens),
    ("saved_prefill_seconds", |account| &mut account.saved_seconds),
    ("spent_prefill_seconds", |account| &mut account.prefill_seconds),
];

async fn from_prometheus(url: &str, since: Period, access: Access<'_>) -> anyhow::Result<Savings> {
    let mut accounts: BTreeMap<(String, String), Account> = BTreeMap::new();
    for (metric, field) in METRICS {
        let by = "sum by (pool, tenant)";
        for (labels, value) in increase(url, by, metric, since, access).await? {
            let label = |name: &str| labels[name].as_str().unwrap_or_default().to_owned();
            let (pool, tenant) = (label("pool"), label("tenant"));
            let account = accounts
                .entry((pool.clone(), tenant.clone()))
                .or_insert_with(|| Account {
                    pool,
                    tenant,
                    ..Account::default()
                });
            *field(account) = value;
        }
    }
    if accounts.is_empty() {
        bail!(
            "{url} has no data of Cairn's routers for this period; check that it scrapes their /metrics, or leave out \
             --prometheus to read the metrics of the routers themselves"
        );
    }
    let mut engines: BTreeMap<String, Engines> = BTreeMap::new();
    for (metric, is_cached) in [("engine_queried_tokens", false), ("engine_cached_tokens", true)] {
        // Every router counts all engines.
        for (labels, value) in increase(url, "max by (pool)", metric, since, access).await? {
            let pool = labels["pool"].as_str().unwrap_or_default().to_owned();
            let counters = engines.entry(pool.clone()).or_default();
            counters.pool = pool;
            match is_cached {
                true => counters.cached_tokens = value,
                false => counters.queried_tokens = value,
            }
        }
    }
    Ok(Savings {
        seconds: since.0,
        accounts: accounts.into_values().collect(),
        engines: engines.into_values().collect(),
    })
}

/// The increase of a router's counter, with the labels of each row.
async fn increase(
    url: &str,
    by: &str,
    metric: &str,
    since: Period,
    access: Access<'_>,
) -> anyhow::Result<Vec<(Value, f64)>> {
    let query = format!("{by} (increase(cairn_router_{metric}_total[{}s]))", since.0);
    let query = Serializer::new(String::new()).append_pair("query", &query).finish();
    let url = format!("{url}/api/v1/query?{query}");
    let mut response = request_json(Method::GET, &url, access, Bytes::new())
        .await
        .context("the Prometheus server can't be queried")?;
    let Some(rows) = response.pointer_mut("/data/result").and_then(Value::as_array_mut) else {
        bail!("{url} has no result; is it a Prometheus server?");
    };
    let rows = rows.iter_mut().filter_map(|row| {
        let value: f64 = row["value"][1].as_str()?.parse().ok()?;
        Some((row["metric"].take(), value))
    });
    Ok(rows.collect())
}

/// Cached tokens of one pool, as counted by routers and by engines.
#[derive(Debug, Serialize)]
struct Comparison {
    pool: String,
    by_routers: f64,
    by_engines: f64,
    /// The engines' count minus the routers' count.
    difference: f64,
}

fn compare(savings: &Savings) -> Vec<Comparison> {
    let engines = savings.engines.iter();
    let compared = engines.map(|engines| {
        let accounts = savings.accounts.iter().filter(|account| account.pool == engines.pool);
        let by_routers: f64 = accounts.map(|account| account.saved_tokens).sum();
        Comparison {
            pool: engines.pool.clone(),
            by_routers,
            by_engines: engines.cached_tokens,
            difference: engines.cached_tokens - by_routers,
        }
    });
    compared.collect()
}

fn print(savings: &Savings, comparison: &[Comparison], source: &str) {
    output::line(format!("{}, {source}", duration(savings.seconds as f64)));
    output::line("");
    let head = [
        "POOL",
        "TENANT",
        "REQUESTS",
        "PROMPT TOKENS",
        "SAVED TOKENS",
        "SAVED",
        "SAVED PREFILL",
        "SPENT PREFILL",
    ];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    let mut total = Account {
        pool: "all".to_owned(),
        ..Account::default()
    };
    for account in &savings.accounts {
        rows.push(row(account));
        total.add(account);
    }
    if savings.accounts.len() > 1 {
        rows.push(row(&total));
    }
    output::table(&rows);
    if savings.accounts.is_empty() {
        output::line("No request has been served yet.");
    }
    if total.assumed_tokens >= 1.0 {
        output::line(format!(
            "{} of the saved tokens are predicted: their engines don't report cached tokens (vLLM: \
             --enable-prompt-tokens-details)",
            count(total.assumed_tokens)
        ));
    }
    output::line("");
    if comparison.is_empty() {
        output::line("No agent has reported the engines' own counters yet.");
        return;
    }
    let mut rows = vec![
        ["POOL", "CACHED TOKENS BY ROUTERS", "BY ENGINES", "DIFFERENCE"]
            .map(str::to_owned)
            .to_vec(),
    ];
    rows.extend(comparison.iter().map(|pool| {
        vec![
            pool.pool.clone(),
            count(pool.by_routers),
            count(pool.by_engines),
            format!(
                "{} ({})",
                count(pool.difference),
                share(pool.difference, pool.by_engines)
            ),
        ]
    }));
    output::table(&rows);
}

fn row(account: &Account) -> Vec<String> {
    let tenant = if account.tenant.is_empty() {
        "-"
    } else {
        &account.tenant
    };
    vec![
        account.pool.clone(),
        tenant.to_owned(),
        count(account.requests),
        count(account.prompt_tokens),
        count(account.saved_tokens),
        share(account.saved_tokens, account.prompt_tokens),
        duration(account.saved_seconds),
        duration(account.prefill_seconds),
    ]
}

/// A number with separated thousands.
fn count(number: f64) -> String {
    let digits = format!("{:.0}", number.abs());
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    if number <= -0.5 { format!("-{text}") } else { text }
}

fn share(part: f64, whole: f64) -> String {
    if whole > 0.0 {
        format!("{:.1} %", 100.0 * part / whole)
    } else {
        "-".to_owned()
    }
}

fn duration(seconds: f64) -> String {
    let whole = seconds as u64;
    match whole {
        0..60 => format!("{seconds:.1} s"),
        60..3_600 => format!("{} min {} s", whole / 60, whole % 60),
        _ => format!("{} h {} min", whole / 3_600, whole % 3_600 / 60),
    }
}
