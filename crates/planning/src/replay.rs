//! `cairn replay`: simulates a request trace on a fleet of engines under several routing policies.

mod additions;
mod advise;
mod answer;
mod args;
mod assumptions;
mod autoscale;
mod choice;
mod classes;
mod connectors;
mod cost;
mod course;
mod document;
mod fleet;
mod limits;
mod model;
mod need;
mod network;
mod past;
mod peers;
mod plan;
mod point;
mod policies;
mod profiles;
mod rivals;
mod run;
mod scope;
mod search;
mod settings;
mod simulator;
mod sizing;
mod spare;
mod trial;
mod verify;

use std::path::Path;
use std::time::Instant;

use anyhow::Context;
use cairn_cli::interrupt::Interrupt;
use cairn_cli::output;
use cairn_cli::output_file;
use cairn_fleet::engine_model::Timing;
use cairn_page::Page;
use cairn_replay::{Model, Options, Report};
use serde_json::json;

use self::answer::{Answer, Needs};
use self::args::PolicyArg;
pub use self::args::ReplayArgs;
use self::assumptions::Assumptions;
use self::cost::Costs;
use self::document::Part;
use self::fleet::Fleet;
use self::past::Past;
use self::plan::Plan;
use self::policies::Policies;
use self::scope::Peak;
use self::simulator::{Effort, Simulator};

/// Runs the command.
pub fn run(args: ReplayArgs) -> anyhow::Result<()> {
    if args.list_profiles {
        profiles::list(args.json);
        return Ok(());
    }
    let fleet = || Fleet::read(args.trace.as_deref(), args.timing.as_deref());
    if args.show_model {
        return model::show(&args, fleet()?.options().timing);
    }
    if let Some(file) = &args.verify {
        return verify::run(file, args.json);
    }
    let fleet = fleet()?;
    let options = args.options(&fleet)?;
    let present = args.present_policy(&fleet)?;
    let policies = args.policies(present.as_ref())?;
    let rehearsal = args.trial.rehearsal(&options)?;
    if let Some(file) = &args.html {
        output_file::check("--html", file)?;
        let inputs = args
            .trace
            .iter()
            .chain(fleet.recordings().map(|recording| &recording.file));
        output_file::protect("--html", file, inputs.map(Path::new).chain(args.timing.as_deref()))?;
    }
    warn_of_options(&args, &options, &policies);
    let trace = args.open()?;
    let interrupt = Interrupt::watch()?;
    if !args.json {
        output::line(trace.summary().to_string());
    }
    let past = Past::check(
        &Simulator::new(&trace, run::threads(&args), &interrupt),
        &args,
        &fleet,
        &options,
    )?;
    let trace = options.scenario.shape(trace);
    let mut replay = Replay {
        assumptions: Assumptions::new(&args, &fleet, &trace, &options, past),
        simulator: Simulator::new(&trace, run::threads(&args), &interrupt),
        costs: Costs::new(&args.cost, fleet.profile()),
        args: &args,
        options: &options,
    };
    let rivals = match &rehearsal {
        Some(rehearsal) => vec![PolicyArg {
            label: rehearsal.design.rival.clone(),
            config: rehearsal.rival.clone(),
        }],
        None if args.advise => Vec::from_iter(present.clone()),
        None if policies.iter().any(|policy| policy.label == "kv") => policies.clone(),
        None => Vec::new(),
    };
    // A recorded policy stands in for nothing.
    for rival in rivals
        .iter()
        .filter(|rival| Some(&rival.label) != fleet.policy_label().as_ref())
    {
        for doubt in rivals::doubts(rival, &options, args.tune && !args.advise) {
            replay.assumptions.doubt(doubt);
        }
    }
    if let Some(rehearsal) = rehearsal {
        replay.rehearse(rehearsal)?;
    } else if args.advise {
        replay.advise(present.as_ref(), args.engines.is_some() || fleet.recording().is_some())?;
    } else {
        replay.compare(&policies)?;
    }
    interrupt.check()
}

fn warn_of_options(args: &ReplayArgs, options: &Options, policies: &[PolicyArg]) {
    let has_queue = options.queue && policies.iter().any(|policy| policy.label.starts_with("kv"));
    if options.deadline.is_some() && !has_queue {
        output::note("warning: only the queue of the policy kv refuses requests, so --deadline is ignored");
    }
    if options.rival_split.is_some() && options.prefill == 0 {
        output::note("warning: without prefill engines, --rival-split is ignored");
    }
    if options.timing.is_some() && options.model == Model::Reference {
        output::note("warning: the reference model has its own costs, so those of --timing are ignored");
    }
    let timing = options.timing.filter(|_| options.model == Model::Default);
    for cost in timing.iter().flat_map(Timing::implausible) {
        output::note(format!(
            "warning: with costs that no engine has, the replay means nothing and may take very long: {cost}"
        ));
    }
    if args.target_share.is_some() && options.slo_ttft.or(options.slo_tpot).is_none() {
        output::note("warning: without --slo-ttft or --slo-tpot, --target-share is ignored");
    }
    if args.cost.gpu_price.is_some() && (args.no_sizing || options.slo_ttft.or(options.slo_tpot).is_none()) {
        output::note("warning: only a search for engines uses --gpu-price; add --slo-ttft or --slo-tpot");
    }
}

/// A trace and a fleet, ready to be simulated.
struct Replay<'a> {
    args: &'a ReplayArgs,
    options: &'a Options,
    simulator: Simulator<'a>,
    assumptions: Assumptions,
    costs: Costs,
}

impl Replay<'_> {
    /// With targets, people get only the plan, so that there is one answer. JSON always has the effects of single changes too.
    fn advise(mut self, present: Option<&PolicyArg>, knows_fleet: bool) -> anyhow::Result<()> {
        let (args, options, trace) = (self.args, self.options, self.simulator.trace);
        let has_plan = options.slo_ttft.or(options.slo_tpot).is_some() && !args.no_sizing;
        let (has_advice, peak) = (args.json || !has_plan, Peak::find(trace, options));
        let of_large = peak.as_ref().filter(|peak| peak.replaces_trace);
        let only = of_large.filter(|_| !args.json || args.peak_only);
        let only = only.map(|peak| &peak.samples[0]);
        if of_large.is_some() && only.is_none() {
            output::note(
                "warning: JSON has results for all requests, which can take hours; --peak-only simulates only the busiest time",
            );
        }
        let wants_whole = args.json && only.is_none();
        let of_plan = answer::efforts(&self.simulator, peak.as_ref(), plan::RUNS, wants_whole);
        let of_plan: u64 = of_plan.iter().map(|effort| effort.runs * effort.requests as u64).sum();
        let requests = only.map_or(trace.rows.len(), |sample| sample.requests(trace));
        let efforts = [
            (u64::from(has_plan), of_plan as usize),
            (u64::from(has_advice) * advise::RUNS, requests),
        ];
        let [of_plan, of_advice] = self
            .simulator
            .stages(efforts.map(|(runs, requests)| Effort { runs, requests }));
        let search = |simulator: &Simulator, samples: &[_]| {
            Plan::search(simulator, samples, (present, knows_fleet), options, &self.assumptions)
        };
        let answer = has_plan.then(|| Answer::find(&{ of_plan }, peak.as_ref(), (plan::RUNS, wants_whole), search));
        let answer = answer.transpose()?;
        let sampled = Options {
            stretch: only.and_then(|sample| sample.stretch.clone()),
            ..options.clone()
        };
        let advice = has_advice.then(|| advise::find(&{ of_advice }, present, &sampled, &self.assumptions, args.json));
        let advice = advice.transpose()?.unwrap_or_default();
        if let Some(period) = only.and_then(|sample| sample.period.as_ref()).filter(|_| has_advice) {
            self.assumptions.doubt(format!(
                "The traffic is large, so the figures are for {}, and not for all requests. --json without --peak-only has those for all.",
                scope::busiest(period)
            ));
        }
        let plan = answer.as_ref().and_then(|answer| Some((answer, answer.lead()?)));
        if let Some((answer, plan)) = plan {
            plan.add_doubts(&mut self.assumptions);
            self.add_doubts(answer.doubt());
        }
        let spare = spare::find(&self.simulator, plan.and_then(|(_, plan)| plan.best()))?;
        self.end_simulations();
        let (assumptions, costs) = (&self.assumptions, &self.costs);
        let (title, parts) = match plan {
            Some((answer, plan)) => {
                let mut over_time = answer.parts(costs, assumptions);
                over_time.extend(spare.iter().flat_map(spare::parts));
                ("Engines for", plan.parts(options, assumptions, costs, over_time))
            }
            None => ("Advice for", advice.parts(assumptions)),
        };
        if args.json {
            let mut value = advice.into_json();
            if let Some((answer, plan)) = plan {
                value["plan"] = answer.whole.as_ref().unwrap_or(plan).json(assumptions, costs);
                value["plan"]["verdict"] = json!(plan.verdict(assumptions, costs));
                value["plan"]["spare_batch"] = json!(spare);
                value["plan"]["peak"] = answer.peak_json(costs, |plan| plan.json(assumptions, costs));
            }
            self.print_json(value);
        } else {
            output::line("");
            parts.iter().for_each(Part::print);
        }
        self.write_page(title, &parts, |_| {})
    }

    fn compare(mut self, policies: &[PolicyArg]) -> anyhow::Result<()> {
        let (args, trace, started) = (self.args, self.simulator.trace, Instant::now());
        let report = Report::new(
            trace,
            run::all(trace, policies, args, self.options, self.simulator.interrupt)?,
        );
        let answer = args.searches_fleet().then(|| self.needs(&report)).transpose()?;
        let needs = answer
            .as_ref()
            .and_then(|answer| Some((answer, answer.lead().filter(|needs| !needs.0.is_empty())?)));
        if let Some((answer, needs)) = needs {
            needs.add_doubts(&mut self.assumptions);
            self.add_doubts(answer.doubt());
        }
        self.end_simulations();
        let (assumptions, costs) = (&self.assumptions, &self.costs);
        let mut parts = needs
            .map(|(_, needs)| needs.answer(assumptions, costs))
            .unwrap_or_default();
        parts.extend(assumptions.parts());
        parts.extend(needs.iter().flat_map(|(answer, _)| answer.parts(costs, assumptions)));
        if args.json {
            let mut value = serde_json::to_value(&report)?;
            if let Some((answer, whole)) = answer
                .as_ref()
                .and_then(|answer| Some((answer, answer.whole.as_ref()?)))
            {
                whole.add_to(&mut value, policies, costs);
                value["peak"] = answer.peak_json(costs, |needs| {
                    let mut value = json!({});
                    needs.add_to(&mut value, policies, costs);
                    value
                });
            }
            if args.compare.is_some() {
                value["compare"] = json!(report.compare());
            }
            self.print_json(value);
        } else if args.compare.is_some() {
            output::table(&comparison(&report, policies, false));
            output::line(&report.verdict);
            parts.iter().for_each(Part::print);
        } else {
            output::line(report.table().trim_end());
            parts.iter().for_each(Part::print);
            output::note(format!("{:.1} s", started.elapsed().as_secs_f64()));
        }
        if let Some((_, needs)) = needs {
            parts.extend(need::parts(&needs.0, self.options, assumptions, costs));
            parts.extend((policies.len() > 1).then(|| Part::Text(format!("On the given fleet, {}.", report.verdict))));
        } else {
            parts.insert(0, Part::Verdict(report.verdict.clone()));
        }
        if args.compare.is_some() {
            parts.extend([
                Part::Heading("Comparison".into()),
                Part::Table(comparison(&report, policies, true)),
            ]);
        }
        self.write_page("Replay of", &parts, |page| report.add_to(page))
    }

    /// Sizes each policy. JSON always has the number for the whole trace.
    fn needs(&self, report: &Report) -> anyhow::Result<Answer<Policies>> {
        let Simulator {
            trace,
            threads,
            interrupt,
            ..
        } = self.simulator;
        // A new simulator doesn't count the time of the report in the estimate.
        let simulator = Simulator::new(trace, threads, interrupt);
        let peak = Peak::find(trace, self.options);
        let runs = sizing::RUNS * report.runs.iter().filter(|run| run.seed == 1).count() as u64;
        let fleet = (self.options, self.args.prefill.is_some());
        Answer::find(
            &simulator,
            peak.as_ref(),
            (runs, self.args.json),
            |simulator, samples| Policies::search(simulator, samples, report, fleet, self.assumptions.full_load),
        )
    }

    /// Adds the doubts that each search for engines can have.
    fn add_doubts(&mut self, of_peak: Option<String>) {
        let of_costs = self.costs.doubt().map(String::from);
        of_peak
            .into_iter()
            .chain(of_costs)
            .for_each(|doubt| self.assumptions.doubt(doubt));
    }

    fn end_simulations(&mut self) {
        self.simulator.clear();
        if self.simulator.interrupt.is_requested() {
            self.assumptions
                .doubt("The replay was interrupted, so this report is incomplete.");
        }
    }

    fn print_json(&self, mut report: serde_json::Value) {
        self.assumptions.add_to(&mut report);
        report["target_share"] = json!(self.options.target_share);
        output::line(report.to_string());
    }

    fn write_page(&self, title: &str, parts: &[Part], details: impl FnOnce(&mut Page)) -> anyhow::Result<()> {
        let Some(file) = &self.args.html else { return Ok(()) };
        let page = document::page(&format!("{title} {}", self.simulator.trace.name), parts, details);
        std::fs::write(file, page).with_context(|| format!("cannot write {}", file.display()))
    }
}

/// The table of `--compare`. Metrics are named as in JSON, or `in_words`.
fn comparison(report: &Report, policies: &[PolicyArg], in_words: bool) -> Vec<Vec<String>> {
    let name = |at: usize| policies.get(at).map_or_else(String::new, |policy| policy.label.clone());
    let mut rows = vec![vec!["metric".into(), name(0), name(1), "change".into()]];
    let number = |value: f64| match value {
        100.0.. if in_words => cairn_page::grouped(value.round() as u64),
        _ if in_words => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    };
    for difference in report.compare() {
        // Without known prefixes, there is nothing to hit.
        if difference.figure == "hit" && report.summary.repeated.is_none() {
            continue;
        }
        let interval = difference
            .plus_minus
            .map_or_else(String::new, |half| format!(" ± {half:.1}"));
        let change = match difference.percent.is_finite() {
            true => format!("{:+.1} %{interval}", difference.percent),
            false => "-".to_owned(),
        };
        let metric = if in_words { difference.title } else { difference.figure };
        rows.push(vec![
            metric,
            number(difference.first),
            number(difference.second),
            change,
        ]);
    }
    rows
}
