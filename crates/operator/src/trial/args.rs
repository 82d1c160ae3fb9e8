//! The options of `cairn trial`, and the design that they describe.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use cairn_cli::{Price, share};
use cairn_fleet::engine_model::Micros;
use cairn_router::trial::Page;
use cairn_trial::{Design, Forecast, Report, Schedule, Trial};
use clap::Args;

use crate::inspect::access::AccessArgs;

/// Routers are polled once a second.
const SLICE_MS_MIN: u64 = 1_000;
/// Sixteen automatic slices of that length fit into it.
const DURATION_MS_MIN: u64 = 16 * SLICE_MS_MIN;
const TRIAL_MS: u64 = 2 * 3_600_000;
/// A whole day includes its busiest hours.
const STANDBY_MS: u64 = 24 * 3_600_000;

/// Arguments of `cairn trial`.
#[derive(Args, Debug)]
pub struct TrialArgs {
    /// The rival: the URL of your present router, or a policy such as least-requests. The URL must be the routers'
    /// `pass_through_url`; `pass-through` stands for it.
    #[arg(long, value_name = "URL|POLICY", required_unless_present = "standby")]
    against: Option<String>,
    /// The last step, after the trial with this JSON report: Cairn serves alone, and the spare engines return if SLOs or throughput
    /// suffer. Only this step advises removing engines.
    #[arg(long, value_name = "FILE")]
    #[arg(conflicts_with_all = ["against", "spare", "slo_ttft", "slo_tpot", "margin", "slice", "seed", "forecast", "pool"])]
    pub(super) standby: Option<PathBuf>,
    /// Engines that Cairn leaves unused in its slices. A DP group counts as one engine.
    #[arg(long, value_name = "N", default_value = "0")]
    pub(super) spare: u32,
    /// How long the trial runs, such as 30m or 2h. Before that, the command watches the traffic for up to two minutes
    /// [default: 2h, or 24h with --standby].
    #[arg(long, value_name = "TIME", value_parser = cairn_cli::time)]
    duration: Option<Micros>,
    /// TTFT SLO, such as 10s [default: that of the routers].
    #[arg(long, value_name = "TIME", value_parser = cairn_cli::time)]
    slo_ttft: Option<Micros>,
    /// TPOT SLO, such as 25ms [default: that of the routers].
    #[arg(long, value_name = "TIME", value_parser = cairn_cli::time)]
    slo_tpot: Option<Micros>,
    /// The trial stops if Cairn's SLO attainment is clearly below this, such as 90% [default: three quarters of the rival's;
    /// with --standby, up to 95%].
    #[arg(long, value_name = "SHARE", value_parser = share)]
    floor: Option<f64>,
    /// The loss of SLO attainment that still counts as "as good" [default: 2%].
    #[arg(long, value_name = "SHARE", value_parser = share)]
    margin: Option<f64>,
    /// Length of a time slice [default: chosen from the traffic].
    #[arg(long, value_name = "TIME", value_parser = cairn_cli::time)]
    pub(super) slice: Option<Micros>,
    /// Seed of the order within each pair of slices [default: random].
    #[arg(long, value_name = "N")]
    pub(super) seed: Option<u64>,
    /// The SLO attainment that `cairn replay --advise` expects without the spare engines, such as 95.2%. The report compares it.
    #[arg(long, value_name = "SHARE", value_parser = share)]
    forecast: Option<f64>,
    /// GPUs of one engine, with all its ranks.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4_096))]
    gpus_per_engine: Option<u32>,
    /// Price of one GPU for one hour, such as 2.50, USD2.50 or '2.50 EUR'. A standby run then reports the money saved.
    #[arg(long, value_name = "PRICE")]
    gpu_price: Option<Price>,
    /// The pool or its model. Required if the routers serve several.
    #[arg(long, value_name = "NAME")]
    pub(super) pool: Option<String>,
    /// Base URL of a router [default: http://127.0.0.1:8080]; repeat for more. Routers with an index name each other.
    #[arg(long, value_name = "URL", env = "CAIRN_ROUTER", value_delimiter = ',')]
    pub(super) router: Vec<String>,
    /// Write the report as a web page, and rewrite it every few seconds.
    #[arg(long, value_name = "FILE")]
    pub(super) html: Option<PathBuf>,
    /// Write the report as JSON, in the same way [default: trial-TIME.json, next to the page].
    #[arg(long, short, value_name = "FILE")]
    pub(super) output: Option<PathBuf>,
    #[command(flatten)]
    pub(super) access: AccessArgs,
    /// Print JSON.
    #[arg(long)]
    pub(super) json: bool,
    /// Begin although clients would notice a change, such as quotas that miss the requests of Cairn.
    #[arg(long)]
    pub(super) accept_changes: bool,
}

fn ms(Micros(us): Micros) -> u64 {
    us / 1_000
}

impl TrialArgs {
    pub(super) fn duration_ms(&self) -> u64 {
        self.duration
            .map_or(if self.standby.is_some() { STANDBY_MS } else { TRIAL_MS }, ms)
    }

    /// The rival that the polls name. A standby run gives it no turn, and must work without the other router.
    pub(super) fn against(&self) -> &str {
        self.against.as_deref().unwrap_or("kv")
    }

    /// The run that `--standby` describes.
    pub(super) fn standby_run(&self) -> anyhow::Result<Option<Trial>> {
        let Some(path) = &self.standby else { return Ok(None) };
        let name = path.display();
        let file = std::fs::File::open(path).with_context(|| format!("cannot read --standby {name}"))?;
        let mut report: Report = serde_json::from_reader(std::io::BufReader::new(file))
            .with_context(|| format!("--standby {name} is no JSON report of `cairn trial`"))?;
        let design = &mut report.design;
        ensure!(
            !design.simulated,
            "--standby {name} is the report of a rehearsal; run `cairn trial` on this fleet first"
        );
        design.gpus_per_engine = self.gpus_per_engine.map(f64::from).or(design.gpus_per_engine);
        if let Some(price) = &self.gpu_price {
            (design.gpu_hour_price, design.currency) = (Some(price.amount), price.currency());
        }
        let run = Trial::standby(&report, self.duration_ms(), self.floor);
        run.map(Some)
            .with_context(|| format!("no standby run can follow {name}"))
    }

    pub(super) fn slice_ms(&self) -> Option<u64> {
        self.slice.map(ms)
    }

    /// The SLOs that stand in for those that the routers lack. A `standby` run has those of its trial.
    pub(super) fn slos_ms(&self, standby: Option<&Trial>) -> [Option<u64>; 2] {
        match standby.map(Trial::design) {
            Some(design) => [design.slo_ttft_ms, design.slo_tpot_ms].map(|slo| slo.map(|ms| (ms as u64).max(1))),
            None => [self.slo_ttft, self.slo_tpot].map(|time| time.map(|time| ms(time).max(1))),
        }
    }

    /// Finds the mistakes that show without a router.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let looks_like_address = self.against().contains([':', '.']) && !self.against().contains("://");
        ensure!(
            !looks_like_address,
            "--against takes a URL with its scheme, such as http://old-router:8000, or the name of a policy without options"
        );
        match self.slice_ms() {
            Some(slice_ms) => {
                ensure!(slice_ms >= SLICE_MS_MIN, "--slice is too short; give at least 1s");
                Schedule::new(0, slice_ms, self.duration_ms())?;
            }
            None => ensure!(
                self.standby.is_some() || self.duration_ms() >= DURATION_MS_MIN,
                "--duration is too short; give at least 16s. Real traffic needs an hour or more"
            ),
        }
        Ok(())
    }

    /// The design for the pool that a page describes.
    pub(super) fn design(&self, page: &Page) -> anyhow::Result<Design> {
        let [slo_ttft_ms, slo_tpot_ms] = [0, 1].map(|at| {
            let exact = [self.slo_ttft, self.slo_tpot][at].map(|Micros(us)| us as f64 / 1e3);
            exact.or(page.slos_ms[at].map(|ms| ms as f64))
        });
        ensure!(
            slo_ttft_ms.or(slo_tpot_ms).is_some(),
            "the routers have no SLOs for {}; give --slo-ttft and --slo-tpot, such as 10s and 25ms",
            page.pool
        );
        let (engines, price) = (page.engines.len() as u32, self.gpu_price.as_ref());
        Ok(Design {
            pool: page.pool.clone(),
            rival: page.rival_url.clone().unwrap_or_else(|| self.against().into()),
            rival_is_router: page.rival_url.is_some(),
            engines,
            spare: self.spare,
            slo_ttft_ms,
            slo_tpot_ms,
            floor: self.floor,
            margin: self.margin,
            gpus_per_engine: self.gpus_per_engine.map(f64::from),
            gpu_hour_price: price.map(|price| price.amount),
            currency: price.map(Price::currency).unwrap_or_default(),
            forecast: self.forecast.map(|attainment| Forecast {
                engines: engines.saturating_sub(self.spare),
                attainment,
            }),
            ..Design::default()
        })
    }

    /// What the report must say about SLOs that the routers don't have.
    pub(super) fn slo_notes(&self, page: &Page) -> Vec<String> {
        let settings = ["target_ttft_ms", "target_tpot_ms"].into_iter();
        let note = |((key, own), configured): ((&str, Option<u64>), Option<u64>)| match (own?, configured) {
            (own, None) => Some(format!(
                "The routers lack this SLO, so the trial gave it to them. Before you switch, add {key} = {own} to the model's [[pool]] in their configuration."
            )),
            (own, Some(configured)) => (own != configured).then(|| {
                format!(
                    "The routers are configured with {key} = {configured}, but the trial judges requests by {own} ms."
                )
            }),
        };
        settings
            .zip(self.slos_ms(None))
            .zip(page.slos_ms)
            .filter_map(note)
            .collect()
    }
}
