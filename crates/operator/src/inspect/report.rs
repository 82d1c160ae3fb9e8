//! `cairn report`: what caches saved, why tokens were computed, and the work and latency of each model, class and tenant.

mod cells;
mod keys;
mod peers;
mod prometheus;
mod savings;
mod traffic;

use std::collections::BTreeMap;
use std::str::FromStr;

use anyhow::Context;
use cairn_cli::http::base_url;
use cairn_cli::{block_on, output};
use clap::Args;
use serde_json::json;

use self::cells::duration;
use self::keys::KeyUses;
use self::prometheus::Prometheus;
use self::savings::{Savings, Tiers, print_comparison, print_tiers};
use self::traffic::Traffic;
use super::access::{AccessArgs, Routers, tls_access};

/// Arguments of `cairn report`.
#[derive(Args, Debug)]
pub struct ReportArgs {
    /// Base URL of any router, which names the others [default: http://127.0.0.1:8080]; repeat for more. The routers' numbers
    /// are added.
    #[arg(long, value_name = "URL", env = "CAIRN_ROUTER", value_delimiter = ',')]
    router: Vec<String>,
    /// Base URL of a Prometheus server that scrapes the routers, such as http://127.0.0.1:9090. Prometheus is then
    /// queried instead of the routers.
    #[arg(long, value_name = "URL")]
    prometheus: Option<String>,
    /// Period of the report, such as 30m or 7d [default: since the start of each router; with --prometheus 24h]. Routers know
    /// the savings of the last seven days, to ten minutes exactly, and the latency of the last minutes or since their start.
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
/// Routers that have started within this number of seconds count as equally old.
const START_SPREAD_S: u64 = 60;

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

/// The figures of all routers together.
#[derive(Default)]
struct Report {
    savings: Savings,
    tiers: Vec<Tiers>,
    traffic: Traffic,
    keys: KeyUses,
    /// Where the savings and the traffic are from.
    source: String,
    traffic_source: String,
    missing_routers: Vec<String>,
    /// What else the figures lack, in sentences.
    gaps: Vec<String>,
}

/// Runs the command.
pub fn run(args: ReportArgs) -> anyhow::Result<()> {
    let report = match &args.prometheus {
        Some(url) => block_on(from_prometheus(&args, url))?,
        None => block_on(from_routers(&args))?,
    };
    let savings = &report.savings;
    let comparison = savings.compare(&report.tiers);
    if args.json {
        let report = json!({
            "seconds": savings.seconds,
            "accounts": savings.accounts,
            "tiers": report.tiers,
            "peers": savings.peers,
            "traffic": report.traffic.to_json(),
            "keys": report.keys.to_json(),
            "engines": savings.engines,
            "comparison": comparison,
            "missing_routers": report.missing_routers,
            "gaps": report.gaps,
        });
        output::line(report.to_string());
        return Ok(());
    }
    output::line(format!("{}, {}", duration(savings.seconds as f64), report.source));
    report.gaps.iter().for_each(output::line);
    output::line("");
    savings.print_accounts();
    print_tiers(&report.tiers);
    peers::print(&savings.peers);
    savings.print_causes();
    print_comparison(&comparison);
    if !report.traffic.by_pool.is_empty() {
        let period = duration(report.traffic.seconds as f64);
        output::line(format!("\nWork and latency of {period}, {}", report.traffic_source));
        report.traffic.print();
    }
    report.keys.print();
    Ok(())
}

async fn from_prometheus(args: &ReportArgs, url: &str) -> anyhow::Result<Report> {
    let security = args.access.security()?;
    let url = base_url("--prometheus", url)?;
    let server = Prometheus {
        url: &url,
        // The operators' token is for routers only.
        access: tls_access(&security),
        seconds: args.since.unwrap_or(DAY).0,
    };
    let savings = server.savings().await?;
    let mut traffic = server.traffic().await?;
    traffic.seconds = savings.seconds;

    let source = format!("by the Prometheus server {url}");
    let gap = (savings.seconds < server.seconds).then(|| {
        let known = duration(savings.seconds as f64);
        format!("The server has requests only of the last {known}.")
    });
    Ok(Report {
        tiers: savings.tiers(&server.tiers().await?),
        savings,
        traffic,
        gaps: Vec::from_iter(gap),
        traffic_source: source.clone(),
        source,
        ..Report::default()
    })
}

async fn from_routers(args: &ReportArgs) -> anyhow::Result<Report> {
    let mut report = Report::default();
    let mut routers = Routers::find(&args.access, &args.router).await?;
    let query = args.since.map(|since| format!("?since_s={}", since.0));
    let path = format!("savings{}", query.unwrap_or_default());
    let mut periods = Vec::new();
    for (url, page) in routers.read(&args.access, &path).await? {
        let one: Savings = serde_json::from_value(page)
            .with_context(|| format!("{url} returned an unknown format; use the `cairn` of the router's version"))?;
        periods.push((url, one.seconds));
        report.savings.add(one);
    }
    routers.warn();
    report.tiers = report.savings.tiers(&BTreeMap::new());
    report.missing_routers = routers.missing.iter().map(|one| one.place().to_owned()).collect();
    let (coverage, seconds) = (routers.coverage(), report.savings.seconds);
    report.source = match args.since {
        None => format!("since the start, by {coverage}"),
        Some(since) if seconds + ROUTER_STEP_S >= since.0 => format!("by {coverage}"),
        Some(_) => format!("by {coverage}; earlier requests are unknown"),
    };
    if !report.missing_routers.is_empty() {
        report.source += &format!(", without the requests of {}", report.missing_routers.join(", "));
    }
    let tolerance_s = args.since.map_or(START_SPREAD_S, |_| ROUTER_STEP_S);
    for (url, own) in periods.into_iter().filter(|(_, own)| own + tolerance_s < seconds) {
        let gap = format!("The router {url} knows only the last {}.", duration(own as f64));
        report.gaps.push(gap);
    }
    let doubts = routers.doubts.iter();
    let doubts = doubts.map(|doubt| format!("Routers that --router doesn't name are missing, because {doubt}."));
    report.gaps.extend(doubts);

    let is_recent = args.since.is_some_and(|since| since.0 <= ROUTER_STEP_S);
    let path = if is_recent { "traffic" } else { "traffic?total=1" };
    for (url, page) in routers.read(&args.access, path).await? {
        let added = report.traffic.add(page);
        added.with_context(|| format!("{url} returned an unknown format; use the `cairn` of the router's version"))?;
    }
    report.traffic_source = format!("by {}", routers.coverage());
    let lacking = routers.missing.iter().map(|one| one.place().to_owned());
    for place in lacking.filter(|place| !report.missing_routers.contains(place)) {
        let gap = format!("Work and latency lack the router {place}, which has failed.");
        report.gaps.push(gap);
    }

    // A key may be in use at any router, so a part of the list would mislead.
    match routers.read(&args.access, "keys").await {
        Ok(pages) if routers.missing.is_empty() => pages.iter().for_each(|(_, page)| report.keys.add(&page["keys"])),
        Ok(pages) if pages.iter().any(|(_, page)| page["keys"] != json!([])) => {
            report
                .gaps
                .push("The use of keys is unknown, because not every router has told it.".to_owned());
        }
        Ok(_) | Err(_) => {}
    }
    Ok(report)
}
