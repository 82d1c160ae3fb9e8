//! `cairn replay --trial-against`: rehearses a switchback trial, with the statistics and the report of `cairn trial`.

use std::ops::ControlFlow;

use anyhow::{Context, bail};
use cairn_cli::progress::Progress;
use cairn_cli::{output, share, time};
use cairn_fleet::engine_model::Micros;
use cairn_replay::{Options, Rehearsal, rehearse};
use cairn_routing::PolicyConfig;
use cairn_trial::Design;
use clap::Args;

use super::Replay;

/// The options of a rehearsal.
#[derive(Args, Debug)]
pub struct TrialArgs {
    /// Rehearse `cairn trial`: kv and this policy take turns on the fleet. Needs --slo-ttft or --slo-tpot, which kv also routes by.
    #[arg(long, value_name = "POLICY", conflicts_with_all = ["advise", "compare", "policies", "tune", "seeds", "autoscale"])]
    trial_against: Option<String>,
    /// Engines that kv leaves unused in its slices, and in the standby run after a good trial. Default: 0.
    #[arg(long, value_name = "N", requires = "trial_against")]
    trial_spare: Option<u32>,
    /// Length of a slice, such as 2m. Default: chosen from the traffic.
    #[arg(long, value_name = "TIME", value_parser = time, requires = "trial_against")]
    trial_slice: Option<Micros>,
    /// SLO attainment below which the trial stops, such as 0.8 or 80%; 0: never. Default: three quarters of the other policy's.
    #[arg(long, value_name = "SHARE", value_parser = share, requires = "trial_against")]
    trial_floor: Option<f64>,
    /// Seed for the order of the slices. Default: 1.
    #[arg(long, value_name = "N", requires = "trial_against")]
    trial_seed: Option<u64>,
}

impl TrialArgs {
    /// `None` without `--trial-against`.
    pub fn rehearsal(&self, options: &Options) -> anyhow::Result<Option<Rehearsal>> {
        let Some(label) = &self.trial_against else {
            return Ok(None);
        };
        let rival = PolicyConfig::from_label(label).context("--trial-against is invalid")?;
        if options.slo_ttft.or(options.slo_tpot).is_none() {
            bail!("a trial compares SLO attainment; add --slo-ttft, --slo-tpot or both");
        }
        let design = Design {
            rival: label.clone(),
            spare: self.trial_spare.unwrap_or(0),
            floor: self.trial_floor,
            ..Design::default()
        };
        Ok(Some(Rehearsal {
            rival,
            design,
            slice: self.trial_slice,
            lead_in: None,
            seed: self.trial_seed.unwrap_or(1),
            has_standby: true,
        }))
    }
}

impl Replay<'_> {
    pub(super) fn rehearse(self, mut rehearsal: Rehearsal) -> anyhow::Result<()> {
        let (trace, costs, design) = (self.simulator.trace, &self.costs, &mut rehearsal.design);
        let options = Options {
            target: self.options.target.or(self.options.slo_ttft),
            target_tpot: self.options.target_tpot.or(self.options.slo_tpot),
            ..self.options.clone()
        };
        let gpus_per_engine = costs.gpus(&options) as f64 / f64::from(options.engines);
        design.gpus_per_engine = costs.knows_gpus().then_some(gpus_per_engine);
        if let Some(price) = &costs.price {
            (design.gpu_hour_price, design.currency) = (Some(price.amount), price.currency());
        }
        let runs = if design.spare > 0 { 2 } else { 1 };
        let (progress, mut before) = (Progress::new("simulating", runs * trace.rows.len() as u64).logged(), 0);
        let report = rehearse(trace, &rehearsal, &options, &mut |done| {
            progress.add(done.saturating_sub(std::mem::replace(&mut before, done)) as u64);
            match self.simulator.interrupt.is_requested() {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            }
        });
        progress.clear();
        let mut report = report?;
        report.notes.extend(self.assumptions.caveat());
        report.notes.extend(self.assumptions.doubts.iter().cloned());
        if self.args.json {
            self.print_json(report.json());
        } else {
            output::line(format!("\n{}", report.text().trim_end()));
        }
        let Some(file) = &self.args.html else { return Ok(()) };
        std::fs::write(file, report.html()).with_context(|| format!("cannot write {}", file.display()))
    }
}
