//! Which engines a measurement runs, and with which costs.

use anyhow::{Context, ensure};
use cairn_fleet::engine_model::{Profile, Timing, TimingFile};
use cairn_replay::Options;
use clap::{Args, value_parser};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::paced::{Kind, Paced};

/// The key of a curve in a timing file.
const CURVE: &str = "by_tokens";

/// Arguments of `cairn bench live` for the engines. Reports contain the arguments that were given.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineArgs {
    /// Run real engines whose forward pass is a sleep, instead of simulated ones. tests/paced/setup.sh of the source code installs them.
    #[arg(long, value_name = "ENGINE")]
    #[serde(skip_serializing_if = "Option::is_none")]
    paced: Option<Kind>,
    /// Costs of the engines, as for `cairn replay`. The costs may name a DP group, drafts and the default cache size.
    /// With --paced, a file may have a curve. With --engine, the costs replace the measuring.
    #[arg(long, value_name = "PROFILE|FILE")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) timing: Option<String>,
    /// Most requests that an engine runs at the same time [default: as for `cairn replay`].
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=8192))]
    #[serde(skip_serializing_if = "Option::is_none")]
    max_num_seqs: Option<u32>,
    /// Let the ranks of a DP group batch their prefills, like vLLM with --enable-prefill-hold. Paced vLLM needs release 0.36 for it.
    #[arg(long)]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    prefill_hold: bool,
    /// Disaggregate: this number of the engines only prefills, and the others decode. Of the other routers, only vllm-router can be compared.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..), requires = "no_sizing", conflicts_with = "paced")]
    #[serde(skip_serializing_if = "Option::is_none")]
    prefill: Option<u32>,
}

impl EngineArgs {
    /// The engines' name in a report.
    pub fn label(&self) -> String {
        let kind = self.paced.map_or("simulated", Kind::label);
        let timing = self.timing.as_ref().map(|timing| format!(" ({timing})"));
        let hold = if self.prefill_hold { " that hold prefills" } else { "" };
        let roles = self
            .prefill
            .map(|count| format!(", {count} of them for prefill,"))
            .unwrap_or_default();
        format!("{kind} engines{}{hold}{roles}", timing.unwrap_or_default())
    }
}

/// The engines of all runs of a command.
#[derive(Default)]
pub struct Engines {
    /// `None`: the engines are simulated.
    pub paced: Option<Paced>,
    /// Number of prefill engines, which come first; 0 for aggregated engines.
    pub prefill: usize,
    timing: Option<Timing>,
    /// The cost curve: tokens in a step, and the step's duration in seconds without attention.
    curve: Option<Vec<(u32, f64)>>,
    capacity_tokens: Option<u64>,
    max_num_seqs: Option<u32>,
    prefill_hold: bool,
}

impl Engines {
    /// Reads the costs, and finds the installation of paced engines.
    pub fn new(args: &EngineArgs) -> anyhow::Result<Self> {
        let mut engines = Self {
            max_num_seqs: args.max_num_seqs,
            prefill_hold: args.prefill_hold,
            prefill: args.prefill.unwrap_or(0) as usize,
            ..Self::default()
        };
        if let Some(name) = &args.timing {
            if let Ok(profile) = name.parse::<Profile>() {
                (engines.timing, engines.capacity_tokens) = (Some(profile.timing), profile.capacity_tokens);
            } else {
                let text = std::fs::read_to_string(name).with_context(|| {
                    let profiles = Profile::names();
                    format!("cannot read --timing {name}; name a file, or one of the profiles {profiles}")
                })?;
                let read = engines.read_timing(&text);
                read.with_context(|| format!("--timing {name} is invalid"))?;
                ensure!(
                    engines.curve.is_none() || args.paced.is_some(),
                    "--timing {name} has a curve, which simulated engines can't follow; add --paced, or remove {CURVE}"
                );
            }
        }
        let timing = engines.timing.unwrap_or(Timing::PLAIN);
        for cost in timing.implausible() {
            cairn_cli::output::note(format!("warning: in --timing, {cost}"));
        }
        ensure!(
            !args.prefill_hold || timing.ranks > 1,
            "--prefill-hold needs a DP group; give --timing with such a profile, or with a file that has `ranks`"
        );
        args.paced.map_or(Ok(()), |kind| kind.check(&timing))?;
        engines.paced = args.paced.map(Paced::find).transpose()?;
        Ok(engines)
    }

    /// `defaults` with what the arguments replace. `capacity_tokens` is the value of `--capacity-tokens`.
    pub fn options(&self, capacity_tokens: Option<u64>, defaults: Options) -> Options {
        let capacity_tokens = capacity_tokens.or(self.capacity_tokens);
        Options {
            capacity_tokens: capacity_tokens.unwrap_or(defaults.capacity_tokens),
            max_num_seqs: self.max_num_seqs.unwrap_or(defaults.max_num_seqs),
            prefill_hold: self.prefill_hold,
            timing: self.timing.or(defaults.timing),
            ..defaults
        }
    }

    /// The costs of `--timing`.
    pub fn timing(&self) -> Option<Timing> {
        self.timing
    }

    /// Makes the curve `speed` times as fast, as [`Timing::faster`] does with the other costs.
    pub fn faster(mut self, speed: f64) -> Self {
        for (_, seconds) in self.curve.iter_mut().flatten() {
            *seconds /= speed;
        }
        self
    }

    /// The timing file of a paced engine with these costs.
    pub fn timing_file(&self, timing: &Timing) -> anyhow::Result<String> {
        let mut costs = serde_json::to_value(timing)?;
        if let Some(curve) = &self.curve {
            costs[CURVE] = serde_json::to_value(curve)?;
        }
        Ok(costs.to_string())
    }

    fn read_timing(&mut self, text: &str) -> anyhow::Result<()> {
        let mut costs: Map<String, Value> = serde_json::from_str(text)?;
        if let Some(curve) = costs.remove(CURVE) {
            let curve = serde_json::from_value::<Vec<(u32, f64)>>(curve).ok().filter(|curve| {
                let ascends = curve.is_sorted_by(|left, right| left.0 < right.0);
                curve.len() >= 2 && ascends && curve.iter().all(|(_, seconds)| *seconds >= 0.0)
            });
            let rule = || format!("{CURVE} needs two or more pairs of tokens and seconds, with ascending tokens");
            self.curve = Some(curve.with_context(rule)?);
        }
        for (name, cost) in &costs {
            ensure!(
                cost.as_f64().is_some_and(|seconds| seconds >= 0.0),
                "{name} is {cost}; use a number from 0 on"
            );
        }
        let file = TimingFile::try_from(Value::Object(costs))?;
        (self.timing, self.capacity_tokens) = (Some(file.timing), file.capacity_tokens);
        Ok(())
    }
}
