//! `cairn replay`: simulates a request trace on a fleet of engines under several routing policies.

mod advise;
mod args;
mod autoscale;
mod model;
pub mod output_file;
mod profiles;
mod run;
mod sizing;
mod verify;

use std::time::Instant;

use anyhow::Context;
use cairn_cli::interrupt::Interrupt;
use cairn_cli::output;
use cairn_replay::{Difference, Model, Report};

pub use self::args::ReplayArgs;

/// Runs the command.
pub fn run(args: ReplayArgs) -> anyhow::Result<()> {
    if args.list_profiles {
        profiles::list(args.json);
        return Ok(());
    }
    if args.show_model {
        return model::show(&args);
    }
    if let Some(file) = &args.verify {
        return verify::run(file, args.json);
    }
    let options = args.options()?;
    let policies = args.policies()?;
    match &args.html {
        Some(_) if args.advise => output::note("warning: --advise writes no page, so --html is ignored"),
        Some(file) => output_file::check("--html", file)?,
        None => {}
    }
    let has_queue = options.queue && policies.iter().any(|policy| policy.label.starts_with("kv"));
    if options.deadline.is_some() && !has_queue {
        output::note("warning: only the queue of the policy kv refuses requests, so --deadline is ignored");
    }
    if options.timing.is_some() && options.model == Model::Reference {
        output::note("warning: the reference model has its own costs, so those of --timing are ignored");
    }
    let trace = args.open()?;
    let interrupt = Interrupt::watch()?;
    if !args.json {
        output::line(trace.summary().to_string());
    }
    let trace = options.scenario.shape(trace);
    if args.advise {
        return advise::run(&trace, &args, &options, &interrupt);
    }
    let started = Instant::now();
    let runs = run::all(&trace, &policies, &args, &options, &interrupt)?;
    let report = Report::new(&trace, runs);
    if let Some(file) = &args.html {
        std::fs::write(file, report.html()).with_context(|| format!("cannot write {}", file.display()))?;
    }
    let differences = if args.compare.is_some() {
        report.compare()
    } else {
        Vec::new()
    };
    let mut needed = serde_json::Map::new();
    for policy in policies.iter().filter(|_| args.searches_fleet()) {
        needed.insert(
            policy.label.clone(),
            sizing::engines_needed(&trace, policy, &options, &interrupt)?.into(),
        );
    }
    if args.json {
        let mut value = serde_json::to_value(&report)?;
        if !needed.is_empty() {
            value["engines_needed"] = needed.clone().into();
        }
        if args.compare.is_some() {
            value["compare"] = serde_json::to_value(&differences)?;
        }
        output::line(serde_json::to_string(&value)?);
    } else if args.compare.is_some() {
        print_comparison(&report, &policies, &differences);
    } else {
        output::line(report.table().trim_end());
        output::note(format!("{:.1} s", started.elapsed().as_secs_f64()));
    }
    for (policy, engines) in needed.iter().filter(|_| !args.json && !interrupt.is_requested()) {
        let goal = format!("{:.0} % of the requests in time", sizing::SHARE * 100.0);
        output::line(match engines.as_u64() {
            Some(1) => format!("{policy} needs 1 engine to serve {goal}"),
            Some(engines) => format!("{policy} needs {engines} engines to serve {goal}"),
            None => {
                format!("{policy} doesn't serve {goal} even with many more engines; raise --slo-ttft or --slo-tpot")
            }
        });
    }
    interrupt.check()
}

fn print_comparison(report: &Report, policies: &[args::PolicyArg], differences: &[Difference]) {
    let name = |at: usize| policies.get(at).map_or_else(String::new, |policy| policy.label.clone());
    let mut rows = vec![vec!["metric".into(), name(0), name(1), "change".into()]];
    // Without known prefixes, there is nothing to hit.
    let is_known = |difference: &&Difference| difference.figure != "hit" || report.summary.repeated.is_some();
    for difference in differences.iter().filter(is_known) {
        let interval = difference
            .plus_minus
            .map_or_else(String::new, |half| format!(" ± {half:.1}"));
        let change = match difference.percent.is_finite() {
            true => format!("{:+.1} %{interval}", difference.percent),
            false => "-".to_owned(),
        };
        rows.push(vec![
            difference.figure.clone(),
            format!("{:.3}", difference.first),
            format!("{:.3}", difference.second),
            change,
        ]);
    }
    output::table(&rows);
    output::line(&report.verdict);
}
