//! A fleet that is smaller than the live one, and the trial that would confirm it.
//!
//! A recording shows the engines only at the load that they had. Costs in larger batches, and caches under more
//! pressure, are extrapolated.

use cairn_cli::output::counted;
use cairn_cli::output::shell_word;
use cairn_fleet::engine_model::Micros;
use cairn_replay::{Model, Options, Scenario};
use serde::Serialize;

use crate::replay::args::ReplayArgs;
use crate::replay::document::Part;
use crate::replay::fleet::{Fleet, PASS_THROUGH};
use crate::replay::need::Need;

/// A fleet is far smaller if it lacks at least a fifth of the engines. Each engine then has at least a quarter more load.
const FAR_SMALLER_PARTS: u32 = 5;
/// Two hours give a trial on chat traffic an interval of about 1.5 points.
const TRIAL_DURATION: &str = "2h";

/// The fleet that serves the traffic today.
pub struct LiveFleet {
    /// Whether another router serves it.
    pub passes_through: bool,
    engines: u32,
    is_recorded: bool,
    /// The value of `--pool`.
    model: Option<String>,
    /// The value of `--against`.
    routing: &'static str,
    /// The present policy with its parameters, if the routers may lack these. `--against` takes only a name.
    unset_policy: Option<String>,
    /// Whether the replay has the traffic that a trial would see.
    has_replayed_traffic: bool,
}

/// A smaller fleet than the live one.
pub struct Forecast {
    engines: u32,
    live_engines: u32,
    is_recorded: bool,
    trial: Option<Trial>,
}

/// A run of `cairn trial`.
#[derive(Serialize)]
pub struct Trial {
    against: &'static str,
    spare: u32,
    /// The SLO attainment that the replay expects; `None` unless it has simulated that fleet under the full load, without guesses.
    forecast: Option<f64>,
    /// What has to be set up first, as sentences.
    preparation: String,
    command: String,
}

impl LiveFleet {
    /// `None` unless a recording shows it, or a plan has its number of engines.
    pub fn of(args: &ReplayArgs, fleet: &Fleet, options: &Options, model: Option<&str>) -> Option<Self> {
        // A recording in `--timing` may be that of another fleet.
        let recording = fleet
            .recording()
            .filter(|_| fleet.of_trace.is_some() || args.engines.is_none());
        let engines = match (recording, fleet.regrouped(options.ranks())) {
            (None, _) => args.engines.filter(|_| args.advise)?,
            (Some(recording), None) => recording.fleet.engine_count(),
            (Some(_), Some(counts)) => counts.ok()?.0,
        };
        let passes_through = recording.is_some_and(|recording| recording.fleet.passes_through);
        let present = args.present_policy(fleet).ok()?.filter(|_| !passes_through);
        let label = present.as_ref().map(|present| present.label.clone());
        let unset_policy = label.filter(|label| label.contains(':') && Some(label) != fleet.policy_label().as_ref());
        (options.model != Model::Reference).then(|| Self {
            unset_policy,
            engines,
            is_recorded: recording.is_some(),
            passes_through,
            model: model.map(str::to_owned),
            routing: present.map_or(PASS_THROUGH, |present| present.config.name()),
            has_replayed_traffic: args.speed == 1.0 && options.users == 0 && options.scenario == Scenario::Steady,
        })
    }

    /// `None` unless the need is smaller than this fleet.
    pub fn forecast(&self, need: &Need, is_firm: bool) -> Option<Forecast> {
        let engines = need.engines_high.filter(|engines| *engines < self.engines)?;
        Some(Forecast {
            engines,
            live_engines: self.engines,
            is_recorded: self.is_recorded,
            trial: self.has_replayed_traffic.then(|| self.trial(need, engines, is_firm)),
        })
    }

    fn trial(&self, need: &Need, engines: u32, is_firm: bool) -> Trial {
        let (choice, spare) = (&need.choice, self.engines - engines);
        let is_kv = choice.policy.config.name() == "kv";
        let expected = need
            .found()
            .filter(|point| is_firm && is_kv && point.engines == engines);
        let mut command = format!(
            "cairn trial --against {} --spare {spare} --duration {TRIAL_DURATION}",
            self.routing
        );
        command.extend(choice.options.slo_ttft.map(|slo| format!(" --slo-ttft {}", time(slo))));
        command.extend(choice.options.slo_tpot.map(|slo| format!(" --slo-tpot {}", time(slo))));
        command.extend(expected.map(|point| format!(" --forecast {}", point.percent().replace(' ', ""))));
        command.extend(
            self.model
                .as_deref()
                .map(|name| format!(" --pool {}", shell_word(name))),
        );
        let sentences = [
            (!self.is_recorded).then(|| "Put Cairn's routers in front of the engines (docs/switching.md).".to_owned()),
            Some(format!("Keep all {} engines, and the present routing.", self.engines)),
            self.unset_policy.as_ref().map(|label| {
                format!("Set {label} as `policy` and `options` of the routers' [[pool]], or the rival has its default parameters.")
            }),
            (!is_kv).then(|| format!("Cairn's side of a trial uses kv, not {}.", choice.policy.label)),
            choice.kind.changes_engines().then(|| {
                "A trial doesn't change engines, so apply their settings too. Both sides then have them.".to_owned()
            }),
        ];
        Trial {
            against: self.routing,
            spare,
            forecast: expected.map(|point| point.share),
            preparation: sentences.into_iter().flatten().collect::<Vec<_>>().join(" "),
            command: command + " -o trial.json --html trial.html",
        }
    }
}

impl Forecast {
    /// Calls a far smaller fleet a forecast; `None` for another.
    pub fn sentence(&self) -> Option<String> {
        let (engines, live) = (self.engines, self.live_engines);
        let fleet = if self.is_recorded {
            "the recorded fleet"
        } else {
            "your fleet"
        };
        let remedy = match self.trial {
            Some(_) => "Confirm it with the trial below and its standby run before you remove engines.",
            None => "No trial can confirm it yet, because the replay has changed the traffic.",
        };
        ((live - engines) * FAR_SMALLER_PARTS >= live).then(|| {
            format!(
                "This is a forecast: {fleet} has {live} engines, and nothing was measured on only {engines}. {remedy}"
            )
        })
    }

    pub fn trial(&self) -> Option<&Trial> {
        self.trial.as_ref()
    }

    pub fn parts(&self) -> Vec<Part> {
        let Some(trial) = &self.trial else { return Vec::new() };
        vec![
            Part::Heading(format!("Confirm {} with a trial", counted(self.engines, "engine"))),
            Part::Text(format!(
                "{} Then run this at your busiest time. It alternates between today's routing on all engines, and Cairn on {} of them:",
                trial.preparation, self.engines
            )),
            Part::Code(trial.command.clone()),
        ]
    }
}

/// Such as `10s` or `25ms`.
fn time(time: Micros) -> String {
    match time.0 % 1_000_000 {
        0 => format!("{}s", time.0 / 1_000_000),
        _ => format!("{}ms", time.0 as f64 / 1e3),
    }
}
