//! A replay's simulated setup and guesses. Every report has both.

mod forecast;
mod terms;

use cairn_cli::output::counted;
use cairn_page::grouped;
use cairn_replay::trace::{Trace, TraceSummary};
use cairn_replay::{Doubt, DoubtCode, Model, Options};
use serde_json::{Value, json};

pub use self::forecast::Forecast;
use self::forecast::LiveFleet;
use self::terms::{cache_owner, hardware, shape, slos, traffic};
use super::args::{KV_BYTES_PER_TOKEN, ReplayArgs};
use super::classes;
use super::document::Part;
use super::fleet::{Fleet, Hardware, Recording};
use super::need::Need;
use super::past::Past;

/// A smaller trace can end before the caches are full, or before the queue of a small fleet has grown.
const DURATION_S_MIN: f64 = 300.0;
const REQUESTS_MIN: u64 = 200;
/// Most seconds that a pause adds to a trace's duration, so that a stray timestamp doesn't make a trace long.
const PAUSE_S_MAX: f64 = 60.0;
/// Largest ratio of arrived to recorded requests. A trace that lacks most requests doesn't represent the traffic.
const FULL_LOAD_MAX: f64 = 2.0;

/// The basis of a report.
pub struct Assumptions {
    /// Guesses and gaps, as sentences.
    pub doubts: Vec<String>,
    /// For sizes in GiB.
    pub kv_bytes_per_token: u64,
    /// The requests that arrived, as a multiple of the requests in the trace.
    pub full_load: f64,
    /// Whether today's routers have latency targets.
    pub routers_have_targets: bool,
    /// Whether the trace shows which prompts share a prefix.
    pub knows_prefixes: bool,
    /// Guesses that no range can cover. With any, a number of engines is only an example.
    pub unknowns: Vec<&'static str>,
    /// The name of the model, if known from a recording or the trace.
    pub model: Option<String>,
    /// The lines of `[queue]` for the trace's priority classes.
    pub class_settings: Vec<String>,
    /// `None` until a search has found a smaller fleet than the live fleet.
    pub forecast: Option<Forecast>,
    live_fleet: Option<LiveFleet>,
    /// `None` unless the trace is a recording with outcomes.
    past: Option<Past>,
    terms: Vec<(&'static str, String)>,
    fleet: Value,
}

impl Assumptions {
    pub fn new(args: &ReplayArgs, fleet: &Fleet, trace: &Trace, options: &Options, past: Option<Past>) -> Self {
        let summary = trace.summary();
        let model = fleet
            .recording()
            .map(|recording| recording.fleet.model.clone())
            .or_else(|| Some(trace.origin.models.first()?.name.clone()))
            .filter(|name| !name.is_empty());
        let kv_bytes = args.known_kv_bytes(fleet);
        let (hardware, is_measured) = hardware(fleet, trace, options);
        let dropped = fleet.of_trace.as_ref().map_or(0, |recording| recording.fleet.dropped);
        let unseen = fleet
            .of_trace
            .as_ref()
            .map_or(0.0, |recording| recording.fleet.unseen_share);
        let missing = dropped.saturating_add(trace.origin.unread_requests) as f64 / summary.requests.max(1) as f64;
        let mut this = Self {
            doubts: summary.doubts.clone(),
            kv_bytes_per_token: kv_bytes.unwrap_or(KV_BYTES_PER_TOKEN),
            full_load: (1.0 + missing) / (1.0 - unseen),
            routers_have_targets: fleet.recording().is_some_and(|recording| recording.fleet.has_targets),
            knows_prefixes: summary.repeated.is_some(),
            unknowns: Vec::new(),
            forecast: None,
            live_fleet: LiveFleet::of(args, fleet, options, model.as_deref()),
            model,
            class_settings: classes::queue_settings(trace),
            past,
            fleet: json!({
                "hardware": hardware, "engines": options.engines, "routers": options.routers,
                "capacity_tokens": options.capacity_tokens, "slots": options.max_num_seqs, "ranks": options.ranks(),
                "recording": fleet.recording().map(|recording| &recording.file), "dropped": dropped,
                "prefill": options.prefill, "kinds": options.kinds.0,
            }),
            terms: vec![
                ("Simulated engines", hardware),
                ("Given fleet", shape(args, fleet, options)),
                ("Traffic", traffic(args, &summary, options)),
            ],
        };
        this.terms.extend(slos(options).map(|text| ("SLOs", text)));
        this.terms.extend(
            options
                .kinds
                .0
                .iter()
                .map(|kind| ("Recorded kind", format!("{}: {kind}", counted(kind.engines, "engine")))),
        );
        this.check_past(fleet, options);
        if !is_measured {
            this.unknowns.push("the speed of your engines");
            this.doubt("The speed of your engines wasn't measured, so they may be much faster or slower than the simulated ones. Record your own, or name a measured profile in --timing.");
        }
        if trace.origin.lacks_cached_tokens {
            this.unknowns.push("the lengths of your prompts");
        }
        if trace.origin.lacks_most_outputs {
            this.unknowns.push("the lengths of your answers");
        }
        if args.capacity_tokens.or(fleet.capacity_tokens()).is_none() {
            this.unknowns.push("the size of your caches");
            let (tokens, owner) = (grouped(options.capacity_tokens), cache_owner(options));
            this.doubt(format!(
                "The cache of {tokens} tokens per {owner} is a guess, and larger than most, so you may need more engines. Set --capacity-tokens."
            ));
        }
        let is_rate_guessed = trace.origin.times_are_invented || trace.origin.time_unit_is_guessed;
        if options.users == 0 && (is_rate_guessed || summary.duration_s == 0.0) {
            this.unknowns.push("the rate of your requests");
        }
        if options.peer_fetch && !options.has_own_tier() {
            this.doubt("Peer fetch copies between the engines' own CPU tiers, so each engine got a tier as large as its GPU cache. Set --cpu-tokens, without --engines-per-host.");
        }
        if args.advise && this.knows_prefixes && kv_bytes.is_none() {
            let bytes = grouped(KV_BYTES_PER_TOKEN);
            this.doubt(format!(
                "Your model may need more or less memory: sizes in GiB assume {bytes} bytes per token, as for Llama-70B. Set --kv-bytes-per-token."
            ));
        }
        if this.full_load > FULL_LOAD_MAX {
            this.unknowns.push("most of your requests");
        }
        if dropped > 0 {
            this.doubt(format!(
                "The recording dropped {}, so the real load was higher.",
                counted(dropped, "request")
            ));
        }
        this.check_recordings(args, fleet, options);
        this.check_model(fleet, trace);
        this.check_simulation(trace, &summary, options);
        this
    }

    /// One check covers all that a replay may lack. Without the check, only the known gaps can withhold a number.
    fn check_past(&mut self, fleet: &Fleet, options: &Options) {
        let has_targets = slos(options).is_some();
        if self.differs_from_past() {
            self.unknowns.push("how your fleet behaves");
        }
        if let Some(past) = &self.past {
            self.doubts.extend(past.doubts(has_targets));
        } else if fleet.of_trace.is_some() {
            self.doubt("The replay wasn't checked against what happened, because the recording doesn't show that. Record again.");
        }
        let is_confirmed = self.past.as_ref().is_some_and(Past::confirms_times);
        if !is_confirmed
            && matches!(&fleet.hardware, Hardware::Recorded(it) if it.fleet.is_timing_unfit && it.fleet.timing.is_some())
        {
            self.unknowns.push("the speed of each of your engines");
        }
    }

    fn check_recordings(&mut self, args: &ReplayArgs, fleet: &Fleet, options: &Options) {
        if args.max_num_seqs.or(fleet.slots()).is_none() && fleet.recording().is_some() {
            self.doubt(format!("The recording doesn't show how many requests an engine can run at once, so {} is a guess. With fewer, a smaller fleet may be slower than here. Set --max-num-seqs.", options.max_num_seqs));
        }
        for recording in fleet.recordings() {
            for doubt in open_doubts(args, fleet, recording, options) {
                let unknown = match doubt.code {
                    DoubtCode::Roles => Some("which of your engines only prefill"),
                    DoubtCode::Tier => Some("the size of your tier"),
                    _ => None,
                };
                let is_new = |unknown: &&str| !self.unknowns.contains(unknown);
                self.unknowns.extend(unknown.filter(is_new));
                self.doubt(doubt.sentence);
            }
        }
    }

    /// One model can have several names, so another name is only a doubt.
    fn check_model(&mut self, fleet: &Fleet, trace: &Trace) {
        let named = || {
            trace
                .origin
                .models
                .iter()
                .map(|model| &model.name)
                .filter(|name| !name.is_empty())
        };
        for Recording { file, fleet, .. } in fleet.recordings() {
            if let Some(main) = named().next()
                && named().all(|name| *name != fleet.model)
            {
                self.doubt(format!(
                    "The requests are for {main}, but {file} describes engines of {}. \
                     If these are different models, record the right engines.",
                    fleet.model
                ));
            }
        }
    }

    fn check_simulation(&mut self, trace: &Trace, summary: &TraceSummary, options: &Options) {
        let longest = trace
            .rows
            .iter()
            .map(|row| u64::from(row.input) + u64::from(row.output))
            .max();
        if let Some(tokens) = longest.filter(|tokens| *tokens > options.capacity_tokens).map(grouped) {
            self.doubt(format!(
                "The longest request doesn't fit into a cache, so the replay enlarged each to {tokens} tokens."
            ));
        }
        let timing = options.for_trace(trace).model_config(1).timing;
        let token_s = timing.step_base_s / timing.accepted;
        if options.model != Model::Reference && options.slo_tpot.is_some_and(|target| target.as_seconds() < token_s) {
            self.doubt(format!(
                "Even an idle engine takes {:.1} ms for each token, so no number of engines meets the TPOT SLO. Raise --slo-tpot.",
                token_s * 1e3
            ));
        }
        if options.model == Model::Reference && options.slo_tpot.is_some() {
            self.doubt("The reference model generates no output, so the TPOT SLO wasn't checked.");
        }
        let pauses = trace
            .rows
            .windows(2)
            .map(|pair| pair[1].at.since(pair[0].at).as_seconds());
        let idle_s: f64 = pauses.map(|seconds| (seconds - PAUSE_S_MAX).max(0.0)).sum();
        let is_short = summary.duration_s - idle_s < DURATION_S_MIN || summary.requests < REQUESTS_MIN;
        if is_short && options.users == 0 && slos(options).is_some() {
            self.unknowns.push("how your traffic goes on");
            self.doubt(
                "The trace is short. Its caches hardly fill, and a fleet that is too small may not fall behind yet. Replay at least five minutes and 200 requests.",
            );
        }
    }

    /// Adds a sentence about a guess, unless already present.
    pub fn doubt(&mut self, sentence: impl Into<String>) {
        let sentence = sentence.into();
        if !self.doubts.contains(&sentence) {
            self.doubts.push(sentence);
        }
    }

    /// Takes note of the fleet that the report advises.
    pub fn advise(&mut self, need: &Need) {
        // Another router's policy is unknown, so that router's recording often fails the check. Only a trial can then
        // settle the number.
        let live = self
            .live_fleet
            .as_ref()
            .filter(|live| !self.differs_from_past() || live.passes_through);
        let is_firm = self.unknowns.is_empty() && !self.differs_from_past();
        self.forecast = live.and_then(|live| live.forecast(need, is_firm));
    }

    /// Whether a replay of the recorded fleet contradicts what happened.
    pub fn differs_from_past(&self) -> bool {
        self.past.as_ref().is_some_and(|past| !past.has_passed())
    }

    /// The sentence that goes before numbers of engines that can't be trusted.
    pub fn caveat(&self) -> Option<String> {
        let unknowns = self.unknowns.join(" or ");
        let sentence = format!("These numbers are only an example, because the replay doesn't know {unknowns}.");
        let sentences = [Some(sentence), self.past.as_ref().and_then(Past::failure)];
        (!unknowns.is_empty()).then(|| sentences.into_iter().flatten().collect::<Vec<_>>().join(" "))
    }

    /// The parts after a verdict: the doubts, the trial, and the basis.
    pub fn parts(&self) -> Vec<Part> {
        let mut parts = vec![Part::Doubts(self.doubts.clone())];
        parts.extend(self.forecast.iter().flat_map(Forecast::parts));
        parts.extend(self.basis());
        parts
    }

    /// The check against the past, and what was simulated.
    pub fn basis(&self) -> Vec<Part> {
        let mut parts: Vec<Part> = self.past.iter().flat_map(Past::parts).collect();
        parts.extend([Part::Heading("Assumptions".into()), Part::Terms(self.terms.clone())]);
        parts
    }

    /// Adds the same to a JSON report.
    pub fn add_to(&self, report: &mut Value) {
        report["fleet"] = self.fleet.clone();
        report["past"] = self.past.as_ref().map(Past::json).into();
        report["doubts"] = json!(self.doubts);
        report["is_example"] = json!(!self.unknowns.is_empty());
        report["is_forecast"] = json!(self.forecast.as_ref().and_then(Forecast::sentence).is_some());
        report["trial"] = json!(self.forecast.as_ref().and_then(Forecast::trial));
    }
}

/// The doubts of a recording that the options haven't settled.
fn open_doubts(args: &ReplayArgs, fleet: &Fleet, recording: &Recording, options: &Options) -> Vec<Doubt> {
    let gives_costs = matches!(&fleet.hardware, Hardware::Recorded(source) if source.file == recording.file);
    let capacity = args.capacity_tokens.or(fleet.capacity_tokens());
    let mut doubts = Doubt::list(&recording.fleet.doubts, &recording.fleet.doubt_codes);
    doubts.retain(|doubt| match doubt.code {
        DoubtCode::Timings | DoubtCode::LoadTimes | DoubtCode::UnequalSpeeds => {
            gives_costs && options.model != Model::Reference
        }
        DoubtCode::CacheSize | DoubtCode::UnequalCaches => {
            capacity.is_none() || capacity == recording.capacity_tokens()
        }
        DoubtCode::Ranks => options.ranks() == 1,
        DoubtCode::Roles => options.prefill == 0,
        DoubtCode::Tier | DoubtCode::TierSize => args.cpu_tokens.or(args.shared_tokens).is_none(),
        DoubtCode::Requests | DoubtCode::Load | DoubtCode::Other => true,
    });
    doubts
}
