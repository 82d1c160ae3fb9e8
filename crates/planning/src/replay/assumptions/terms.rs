//! The simulated engines, the fleet, the traffic and the SLOs in words.

use cairn_cli::output::counted;
use cairn_fleet::engine_model::{Micros, Profile, Timing};
use cairn_page::{grouped, percent};
use cairn_replay::trace::{Trace, TraceSummary};
use cairn_replay::{Model, Options, Scenario, StoreView};

use crate::replay::args::ReplayArgs;
use crate::replay::fleet::{Fleet, Hardware};

/// The source of the engines' costs in words, and whether the costs were measured for the user's kind of engine.
pub fn hardware(fleet: &Fleet, trace: &Trace, options: &Options) -> (String, bool) {
    if options.model == Model::Reference {
        return (
            "the reference formula for Llama-70B, without batching and decoding".into(),
            false,
        );
    }
    match &fleet.hardware {
        Hardware::Profile(profile) => (
            format!("{}, {}", profile.name, profile.source),
            profile.server_error.is_some(),
        ),
        Hardware::Calibrated(file, _) => (format!("with the costs in {file}"), true),
        Hardware::Recorded(recording) if recording.fleet.timing.is_some() => {
            let (model, file) = (&recording.fleet.model, &recording.file);
            (format!("{model}, with the costs that were recorded in {file}"), true)
        }
        Hardware::Recorded(_) | Hardware::Unknown => match trace.timing {
            Some(_) => (format!("with the costs that {} brings along", trace.name), false),
            None => (format!("{}, the default profile", Profile::assumed().name), false),
        },
    }
}

/// The word for the unit that has a separate cache: rank or engine.
pub fn cache_owner(options: &Options) -> &'static str {
    if options.ranks() > 1 { "rank" } else { "engine" }
}

pub fn shape(args: &ReplayArgs, fleet: &Fleet, options: &Options) -> String {
    let (owner, ranks) = (cache_owner(options), options.ranks());
    let timing = options
        .timing
        .filter(|_| options.model == Model::Default)
        .unwrap_or(Timing::PLAIN);
    let mut text = format!(
        "{} behind {}, each {owner} with a GPU cache of {} and {}",
        counted(options.engines, "engine"),
        counted(options.routers, "router"),
        counted(options.capacity_tokens, "token"),
        counted(
            if options.model == Model::Reference {
                1
            } else {
                options.max_num_seqs
            },
            "slot"
        ),
    );
    let given = |value: Option<u32>, text: &str| (value.is_some(), format!("{} {text}", value.unwrap_or(0)));
    let extras = [
        (
            options.kinds.0.len() > 1,
            "that is the mean of a mix of the recorded kinds".into(),
        ),
        (ranks > 1, format!("an engine is a DP group of {ranks} ranks")),
        (!options.lockstep_known, "the routers don't know that".into()),
        (options.prefill_hold, "the ranks gather their prefills".into()),
        (timing.stages > 1, format!("{} pipeline stages", timing.stages)),
        (
            timing.drafts > 0,
            format!(
                "a step verifies {} and gains {} tokens",
                counted(timing.drafts, "draft"),
                timing.accepted
            ),
        ),
        given(options.step_tokens, "tokens in a step"),
        (options.prefill > 0, format!("{} only for prefill", options.prefill)),
        given(options.prefill_max_num_seqs, "slots in prefill engines"),
        given(options.decode_step_tokens, "tokens in a step of decode engines"),
        (
            options.engines_per_host > 1,
            format!("{} per host", options.engines_per_host),
        ),
        (
            options.cpu_tokens > 0,
            format!("a CPU tier of {} tokens per {owner}", grouped(options.cpu_tokens)),
        ),
        (
            options.shared_tokens > 0,
            format!("a shared store of {} tokens", grouped(options.shared_tokens)),
        ),
        (
            options.shared_tokens > 0 && options.shared_view == StoreView::Inferred,
            "the routers infer its blocks".into(),
        ),
        (
            options.shared_tokens > 0 && options.shared_view == StoreView::Hidden,
            "the routers don't know of it".into(),
        ),
        (
            options.peer_fetch,
            format!(
                "engines fetch blocks from each other at {} GB/s",
                args.peers.peer_bandwidth
            ),
        ),
        (options.autoscaler.is_some(), "an autoscaler".into()),
        (
            options.scenario != Scenario::Steady,
            format!("the scenario {}", args.scenario),
        ),
    ];
    text.extend(
        extras
            .iter()
            .filter(|extra| extra.0)
            .map(|extra| format!("; {}", extra.1)),
    );
    text.extend(
        fleet
            .recording()
            .map(|recording| format!(" (from {}, unless an option says otherwise)", recording.file)),
    );
    text
}

pub fn traffic(args: &ReplayArgs, summary: &TraceSummary, options: &Options) -> String {
    let mut text = format!("{} of {}", counted(summary.requests, "request"), summary.name);
    text += &match options.users {
        0 => format!(
            " in {:.1} min, {:.2} per second",
            summary.duration_s / 60.0,
            summary.rate_rps
        ),
        users => format!(
            ", sent by {} in {:.1} min",
            counted(users, "user"),
            options.duration.as_seconds() / 60.0
        ),
    };
    text.extend((args.speed != 1.0).then(|| format!(" ({} times the recorded rate)", args.speed)));
    text.extend(
        summary
            .repeated
            .map(|share| format!("; {} of the prompt tokens repeat", percent(share))),
    );
    text + "; the caches start empty"
}

/// `None` without any SLO.
pub fn slos(options: &Options) -> Option<String> {
    let slos = [("TTFT", options.slo_ttft), ("TPOT", options.slo_tpot)];
    let words = |(name, time): (&str, Option<Micros>)| Some(format!("a {name} of at most {} ms", time?.0 as f64 / 1e3));
    let words: Vec<String> = slos.into_iter().filter_map(words).collect();
    (!words.is_empty()).then(|| words.join(", and "))
}
