//! Turns what the routers report into the trial's figures, and says when the trial ends.
//!
//! Parameters are times since the command began, as in the routers' pages. `cairn-trial` counts from the first slice.

use std::collections::VecDeque;

use anyhow::Context;
use cairn_cli::output;
use cairn_router::trial::{self as wire, LEASE_MS, Turn};
use cairn_trial::{
    Decoding, Design, Outcome, PAIRS_MIN, Report, Request, Schedule, Side, Slo, Trial, TrialState, slice_length_ms,
};

use super::TrialArgs;
use super::changes::Changes;
use super::fleet::Fleet;
use super::parts::{Parts, Round};
use super::rejections::Rejections;
use super::watched::Watched;

/// The first slice begins this long after the schedule is made, so that all routers have it by then.
const LEAD_MS: u64 = 1_500;
/// A poll has the turns of this much of the past. A request's body may take that long to arrive.
const PAST_MS: u64 = 30_000;
/// After the last slice, its requests get a slice's time to end, and at least this.
const FINISH_MS_MIN: u64 = 60_000;
/// The trial ends if no router responds for this time.
const SILENCE_MS_MAX: u64 = 30_000;
/// A pair doesn't count if more than one request in this many wasn't routed as its side would.
const CROSSOVER_ONE_IN: u64 = 20;
/// The other router has failed if Cairn had to take its requests in these many rounds of a minute. One broken connection is normal.
const RESCUE_ROUNDS_EXCLUDING: usize = 2;
const RESCUE_ROUNDS_ENDING: usize = 5;
const RESCUES_KEPT_MS: u64 = 60_000;
/// Other clients' requests are named from this share of the trial's own. The engines' late reports explain less.
const OTHER_TRAFFIC_SHARE: f64 = 0.25;

/// A trial on a running fleet.
pub struct Experiment {
    trial: Trial,
    fleet: Fleet,
    pub changes: Changes,
    rejections: Rejections,
    /// The start of the first slice.
    zero_ms: u64,
    /// For each pair, its requests and the crossovers among them.
    crossovers: Vec<[u64; 2]>,
    /// The recent rounds in which Cairn took requests of the other router.
    rescues_ms: VecDeque<u64>,
    heard_ms: u64,
    /// Sums over the rounds: the rounds, the trial's sequences in flight, and those of other clients.
    in_flight: [f64; 3],
    /// Until this time, the engines may still have requests that began outside of the trial.
    settled_ms: u64,
    /// The reasons and the number of pairs that the user has seen.
    told: (Vec<String>, usize),
}

impl Experiment {
    /// `round` is the last one of the `watched` time.
    pub fn new(args: &TrialArgs, round: &Round, watched: &Watched, parts: &Parts, now_ms: u64) -> anyhow::Result<Self> {
        let page = round.pages.first().context("no router has responded")?;
        let (design, fleet) = (args.design(page)?, Fleet::new(page, args.spare)?);
        let traffic = watched.traffic(&Vec::from_iter(parts.open()), now_ms);
        if traffic.requests_per_s == 0.0 {
            output::note(
                "warning: no request has arrived so far. The pool's clients must send theirs to these routers",
            );
        }
        let slice_ms = args
            .slice_ms()
            .unwrap_or_else(|| slice_length_ms(&traffic, args.duration_ms()));
        // A seed of 32 bits stays exact in every reader of JSON.
        let seed = args.seed.unwrap_or_else(|| rand::random::<u32>().into());
        let schedule = Schedule::new(seed, slice_ms, args.duration_ms())?;
        if schedule.pairs() < PAIRS_MIN {
            output::note(format!(
                "warning: a verdict needs {PAIRS_MIN} pairs of slices; raise --duration, or lower --slice"
            ));
        }
        let mut trial = Trial::new(design, schedule);
        args.slo_notes(page).iter().for_each(|note| trial.note(note));
        if args.spare > 0 {
            trial.note(&format!(
                "The spare engines at the trial's start: {}.",
                fleet.spare_names()
            ));
        }
        Ok(Self::start(trial, fleet, watched, now_ms))
    }

    /// Like [`Self::new`], for a standby run.
    pub fn standby(run: Trial, round: &Round, watched: &Watched, now_ms: u64) -> anyhow::Result<Self> {
        let page = round.pages.first().context("no router has responded")?;
        let fleet = Fleet::standby(page, run.design().cairn_engines())?;
        Ok(Self::start(run, fleet, watched, now_ms))
    }

    fn start(mut trial: Trial, fleet: Fleet, watched: &Watched, now_ms: u64) -> Self {
        for request in &watched.kept {
            trial.observe_before(&converted(request, 0, Side::Rival, trial.design()));
        }
        let schedule = *trial.schedule();
        Self {
            trial,
            fleet,
            changes: Changes::default(),
            rejections: Rejections::default(),
            zero_ms: now_ms + LEAD_MS,
            crossovers: vec![[0; 2]; schedule.pairs()],
            rescues_ms: VecDeque::new(),
            heard_ms: now_ms,
            in_flight: [0.0; 3],
            settled_ms: now_ms + schedule.slice_ms(),
            told: Default::default(),
        }
    }

    pub fn plan_in_words(&self, routers: &str) -> String {
        let (design, schedule) = (self.trial.design(), self.trial.schedule());
        if schedule.is_standby() {
            return format!(
                "Cairn serves alone for {} on {routers} and {}. The floor is {}. On standby: {}",
                cairn_trial::span(schedule.duration_ms()),
                output::counted(design.cairn_engines(), "engine"),
                design.floor_words(),
                self.fleet.spare_names()
            );
        }
        format!(
            "{} pairs of slices of {} s on {routers}: Cairn on {} of {} engines against {}. The floor is {}",
            schedule.pairs(),
            schedule.slice_ms() as f64 / 1e3,
            design.engines - design.spare,
            design.engines,
            design.rival,
            design.floor_words()
        )
    }

    /// The turns that a poll at this time needs.
    pub fn turns(&self, now_ms: u64) -> Vec<Turn> {
        let schedule = self.trial.schedule();
        let slice = |ms: u64| ms.saturating_sub(self.zero_ms) / schedule.slice_ms();
        let turn = |slice: u64| Turn {
            from_ms: self.zero_ms + slice * schedule.slice_ms(),
            side: schedule
                .slice_at(slice * schedule.slice_ms())
                .map(|(_, side)| match side {
                    Side::Cairn => wire::Side::Cairn,
                    Side::Rival => wire::Side::Rival,
                }),
        };
        (slice(now_ms.saturating_sub(PAST_MS))..=slice(now_ms + 2 * LEASE_MS))
            .map(turn)
            .collect()
    }

    pub fn spare(&self) -> Vec<u64> {
        self.fleet.spare().iter().map(|engine| engine.id).collect()
    }

    pub fn add(&mut self, round: &Round, parts: &Parts) {
        let now_ms = round.at_ms;
        round.ended.iter().for_each(|request| self.observe(request));
        for (from_ms, reason) in &round.gaps {
            self.exclude(*from_ms, now_ms, reason);
        }
        for other in round.absent(parts) {
            self.exclude(now_ms, now_ms, &format!("router {} didn't take part", other.name));
        }
        // Without an index, only a closed port shows that a router gets no traffic.
        if round.pages.iter().all(|page| page.routers.is_none()) && parts.unheard(now_ms).next().is_none() {
            for (url, _) in round.failures.iter().filter(|(_, error)| !is_refused(error)) {
                self.exclude(now_ms, now_ms, &format!("{url} didn't take part"));
            }
        }
        self.changes.add(&round.pages);
        self.follow_rescues(round.rescued, now_ms);
        let Some(page) = round.pages.first() else { return };
        self.heard_ms = now_ms;
        self.fleet.follow(&page.engines);
        if let Some(elapsed_ms) = now_ms.checked_sub(self.zero_ms) {
            self.trial.observe_engines(elapsed_ms, page.engines.len() as u32);
            let decoding = round.pages.iter().find_map(|page| page.decoding);
            let decoding = decoding.map(|wire::Decoding { tokens, running }| Decoding { tokens, running });
            self.trial.observe_decoding(elapsed_ms, decoding);
        }
        if now_ms < self.settled_ms {
            return;
        }
        let sequences = |request: &wire::Request| f64::from(request.sequences.max(1));
        let passed: f64 = parts.open().filter(|request| request.is_passed).map(sequences).sum();
        let now = [1.0, parts.open().map(sequences).sum(), page.unexplained as f64 - passed];
        self.in_flight = [0, 1, 2].map(|at| self.in_flight[at] + now[at]);
    }

    fn observe(&mut self, request: &wire::Request) {
        let Some(counted) = self.counted(request).filter(|_| self.rejections.count(request)) else {
            return;
        };
        let pair = self
            .trial
            .schedule()
            .slice_at(counted.arrival_ms)
            .map(|(slice, _)| slice / 2);
        if let Some([all, crossovers]) = pair.and_then(|pair| self.crossovers.get_mut(pair)) {
            *all += 1;
            *crossovers += u64::from(request.is_crossover);
        }
        self.changes.count(request);
        self.trial.observe(counted);
    }

    fn follow_rescues(&mut self, rescued: u64, now_ms: u64) {
        self.rescues_ms.retain(|at_ms| at_ms + RESCUES_KEPT_MS > now_ms);
        if rescued > 0 {
            self.rescues_ms.push_back(now_ms);
            if self.rescues_ms.len() >= RESCUE_ROUNDS_EXCLUDING {
                // The streams that it cut may have begun in the slice before.
                let from_ms = self.rescues_ms[0].saturating_sub(self.trial.schedule().slice_ms());
                self.exclude(from_ms, now_ms, "the other router didn't respond");
            }
        }
    }

    /// Drops the pairs of this time, and tells the user why.
    fn exclude(&mut self, from_ms: u64, to_ms: u64, reason: &str) {
        self.settled_ms = to_ms + self.trial.schedule().slice_ms().max(FINISH_MS_MIN);
        let from_ms = from_ms.saturating_sub(self.zero_ms);
        let to_ms = to_ms.checked_sub(self.zero_ms);
        let Some(to_ms) = to_ms.filter(|_| from_ms < self.trial.schedule().duration_ms()) else {
            return;
        };
        self.trial.exclude(from_ms, to_ms, reason);
        if !self.told.0.iter().any(|told| told == reason) {
            let part = if self.trial.schedule().is_standby() {
                "time"
            } else {
                "pair of slices"
            };
            output::note(format!("warning: this {part} won't count, because {reason}"));
            self.told.0.push(reason.into());
        }
    }

    /// `None` while the trial goes on.
    pub fn ending(&self, parts: &Parts, now_ms: u64) -> Option<TrialState> {
        let (schedule, open) = (self.trial.schedule(), self.open(parts));
        let elapsed_ms = now_ms.saturating_sub(self.zero_ms);
        if let Some(stop) = self.trial.check_floor(elapsed_ms, &open) {
            return Some(TrialState::Stopped(stop));
        }
        if self.rescues_ms.len() >= RESCUE_ROUNDS_ENDING {
            let cause = format!(
                "{} didn't respond, so Cairn has routed its requests",
                self.trial.design().rival
            );
            return Some(TrialState::Interrupted(cause));
        }
        if now_ms > self.heard_ms + SILENCE_MS_MAX {
            return Some(TrialState::Interrupted("no router has responded for 30 s".into()));
        }
        let after_ms = elapsed_ms.checked_sub(schedule.duration_ms())?;
        (open.is_empty() || after_ms >= schedule.slice_ms().max(FINISH_MS_MIN)).then_some(TrialState::Complete)
    }

    /// The ending if the user ends the trial now.
    pub fn interrupted(&self, now_ms: u64) -> TrialState {
        match now_ms >= self.zero_ms + self.trial.schedule().duration_ms() {
            true => TrialState::Complete,
            false => TrialState::Interrupted("the command was ended".into()),
        }
    }

    /// `now_ms` is the time of the latest round.
    pub fn report(&self, parts: &Parts, now_ms: u64, ending: &TrialState) -> Report {
        let (mut trial, pair_ms) = (self.trial.clone(), 2 * self.trial.schedule().slice_ms());
        for (from_ms, reason) in parts.unheard(now_ms) {
            trial.exclude(
                from_ms.saturating_sub(self.zero_ms),
                now_ms.saturating_sub(self.zero_ms),
                &reason,
            );
        }
        for (pair, _) in (0..)
            .zip(&self.crossovers)
            .filter(|(_, [all, crossed])| crossed * CROSSOVER_ONE_IN > *all)
        {
            let reason = "many requests couldn't go to their side: they came through the endpoint picker, continued a stored response, \
                          needed a spare engine, or the other router didn't respond or approve their clients";
            trial.exclude(pair * pair_ms, pair * pair_ms, reason);
        }
        self.changes.notes().for_each(|note| trial.note(&note));
        if let count @ 1.. = self.rejections.left_out {
            let run = if trial.schedule().is_standby() {
                "standby run"
            } else {
                "trial"
            };
            trial.note(&format!(
                "Requests that the other router rejected in the {run}, and that don't count: {count}."
            ));
        }
        if trial.schedule().is_standby() && self.changes.may_use_spare_engines() {
            trial.exclude(0, u64::MAX, "requests for other names or paths passed through");
        }
        let [rounds, own, other] = self.in_flight;
        if other > rounds.max(OTHER_TRAFFIC_SHARE * own) {
            trial.note(&format!(
                "About {:.0} % of the engines' requests bypassed Cairn. They may have used the spare engines, so Cairn looks too \
                 good. Send all traffic to Cairn's routers.",
                100.0 * other / (own + other)
            ));
            if trial.schedule().is_standby() {
                trial.exclude(0, u64::MAX, "requests bypassed its routers");
            }
        }
        if trial.schedule().is_standby() {
            if !self.fleet.spare().is_empty() {
                trial.note(&format!("The engines on standby: {}.", self.fleet.spare_names()));
            }
            return trial.report(now_ms.saturating_sub(self.zero_ms), ending, &self.open(parts));
        }
        let mut report = trial.report(now_ms.saturating_sub(self.zero_ms), ending, &self.open(parts));
        let left_out = report.pairs.iter().filter(|pair| !pair.counts);
        let failed = left_out.fold([0; 2], |sum, pair| {
            [sum[0] + pair.sides.cairn.failed, sum[1] + pair.sides.rival.failed]
        });
        if let [cairn, rival] = failed
            && cairn + rival > 0
        {
            let note = format!(
                "Requests have also failed in the pairs that don't count: {cairn} of Cairn, and {rival} of the rival."
            );
            report.notes.push(note);
        }
        report
    }

    /// Prints the pairs that have ended since the last call, or each tenth of a standby run.
    pub fn tell_progress(&mut self, report: &Report) {
        if let Some(standby) = &report.standby {
            let (tenths, all) = ((10 * standby.elapsed_ms / standby.duration_ms) as usize, &standby.all);
            if std::mem::replace(&mut self.told.1, tenths) < tenths {
                output::note(format!(
                    "{tenths}0 % done: {} of {} requests were within the SLOs",
                    all.met, all.requests
                ));
            }
            return;
        }
        let (told, all) = (self.told.1, report.schedule.pairs());
        for pair in report.pairs.iter().filter(|pair| pair.counts && pair.number > told) {
            let [cairn, rival] =
                [&pair.sides.cairn, &pair.sides.rival].map(|side| format!("{} of {}", side.met, side.requests));
            let number = pair.number;
            output::note(format!(
                "pair {number} of {all}: within the SLOs were {cairn} requests of Cairn, and {rival} of the rival"
            ));
            self.told.1 = number;
        }
    }

    fn open(&self, parts: &Parts) -> Vec<Request> {
        parts.open().filter_map(|request| self.counted(request)).collect()
    }

    /// `None` for a request outside of the slices.
    fn counted(&self, request: &wire::Request) -> Option<Request> {
        let side = match request.side? {
            wire::Side::Cairn => Side::Cairn,
            wire::Side::Rival => Side::Rival,
        };
        let arrival_ms = request.arrival_ms.checked_sub(self.zero_ms)?;
        Some(converted(request, arrival_ms, side, self.trial.design()))
    }
}

fn is_refused(error: &anyhow::Error) -> bool {
    format!("{error:#}").contains("Connection refused")
}

fn converted(request: &wire::Request, arrival_ms: u64, side: Side, design: &Design) -> Request {
    let (output_tokens, decode_ms) = match request.progress {
        Some(progress) => (u64::from(progress.tokens) + 1, Some(progress.took_ms)),
        None => (request.output_tokens, request.ttft_ms.map(|ms| request.age_ms - ms)),
    };
    let later_tokens = output_tokens.checked_sub(1).filter(|tokens| *tokens > 0);
    let own =
        |at: usize, of_trial: Option<f64>| request.slos_ms[at].map_or(of_trial, |ms| (ms > 0).then_some(ms as f64));
    Request {
        arrival_ms,
        side,
        outcome: match request.outcome {
            wire::Outcome::Open => Outcome::Open,
            wire::Outcome::Done => Outcome::Done,
            wire::Outcome::Failed => Outcome::Failed,
            wire::Outcome::Abandoned => Outcome::Abandoned,
        },
        streamed: request.is_streamed,
        ttft_ms: request.ttft_ms,
        tpot_ms: decode_ms.zip(later_tokens).map(|(ms, tokens)| ms / tokens as f64),
        end_to_end_ms: request.age_ms,
        prompt_tokens: request.prompt_tokens,
        cached_tokens: request.cached_tokens,
        output_tokens,
        class: request.class.clone(),
        slo: Some(Slo {
            ttft_ms: own(0, design.slo_ttft_ms),
            tpot_ms: own(1, design.slo_tpot_ms),
        }),
    }
}
