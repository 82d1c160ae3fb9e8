//! `cairn bench live --engine`: plays one load through each router in turn, on engines that the user has started, and shows the
//! results next to what replay has predicted.
//!
//! | step | module |
//! |---|---|
//! | read the engines, and see that nobody else uses them | `engine`, `fleet`, `other_clients` |
//! | check that each cache-aware router finds a repeated prompt | `router`, `cache_check` |
//! | measure the engines | `costs`, `step_size` |
//! | choose the rate, and predict | `forecast` |
//! | play the load | `play`, `prompts` |
//! | report | `figures`, `report`, `folder` |

mod args;
mod cache_check;
mod costs;
mod engine;
mod figures;
mod fleet;
mod folder;
mod forecast;
mod limit;
mod other_clients;
mod play;
mod prompts;
mod report;
mod router;
mod step_size;

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use cairn_cli::output;
use cairn_fleet::engine_model::Micros;
use cairn_replay::Options;
use cairn_replay::trace::Trace;
use cairn_routing::PolicyConfig;

pub use self::args::ProofArgs;
use self::figures::Slos;
use self::fleet::Fleet;
use self::folder::Folder;
use self::forecast::Load;
use self::limit::Limit;
use self::other_clients::OtherClients;
use self::report::{Conditions, Entry, Report};
use self::router::Router;
use super::cluster::Front;
use super::engines::Engines;
use super::setting::Setting;
use super::side_by_side::Session;
use super::targets::{self, Target};
use super::{LOAD_INTERVAL_MS, LiveBenchArgs};

/// Time that a run needs besides its requests: for the router's start, two checks, and the engines to come to rest.
const RUN_OVERHEAD: Duration = Duration::from_secs(15);
/// `--time-limit` shortens no run below this time.
const DURATION_MIN: Duration = Duration::from_secs(10);
/// The default warm-up is a run's duration divided by this number.
const WARMUP_PARTS: u32 = 6;

/// What all steps need.
struct Proof<'a> {
    args: &'a LiveBenchArgs,
    slos: Slos,
    targets: Vec<Target<'a>>,
    limit: Limit,
    folder: Folder,
}

/// Runs the proof and prints the results.
pub fn run(args: &LiveBenchArgs, given: &Engines) -> anyhow::Result<()> {
    let session = Session::new()?;
    let limit = Limit::new(session.interrupt.clone(), args.proof.time_limit);
    let [source] = &args.compare.load[..] else {
        bail!("--engine needs one load; give --load FILE, or --load synthetic:chat");
    };
    let slos = args.capacity.slo_ttft.zip(args.capacity.slo_tpot);
    let (ttft, tpot) = slos.context("--engine needs both SLOs, such as --slo-ttft 10s --slo-tpot 50ms")?;
    let slos = Slos { ttft, tpot };
    let targets = entrants(args, slos)?;
    let trace = args.open(source, args.requests, 1.0)?;
    let proof = Proof {
        args,
        slos,
        targets,
        limit,
        folder: Folder::new(&args.proof, args.engine.timing.iter().chain([source]))?,
    };
    cairn_cli::open_files::raise_limit();

    let prepared = session.block_on(proof.limit.or(proof.prepare(trace, given)));
    let (fleet, load, mut report) = prepared.context("stopped before the first run")??;
    let outcome = session.block_on(proof.play_all(&fleet, &load, &mut report));
    if let Err(error) = &outcome {
        report.doubts.push(format!("The results are incomplete: {error:#}."));
    }
    let saved = proof.folder.save(&report);
    session.report(args, &report.document(), |_| report.print())?;
    outcome.and(saved)
}

/// Cairn's first policy, the other routers, and Cairn's further policies. So an early end leaves the main comparison.
fn entrants(args: &LiveBenchArgs, slos: Slos) -> anyhow::Result<Vec<Target<'_>>> {
    let policies = super::policies(args.policies.as_deref().unwrap_or("kv,least-tokens"))?;
    let own = policies.iter().map(|policy| Setting {
        target_ms: slos.ttft.ms().ceil() as u32,
        tpot_ms: slos.tpot.ms().ceil() as u32,
        ..Setting::of(policy)
    });
    let compare = &args.compare;
    for other in &compare.compare {
        other.check_for_running_engines()?;
    }
    let mut targets = targets::all(
        own.collect(),
        &compare.compare,
        |router| router.proof_setting(),
        &compare.compare_venv,
    )?;
    targets[1..].rotate_left(policies.len() - 1);
    Ok(targets)
}

impl Proof<'_> {
    /// Everything before the first run. The prediction is on disk when this returns.
    async fn prepare(&self, trace: Trace, given: &Engines) -> anyhow::Result<(Fleet, Load, Report)> {
        let args = self.args;
        let fleet = Fleet::read(args).await?;
        let mut doubts = fleet.doubts();
        let trace = forecast::playable(trace, fleet.tokens_max(), args.proof.max_output_tokens, &mut doubts)?;
        // A time limit that is too short shows before the measuring.
        self.duration(&trace)?;

        for target in &self.targets {
            if cache_check::is_needed(target) {
                Router::start(target, &fleet).await?;
            }
        }

        let step_tokens = step_size::find(&fleet, args.proof.step_tokens).await?;
        other_clients::wait_until_idle(&fleet.engines).await?;
        let timing = match given.timing() {
            Some(timing) => timing,
            None => costs::measure(&fleet, &trace, step_tokens, args.proof.time_limit).await?,
        };
        let options = Options {
            timing: Some(timing),
            step_tokens: Some(step_tokens),
            ..self.options(&fleet, given)
        };

        let duration = self.duration(&trace)?;
        let given_warmup = args.capacity.warmup.map(|time| Duration::from_micros(time.0));
        let warmup = given_warmup.unwrap_or(duration / WARMUP_PARTS);
        ensure!(
            warmup < duration,
            "--warmup leaves nothing of a run of {duration:.0?}; shorten it, or raise --duration and --time-limit"
        );
        let whole = Load::new(trace, duration, warmup, self.slos);
        let policies = Vec::from_iter(self.targets.iter().map(policy));
        let load = match args.proof.rate {
            Some(rate) => whole.at_rate(rate)?,
            None => whole.near_limit(policies[0].as_ref().context("the first router is Cairn")?, &options)?,
        };
        // The search has used some of the time.
        let duration = self.duration(&whole.trace)?;
        let load = Load { duration, ..whole }.at_rate(load.rate())?;

        let mut entries = Vec::new();
        for (target, policy) in self.targets.iter().zip(&policies) {
            let predicted = policy.as_ref().map(|policy| load.predict(policy, &options));
            entries.push(Entry::new(target, predicted.transpose()?.unwrap_or_default()));
        }
        let conditions = Conditions::new(&fleet, &load, &options, step_tokens, args.proof.rate.is_some());
        let report = Report::new(conditions, entries, doubts);
        self.folder.save_prediction(&report)?;
        report.announce(self.folder.path());
        Ok((fleet, load, report))
    }

    /// The engines and routers as replay sees them, without the costs.
    fn options(&self, fleet: &Fleet, given: &Engines) -> Options {
        let defaults = Options::default();
        let read = Options {
            engines: fleet.engines.len() as u32,
            routers: fleet.routers,
            block_size: fleet.block_size,
            max_num_seqs: fleet.slots().unwrap_or(defaults.max_num_seqs),
            slots_known: fleet.slots().is_some(),
            load_period: Micros::from_ms(LOAD_INTERVAL_MS),
            target: Some(self.slos.ttft),
            target_tpot: Some(self.slos.tpot),
            keeps_requests: true,
            ..defaults
        };
        given.options(Some(fleet.capacity_tokens), read)
    }

    /// The time in which each run sends requests, so that all runs end within the time limit.
    fn duration(&self, trace: &Trace) -> anyhow::Result<Duration> {
        let wanted = Duration::from_micros(self.args.capacity.duration.0);
        let Some(left) = self.limit.left() else {
            return Ok(wanted);
        };
        let longest = trace.rows.iter().map(|row| row.output).max().unwrap_or(1);
        let (runs, last_response) = (self.runs().count() as u32, self.slos.response_time(longest));
        let allowed = (left / runs).saturating_sub(RUN_OVERHEAD + last_response);
        ensure!(
            allowed >= DURATION_MIN.min(wanted),
            "--time-limit is too short for {runs} runs, whose last response may take {last_response:.0?}; raise it, or lower \
             --max-output-tokens"
        );
        Ok(wanted.min(Duration::from_secs(allowed.as_secs())))
    }

    /// The position of each run's router. Each round begins with another router, so that none is always first.
    fn runs(&self) -> impl Iterator<Item = usize> {
        let count = self.targets.len();
        (0..self.args.runs as usize).flat_map(move |round| (0..count).map(move |at| (at + round) % count))
    }

    /// Plays all runs, and saves the report after each. A router that fails doesn't cost the others their runs.
    async fn play_all(&self, fleet: &Fleet, load: &Load, report: &mut Report) -> anyhow::Result<()> {
        let (total, mut failed) = (self.runs().count(), 0);
        for (number, at) in (1..).zip(self.runs()) {
            let target = &self.targets[at];
            let title = format!("run {number} of {total}, {}", target.short_name());
            output::note(&title);
            let run = play::Run {
                title: &title,
                target,
                fleet,
                load,
                limit: &self.limit,
                keep: &|requests| self.folder.save_requests(number, &target.row, requests),
            };
            match run.play().await {
                Ok(played) => {
                    report.add(at, played);
                    output::note(format!("{title}: {}", report.result_of(at)));
                }
                Err(error) if error.is::<OtherClients>() || self.limit.is_reached() => return Err(error.context(title)),
                Err(error) => {
                    output::note(format!("warning: {title} failed: {error:#}"));
                    report
                        .doubts
                        .push(format!("A run of {} failed: {error:#}.", target.name));
                    failed += 1;
                }
            }
            self.folder.save(report)?;
        }
        ensure!(failed == 0, "{failed} of {total} runs failed");
        Ok(())
    }
}

/// The policy with which replay simulates a target; `None` for another router.
fn policy(target: &Target<'_>) -> Option<PolicyConfig> {
    match &target.front {
        Front::Cairn(setting) => PolicyConfig::by_name(setting.policy).ok(),
        Front::Other { .. } => None,
    }
}
