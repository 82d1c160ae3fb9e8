//! `cairn report`: what caches saved, why tokens were computed, and the work and latency of each model, class and tenant.

mod cells;
mod keys;
mod peers;
mod prometheus;
mod savings;
mod traffic;

use std::collections::BTreeMap;

use anyhow::ensure;
use cairn_cli::http::base_url;
use cairn_cli::{block_on, output};
use cairn_router::pages::keys::Keys;
use cairn_router::pages::routers::GoneRouter;
use cairn_router::pages::savings as page;
use clap::Args;
use serde_json::json;

use self::cells::duration;
use self::keys::KeyUses;
use self::prometheus::Prometheus;
use self::savings::{Savings, Tiers, print_comparison, print_tiers};
use self::traffic::Traffic;
use super::access::{AccessArgs, Routers, tls_access};
use crate::period::{Moment, Period};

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
    /// Beginning of the report: a time ago such as 30m or 7d, or a local time such as 2027-01-01 or 'yesterday 14:00' [default:
    /// the start of each router; with --prometheus 24h before the end]. Routers know the savings of the last seven days, to ten
    /// minutes exactly, and the latency of the last minutes or since their start.
    #[arg(long, value_name = "TIME")]
    since: Option<Moment>,
    /// End of the report [default: now]. An end in the past needs --prometheus.
    #[arg(long, value_name = "TIME")]
    until: Option<Moment>,
    #[command(flatten)]
    access: AccessArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The length of a report from Prometheus that names no beginning.
const DAY_S: u64 = 86_400;
/// Seconds to which routers know the start of a period.
const ROUTER_STEP_S: u64 = 600;
/// Routers that have started within this number of seconds count as equally old.
const START_SPREAD_S: u64 = 60;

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
    let period = Period::new(args.since, args.until)?;
    let report = match &args.prometheus {
        Some(url) => block_on(from_prometheus(&args, url, period))?,
        None => block_on(from_routers(&args, period))?,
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

async fn from_prometheus(args: &ReportArgs, url: &str, period: Period) -> anyhow::Result<Report> {
    let security = args.access.security()?;
    let url = base_url("--prometheus", url)?;
    let server = Prometheus {
        url: &url,
        // The operators' token is for routers only.
        access: tls_access(&security),
        seconds: period.seconds().unwrap_or(DAY_S),
        until: period.until,
    };
    let savings = server.savings().await?;
    let mut traffic = server.traffic().await?;
    traffic.seconds = savings.seconds;

    let end = period.until.map(|end| format!("until {}, ", end.format("%F %T UTC")));
    let source = format!("{}by the Prometheus server {url}", end.unwrap_or_default());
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

fn place_of(router: &GoneRouter) -> &str {
    if router.url.is_empty() {
        &router.name
    } else {
        &router.url
    }
}

/// Says which figures were lost with routers that no longer run.
fn lost_with(gone: &[&GoneRouter]) -> Option<String> {
    let latest = gone.iter().min_by_key(|router| router.silent_s)?;
    let (place, silent) = (place_of(latest), duration(latest.silent_s as f64));
    let others = match gone.len() as u64 - 1 {
        0 => String::new(),
        count => format!(", and of {} that ended earlier", output::counted(count, "router")),
    };
    Some(format!(
        "The figures lack the requests of the router {place}, which has been silent for {silent}{others}. Use --prometheus for all requests."
    ))
}

async fn from_routers(args: &ReportArgs, period: Period) -> anyhow::Result<Report> {
    ensure!(
        period.until.is_none(),
        "routers know their work and latency only up to now; add --prometheus URL for a period that has ended"
    );
    let since = period.seconds();
    let mut report = Report::default();
    let mut routers = Routers::find(&args.access, &args.router).await?;
    let query = since.map(|since| format!("?since_s={since}"));
    let path = format!("savings{}", query.unwrap_or_default());
    let mut periods = Vec::new();
    for (url, one) in routers.read::<page::Savings<f64>>(&args.access, &path).await? {
        periods.push((url, one.seconds));
        report.savings.add(one);
    }
    routers.warn();
    report.tiers = report.savings.tiers(&BTreeMap::new());
    report.missing_routers = routers.missing.iter().map(|one| one.place().to_owned()).collect();
    let (coverage, seconds) = (routers.coverage(), report.savings.seconds);
    let gone = Vec::from_iter(
        routers
            .gone()
            .filter(|router| since.is_none_or(|since| router.silent_s < since)),
    );
    // A router has another name after each start.
    let urls = routers.urls();
    let (restarted, gone): (Vec<_>, Vec<_>) = gone.into_iter().partition(|router| urls.contains(&router.url));
    report.gaps.extend(lost_with(&gone));
    if let Some(latest) = restarted.iter().map(|router| router.silent_s).min() {
        let ago = duration(latest as f64);
        report.gaps.push(format!("Routers have forgotten their requests when they restarted, last {ago} ago. Use --prometheus for all requests."));
    }
    report.source = match since {
        None => format!("since the start, by {coverage}"),
        Some(since) if seconds + ROUTER_STEP_S >= since => format!("by {coverage}"),
        Some(_) => format!("by {coverage}; earlier requests are unknown without --prometheus"),
    };
    if !report.missing_routers.is_empty() {
        report.source += &format!(", without the requests of {}", report.missing_routers.join(", "));
    }
    report
        .missing_routers
        .extend(gone.iter().map(|router| place_of(router).to_owned()));
    let tolerance_s = since.map_or(START_SPREAD_S, |_| ROUTER_STEP_S);
    for (url, own) in periods.into_iter().filter(|(_, own)| own + tolerance_s < seconds) {
        let gap = format!("The router {url} knows only the last {}.", duration(own as f64));
        report.gaps.push(gap);
    }
    let doubts = routers.doubts.iter();
    let doubts = doubts.map(|doubt| format!("Routers that --router doesn't name are missing, because {doubt}."));
    report.gaps.extend(doubts);

    let is_recent = since.is_some_and(|since| since <= ROUTER_STEP_S);
    let path = if is_recent { "traffic" } else { "traffic?total=1" };
    for (_, table) in routers.read(&args.access, path).await? {
        report.traffic.add(&table);
    }
    report.traffic_source = format!("by {}", routers.coverage());
    for router in &routers.missing {
        let place = router.place();
        if !report.missing_routers.iter().any(|known| known == place) {
            output::note(router.warning());
            report
                .gaps
                .push(format!("Work and latency lack the router {place}, which has failed."));
        }
    }
    add_keys(&mut report, &mut routers, &args.access).await;
    Ok(report)
}

async fn add_keys(report: &mut Report, routers: &mut Routers, access: &AccessArgs) {
    let known_missing = routers.missing.len();
    let read = routers.read::<Keys>(access, "keys").await;
    // A router without that page responds with status 404.
    let causes = routers
        .missing
        .iter()
        .skip(known_missing)
        .map(|router| router.cause.clone());
    let causes = causes.chain(read.as_ref().err().map(|error| format!("{error:#}")));
    for cause in causes.filter(|cause| !cause.contains("returned 404")) {
        output::note(format!("warning: continuing without the use of keys ({cause})"));
    }

    // A key may be in use at any router, so a part of the list would mislead.
    let keys = Vec::from_iter(read.into_iter().flatten().flat_map(|(_, page)| page.keys));
    if routers.missing.is_empty() {
        report.keys.add(keys);
    } else if !keys.is_empty() {
        let gap = "The use of keys is unknown, because not every router has told it.";
        report.gaps.push(gap.to_owned());
    }
}
