//! `cairn replay`: simulates a request trace on a fleet of engines under several routing policies.

mod additions;
mod advise;
mod args;
mod assumptions;
mod autoscale;
mod document;
mod fleet;
mod limits;
mod model;
mod need;
mod past;
mod plan;
mod profiles;
mod run;
mod search;
mod settings;
mod sizing;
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

use self::args::PolicyArg;
pub use self::args::ReplayArgs;
use self::assumptions::Assumptions;
use self::document::Part;
use self::fleet::Fleet;
use self::need::{Choice, Need};
use self::past::Past;
use self::plan::Plan;
use self::run::Simulator;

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
    let past = Past::check(&Simulator::new(&trace, &args, &interrupt), &args, &fleet, &options)?;
    let trace = options.scenario.shape(trace);
    let replay = Replay {
        simulator: Simulator::new(&trace, &args, &interrupt),
        assumptions: Assumptions::new(&args, &fleet, &trace, &options, past),
        args: &args,
        options: &options,
    };
    if args.advise {
        replay.advise(present, args.engines.is_some() || fleet.recording().is_some())?;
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
}

/// A trace and a fleet, ready to be simulated.
struct Replay<'a> {
    args: &'a ReplayArgs,
    options: &'a Options,
    simulator: Simulator<'a>,
    assumptions: Assumptions,
}

impl Replay<'_> {
    /// With targets, people get only the plan, so that there is one answer. JSON always has the effects of single changes too.
    fn advise(mut self, present: Option<PolicyArg>, knows_fleet: bool) -> anyhow::Result<()> {
        let (args, options) = (self.args, self.options);
        let has_plan = options.slo_ttft.or(options.slo_tpot).is_some() && !args.no_sizing;
        let search = || {
            Plan::search(
                &self.simulator,
                present.clone(),
                knows_fleet,
                options,
                &mut self.assumptions,
            )
        };
        let plan = has_plan.then(search).transpose()?;
        let find = || advise::find(&self.simulator, present.as_ref(), options, &self.assumptions, args.json);
        let advice = (args.json || !has_plan).then(find).transpose()?.unwrap_or_default();
        self.end_simulations();
        let (title, parts) = match &plan {
            Some(plan) => ("Engines for", plan.parts(options, &self.assumptions)),
            None => ("Advice for", advice.parts(&self.assumptions)),
        };
        if args.json {
            let mut value = advice.into_json();
            if let Some(plan) = plan {
                value["plan"] = plan.json(&self.assumptions);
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
        let needs = if args.searches_fleet() {
            self.needs(&report)?
        } else {
            Vec::new()
        };
        self.assumptions
            .doubts
            .extend(needs.iter().filter_map(Need::smaller_fleet));
        needs.iter().for_each(|need| need.add_doubts(&mut self.assumptions));
        self.end_simulations();
        let caveat = self.assumptions.caveat().filter(|_| !needs.is_empty());
        let sentences = caveat
            .into_iter()
            .chain(needs.iter().map(|need| need.sentence(&self.assumptions)));
        let mut parts: Vec<Part> = sentences.map(Part::Verdict).chain(self.assumptions.parts()).collect();
        if args.json {
            let mut value = serde_json::to_value(&report)?;
            if args.searches_fleet() {
                let engines =
                    |policy: &PolicyArg| needs.iter().find(|need| need.choice.name == policy.label)?.engines();
                value["engines_needed"] = policies.iter().map(|policy| (&policy.label, engines(policy))).collect();
                value["sizing"] = needs.iter().map(Need::json).collect();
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
        if needs.is_empty() {
            parts.insert(0, Part::Verdict(report.verdict.clone()));
        } else {
            parts.extend(need::parts(&needs, self.options, &self.assumptions));
            parts.extend((policies.len() > 1).then(|| Part::Text(format!("On the given fleet, {}.", report.verdict))));
        }
        if args.compare.is_some() {
            parts.extend([
                Part::Heading("Comparison".into()),
                Part::Table(comparison(&report, policies, true)),
            ]);
        }
        self.write_page("Replay of", &parts, |page| report.add_to(page))
    }

    /// Sizes each policy with the parameters of its runs, which `--tune` may have chosen.
    fn needs(&self, report: &Report) -> anyhow::Result<Vec<Need>> {
        let simulator = &self.simulator;
        let firsts: Vec<_> = report.runs.iter().filter(|run| run.seed == 1).collect();
        run::in_parallel(&firsts, simulator.threads, simulator.interrupt, |run| {
            let (label, config) = (run.policy.clone(), run.parameters.clone());
            let choice = Choice::of(PolicyArg { label, config }, self.options);
            sizing::need(simulator, choice, self.options.engines, self.assumptions.full_load)
        })
    }

    fn end_simulations(&mut self) {
        self.simulator.progress.clear();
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

/// The table of `--compare`. It names the metrics as JSON does, or `in_words`.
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
