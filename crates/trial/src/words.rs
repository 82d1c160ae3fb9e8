//! The sentences of a report.

use cairn_page::{grouped, milliseconds, percent};

use crate::design::Slo;
use crate::estimate::Interval;
use crate::report::{MONTH_HOURS, Report, TrialState};
use crate::verdict::{Obstacle, PAIRS_MIN, Verdict};

/// A p99 is worth a warning if Cairn's is this many times the rival's.
const SLOWER_TAIL: f64 = 2.0;

/// A length of time, in at most two units.
#[must_use]
pub fn span(ms: u64) -> String {
    let two = |large: u64, unit: &str, small: u64, small_unit: &str| match small {
        0 => format!("{} {unit}", grouped(large)),
        _ => format!("{large} {unit} {small} {small_unit}"),
    };
    let (seconds, minutes) = (ms / 1_000, ms / 60_000);
    match seconds {
        0 => format!("{ms} ms"),
        1..120 => format!("{} s", (ms / 100) as f64 / 10.0),
        120..3_600 => two(minutes, "min", seconds % 60, "s"),
        3_600..172_800 => two(minutes / 60, "h", minutes % 60, "min"),
        _ => format!("{} days", grouped(minutes.div_ceil(1_440))),
    }
}

/// A difference of shares in points, with its sign.
pub(crate) fn points(share: f64) -> String {
    match (share * 1_000.0).round() / 10.0 {
        points if points < 0.0 => format!("−{:.1}", -points),
        points if points > 0.0 => format!("+{points:.1}"),
        _ => "0.0".into(),
    }
}

/// A rate or a mean count, with about three digits.
pub(crate) fn rate(value: f64) -> String {
    match value {
        ..10.0 => format!("{value:.2}"),
        ..100.0 => format!("{value:.1}"),
        _ => grouped(value.round() as u64),
    }
}

pub(crate) fn range(interval: Interval) -> String {
    format!("{} to {}", points(interval.low), points(interval.high))
}

pub(crate) fn counted(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", grouped(count), if count == 1 { "" } else { "s" })
}

fn capitalized(text: &str) -> String {
    let mut letters = text.chars();
    letters
        .next()
        .map(|first| first.to_ascii_uppercase())
        .into_iter()
        .chain(letters)
        .collect()
}

/// Such as `1 to 3, 7`.
fn numbers(ascending: &[usize]) -> String {
    let runs = ascending.chunk_by(|a, b| a + 1 == *b).map(|run| match run {
        [first, .., last] => format!("{first} to {last}"),
        _ => run.iter().map(usize::to_string).collect(),
    });
    runs.collect::<Vec<_>>().join(", ")
}

pub(crate) fn slo_words(slo: Slo) -> String {
    let limits = [("TTFT", slo.ttft_ms), ("TPOT", slo.tpot_ms)].into_iter();
    let words = limits.filter_map(|(name, ms)| Some(format!("{name} {}", milliseconds(ms?))));
    words.reduce(|a, b| format!("{a}, {b}")).unwrap_or("none".into())
}

/// The SLOs for a reader who doesn't know their abbreviations.
pub(crate) fn slo_sentence(slo: Slo) -> Option<String> {
    let time = |ms: f64| {
        if ms < 1e3 {
            format!("{ms} ms")
        } else {
            format!("{} s", ms / 1e3)
        }
    };
    let first = slo
        .ttft_ms
        .map(|ms| format!("its first token arrives within {}", time(ms)));
    let later = slo
        .tpot_ms
        .map(|ms| format!("its later tokens take at most {} each on average", time(ms)));
    let limits = first.into_iter().chain(later).reduce(|a, b| format!("{a}, and {b}"))?;
    Some(format!("A request meets the SLOs if {limits}."))
}

impl Report {
    /// The two SLO attainments and the interval of their difference.
    #[must_use]
    pub fn sentence(&self) -> String {
        let (Some(cairn), Some(rival)) = (self.all.cairn.attainment, self.all.rival.attainment) else {
            return "No pair of slices has a result for both sides.".into();
        };
        let (design, engines) = (&self.design, self.design.engines);
        let kind = if design.simulated { "simulated engine" } else { "engine" };
        let your = if design.simulated { "" } else { "your " };
        let fleet = format!("{your}{}", counted(engines.into(), kind));
        let (ours, theirs) = match design.spare {
            0 => (fleet, String::new()),
            _ => (
                format!("{} of {fleet}", design.cairn_engines()),
                format!(" on all {engines}"),
            ),
        };
        let difference = self.difference.map_or_else(
            || "One pair of slices gives no interval for the difference.".into(),
            |Interval { low, high, .. }| {
                format!("The difference is between {} and {} points.", points(low), points(high))
            },
        );
        format!(
            "On {ours}, Cairn met the SLOs for {} of the requests. {} met them for {}{theirs}. {difference}",
            percent(cairn),
            capitalized(&self.rival_name()),
            percent(rival)
        )
    }

    /// The verdict, with its reason or the next step.
    #[must_use]
    pub fn conclusion(&self) -> String {
        if let Some(standby) = &self.standby {
            return standby.conclusion.clone();
        }
        let (rival, margin) = (self.rival_name(), self.margin_words());
        match (self.verdict, &self.ending) {
            (_, TrialState::Stopped(stop)) => format!("Stopped after {}. {stop}", span(stop.at_ms)),
            (Verdict::Better, _) => format!("Cairn is better than {rival}."),
            (Verdict::AsGood, _) if self.difference.is_some_and(|interval| interval.high < 0.0) => {
                format!("Cairn is slightly behind {rival}, but within the margin of {margin}.")
            }
            (Verdict::AsGood, _) => format!("Cairn is as good as {rival}, within a margin of {margin}."),
            (Verdict::Worse, _) if self.design.spare > 0 => {
                format!("Cairn is worse than {rival}. Keep the engines, or try fewer spare ones.")
            }
            (Verdict::Worse, _) => format!("Cairn is worse than {rival}."),
            (Verdict::Undecided | Verdict::Stopped, _) => format!("Undecided. {}", self.obstacle_words()),
        }
    }

    fn rival_name(&self) -> String {
        if self.design.rival_is_router {
            "your router".into()
        } else {
            format!("the policy {}", self.design.rival)
        }
    }

    pub(crate) fn margin_words(&self) -> String {
        let points = (self.margin * 10_000.0).round() / 100.0;
        format!("{points} point{}", if points == 1.0 { "" } else { "s" })
    }

    fn obstacle_words(&self) -> String {
        let (elapsed, planned) = (span(self.elapsed_ms), self.schedule.duration_ms());
        let longer = self.longer_ms.map(|ms| {
            let (more, all) = (span(ms), span(ms.saturating_add(planned)));
            format!(" At these figures, a verdict would take about {more} longer: {all} in all.")
        });
        let longer = longer.unwrap_or_default();
        match (self.obstacle.unwrap_or(Obstacle::Unfinished), &self.ending) {
            (Obstacle::Unfinished, TrialState::Interrupted(cause)) => format!(
                "The trial was interrupted after {elapsed}: {}. Only a complete trial can decide for Cairn.",
                cause.trim_end_matches('.')
            ),
            (Obstacle::Unfinished, _) => {
                format!("These are the results after {elapsed} of {}. The verdict comes at the end.", span(planned))
            }
            (Obstacle::FewPairs, _) => format!(
                "A verdict needs {PAIRS_MIN} pairs of slices with requests on both sides, and this trial has {}.{longer}",
                self.pairs_counted
            ),
            (Obstacle::WideInterval, _) => {
                format!("Cairn may be as good, or more than {} behind.{longer}", self.margin_words())
            }
            (Obstacle::CarryOver, _) => {
                "Cairn's lead shrinks in the course of the slices, so the switches may cause it. Repeat the trial with longer slices.".into()
            }
            (Obstacle::MostRequestsMiss, _) => {
                "Most requests miss the SLOs, so the comparison says little. Check the SLOs, and whether the fleet is overloaded.".into()
            }
            (Obstacle::LessWork | Obstacle::GrowingWaits | Obstacle::BadDroppedPairs | Obstacle::UnseenLoad | Obstacle::NotAlone, _) => {
                Vec::from_iter(self.vetoes.iter().map(|veto| veto.reason.as_str())).join(" ")
            }
            (Obstacle::NoSlo, _) => {
                "No SLO applied to most requests. Set a TTFT SLO and a TPOT SLO; responses that aren't streamed need both.".into()
            }
        }
    }

    /// What follows a verdict for Cairn, or a veto.
    pub(crate) fn next_step_words(&self) -> Option<String> {
        let words = match &self.standby_reference {
            _ if self.standby.is_some() || self.design.spare == 0 => return None,
            Some(_) if self.obstacle.is_some() => {
                "Keep all engines for now. A standby run can settle this: let Cairn serve alone through your busiest hours, with \
                 `cairn trial --standby` and this trial's JSON report."
            }
            Some(_) => {
                "Keep all engines for now: slices can't show that fewer hold for a day. Next, let Cairn serve alone through your busiest \
                 hours, with `cairn trial --standby` and this trial's JSON report."
            }
            None if self.vetoes.is_empty() => return None,
            None => "Keep the engines, or try fewer spare ones.",
        };
        Some(words.into())
    }

    pub(crate) fn saving_words(&self) -> Option<String> {
        let (saving, (before, after)) = (self.saving?, &self.design.currency);
        let gpus = saving.gpus.map(|gpus| {
            let gpus = (gpus * 10.0).round() / 10.0;
            format!(" with {gpus} GPU{}", if gpus == 1.0 { "" } else { "s" })
        });
        let least = if gpus.is_some() { "" } else { "at least " };
        let money = saving.monthly.map(|amount| {
            let amount = grouped(amount as u64);
            format!(", or {least}{before}{amount}{after} in a month of {MONTH_HOURS} hours")
        });
        Some(format!(
            "At this load, Cairn saves {}{}{}.",
            counted(saving.engines.into(), "engine"),
            gpus.unwrap_or_default(),
            money.unwrap_or_default()
        ))
    }

    pub(crate) fn forecast_words(&self) -> Option<String> {
        let (forecast, engines) = (self.design.forecast?, self.design.cairn_engines());
        let measured =
            (self.all.cairn.attainment).map(|share| format!(" The trial measured {} on {engines}.", percent(share)));
        Some(format!(
            "The plan forecast an SLO attainment of {} on {}.{}",
            percent(forecast.attainment),
            counted(forecast.engines.into(), "engine"),
            measured.unwrap_or_default()
        ))
    }

    /// What limits the result, and what it costs.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut all = Vec::new();
        if self.design.simulated {
            all.push("The engines are simulated. Only a trial and a standby run on your GPUs prove a saving.".into());
        }
        all.extend(self.standby.iter().flat_map(|standby| standby.warnings(self)));
        all.extend(self.carry_over_words());
        all.extend(self.price_words());
        for exclusion in &self.excluded {
            let (pairs, reason) = (numbers(&exclusion.pairs), exclusion.reason.trim_end_matches('.'));
            all.push(match exclusion.pairs.len() {
                1 => format!("Pair {pairs} doesn't count: {reason}."),
                _ => format!("Pairs {pairs} don't count: {reason}."),
            });
        }
        if self.pairs_pending > 0 {
            let pairs = counted(self.pairs_pending as u64, "pair");
            all.push(format!("The result leaves out {pairs} whose requests haven't ended."));
        }
        let (cairn, rival) = (&self.all.cairn, &self.all.rival);
        let (whole, unchecked) = (
            cairn.not_streamed + rival.not_streamed,
            cairn.unchecked + rival.unchecked,
        );
        if whole > 0 {
            all.push(format!(
                "The result includes {} without streaming. Such a response must end within the TTFT SLO plus the TPOT SLO for each later token.",
                counted(whole, "response")
            ));
        }
        if unchecked > 0 {
            let responses = counted(unchecked, "response");
            all.push(format!("No SLO applied to {responses}. Such a response counts as met."));
        }
        all.extend(self.notes.iter().cloned());
        all
    }

    fn carry_over_words(&self) -> Option<String> {
        if let Some(carry_over) = self.carry_over {
            let (early, late) = (carry_over.early.value, carry_over.late.value);
            return Some(format!(
                "Carry-over shows: the difference is {} points early in the slices, and {} late. Each side inherits the other's caches and \
                 backlog, so the true difference may be {} than the interval says. Longer slices reduce that.",
                points(early),
                points(late),
                if late > early { "higher" } else { "lower" }
            ));
        }
        let sides = [&self.all.cairn, &self.all.rival].into_iter();
        let p90 = sides
            .filter_map(|side| Some(side.end_to_end_ms?.p90))
            .reduce(f64::max)?;
        (p90 > self.schedule.warm_up_ms() as f64).then(|| {
            format!(
                "The end-to-end p90 of {} is longer than a slice's warm-up of {}. Requests then run under both sides, and the \
                 difference may look too small. Longer slices reduce that.",
                milliseconds(p90),
                span(self.schedule.warm_up_ms())
            )
        })
    }

    /// Names the requests that pay for a good result.
    fn price_words(&self) -> Vec<String> {
        let long = self.long_prompts.iter().map(|group| (group.name.clone(), group));
        let classes = self
            .classes
            .iter()
            .map(|group| (format!("the class {}", group.name), group));
        let behind = long.chain(classes).filter_map(|(name, group)| {
            let interval = group.difference.filter(|interval| interval.high < 0.0)?;
            Some(format!(
                "For {name}, Cairn's SLO attainment is lower: {} points.",
                range(interval)
            ))
        });
        let tails = self.all.cairn.ttft_ms.zip(self.all.rival.ttft_ms);
        let slo_ms = self.design.slo_ttft_ms.unwrap_or(0.0);
        let slower = tails.filter(|(ours, theirs)| ours.p99 > slo_ms.max(SLOWER_TAIL * theirs.p99));
        let slower = slower.map(|(ours, theirs)| {
            let (ours, theirs) = (milliseconds(ours.p99), milliseconds(theirs.p99));
            format!("Cairn's slowest requests wait longer: its TTFT p99 is {ours}, against {theirs}.")
        });
        behind.chain(slower).collect()
    }
}
