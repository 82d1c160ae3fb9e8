//! The engines that a choice needs over the time of a trace, and what an autoscaler would save.

use cairn_page::{Axis, Chart, Scale, Series, percent};
use cairn_replay::{Autoscaler, Options, Period};
use serde_json::{Value, json};

use super::choice::Kind;
use super::cost::Costs;
use super::document::Part;
use super::need::Need;
use super::point::Point;
use super::scope::{Peak, Sample, clock};
use super::simulator::Simulator;
use super::sizing::Search;

/// Expected simulations.
pub const RUNS: u64 = 8;
/// Columns of the table.
const COLUMNS_MAX: usize = 12;
/// A time with fewer requests says nothing about a share.
const REQUESTS_MIN: usize = 20;
/// A period is representative of a load level if no neighbour has more than this multiple of the period's load.
const NEIGHBOUR_LOAD_MAX: f64 = 1.25;
/// Shortest trace for an autoscaler estimate, in stabilization windows. A shorter trace is mostly the autoscaler's
/// start.
const WINDOWS_MIN: f64 = 2.0;

/// The need over time.
pub struct Course {
    /// Each period with the number of needed engines.
    steps: Vec<(Period, u32)>,
    /// The fleet of the busiest time.
    peak: Options,
    scaled: Option<Scaled>,
}

/// A fleet with an autoscaler.
struct Scaled {
    rule: Autoscaler,
    mean_engines: f64,
    /// The number of engines in each step.
    engines: Vec<u32>,
    /// The result, if simulated.
    point: Option<Point>,
}

impl Course {
    /// Sizes a quiet and a middling time, and interpolates the others by load. `None` if no fleet was enough, or after
    /// an interruption.
    pub fn find(simulator: &Simulator, peak: &Peak, need: &Need) -> anyhow::Result<Option<Self>> {
        let (Some(found), Some(busiest)) = (need.found(), &need.period) else {
            return Ok(None);
        };
        let periods = peak.load.course(busiest);
        let mut choice = need.choice.clone();
        choice.options = need.fleet(found.engines);
        let fleet = choice.options.clone();
        // Each period uses the P/D split of the busiest period.
        choice.kind = Kind::Kv;
        let size = |simulator: &Simulator, period: &&Period| {
            let samples = [Sample::of((*period).clone(), simulator.trace, &fleet)];
            let start = (f64::from(found.engines) * period.load / busiest.load).ceil() as u32;
            let engines = Search::new(simulator, choice.clone(), &samples).fewest(start)?;
            Ok((period.load, engines.unwrap_or(found.engines).min(found.engines)))
        };
        let mut levels = simulator.each(&levels(&periods, busiest), |_| RUNS / 2, size)?;
        levels.push((busiest.load, found.engines));
        let least = fleet.engines_per_host.max(1 + u32::from(fleet.prefill > 0));
        let engines = |period: Period| {
            let engines = interpolate(&levels, period.load).clamp(least, found.engines);
            (period, engines)
        };
        let mut course = Self {
            steps: periods.into_iter().map(engines).collect(),
            peak: fleet,
            scaled: None,
        };
        match course.scale(simulator, need, peak.replaces_trace) {
            _ if simulator.interrupt.is_requested() => Ok(None),
            scaled => {
                course.scaled = scaled?;
                Ok(Some(course))
            }
        }
    }

    /// Simulates the autoscaler of the manual. If the trace is too large, or hosts share a tier, only applies the
    /// autoscaler's rule to the need.
    fn scale(&self, simulator: &Simulator, need: &Need, is_too_large: bool) -> anyhow::Result<Option<Scaled>> {
        let rule = Autoscaler::between(1, self.peak.engines);
        let (first, at_start) = &self.steps[0];
        let (step_s, window_s) = (first.to_s - first.from_s, rule.stabilization.as_seconds());
        // A replay with an autoscaler reports that autoscaler instead.
        if step_s * (self.steps.len() as f64) < WINDOWS_MIN * window_s || self.peak.autoscaler.is_some() {
            return Ok(None);
        }
        if is_too_large || self.peak.engines_per_host > 1 {
            let steps = |seconds: f64| (seconds / step_s).round() as usize;
            let (back, ahead) = (steps(window_s), steps(self.peak.engine_start().as_seconds()));
            let around = |at: usize| self.steps.iter().take(at + ahead + 1).skip(at.saturating_sub(back));
            let engines: Vec<u32> = (0..self.steps.len())
                .filter_map(|at| around(at).map(|step| step.1).max())
                .collect();
            return Ok(Some(Scaled {
                rule,
                mean_engines: engines.iter().copied().map(f64::from).sum::<f64>() / engines.len() as f64,
                engines,
                point: None,
            }));
        }
        let options = Options {
            autoscaler: Some(rule),
            gives_up: true,
            // Routers count the needed engines by the SLOs.
            target: self.peak.target.or(self.peak.slo_ttft).filter(|_| self.peak.queue),
            target_tpot: self.peak.target_tpot.or(self.peak.slo_tpot).filter(|_| self.peak.queue),
            ..self.peak.resized(*at_start)
        };
        let run = simulator.one("an autoscaler", &need.choice.policy.config, &options)?;
        let point = Some(Point::of(&run, simulator.trace, &options));
        Ok(run.scaling.map(|scaling| {
            let replicas = |(period, _): &(Period, u32)| {
                let of_role = scaling.roles.iter().filter_map(|role| {
                    let until = role.steps.partition_point(|step| step.at_s <= period.to_s);
                    Some(role.steps[..until].last()?.replicas)
                });
                of_role.sum()
            };
            Scaled {
                rule,
                mean_engines: scaling.mean_engines,
                engines: self.steps.iter().map(replicas).collect(),
                point,
            }
        }))
    }

    fn saved_share(&self, scaled: &Scaled) -> f64 {
        1.0 - scaled.mean_engines / f64::from(self.peak.engines)
    }

    fn savings(&self, scaled: &Scaled, costs: &Costs) -> String {
        let (share, goal) = (self.saved_share(scaled), self.peak.target_share);
        if scaled.point.is_some_and(|point| point.is_given_up) {
            return format!("An autoscaler can't follow this traffic: its SLO attainment would be below {goal}.");
        }
        let money = costs.money(share * costs.gpus(&self.peak) as f64);
        let money = money.map(|money| format!(", or {money} a month")).unwrap_or_default();
        let (mean, saved) = (
            scaled.mean_engines,
            format!("{:.0} % of the GPU hours{money}", share * 100.0),
        );
        match scaled.point {
            _ if share < 0.005 => format!("Autoscaling would save nothing: it would run {mean:.1} engines on average."),
            Some(point) if point.is_enough => format!(
                "Autoscaling would run {mean:.1} engines on average, and save {saved}. Its SLO attainment would be {} over all requests, and lower in a sudden peak.",
                percent(point.share)
            ),
            Some(point) => format!(
                "Autoscaling would save {saved}, but miss the goal: its engines start too late. Its SLO attainment would be {} over all requests.",
                point.percent()
            ),
            None => format!(
                "Autoscaling would save up to {saved}, with {mean:.1} engines on average. That is calculated from this need, and a real autoscaler keeps some reserve."
            ),
        }
    }

    pub fn parts(&self, name: &str, costs: &Costs, is_example: bool) -> Vec<Part> {
        let hours = |(period, _): &(Period, u32)| f64::midpoint(period.from_s, period.to_s) / 3_600.0;
        let line = |name: &str, engines: &mut dyn Iterator<Item = u32>| Series {
            name: name.into(),
            points: self.steps.iter().map(hours).zip(engines.map(f64::from)).collect(),
        };
        let mut series = vec![line("needed", &mut self.steps.iter().map(|step| step.1))];
        let scaled = self
            .scaled
            .iter()
            .filter(|scaled| scaled.point.is_none_or(|point| !point.is_given_up));
        series.extend(scaled.map(|scaled| line("with autoscaling", &mut scaled.engines.iter().copied())));
        let chart = Chart {
            x: Axis::new("hours since the start of the traffic", Scale::Linear),
            y: Axis::new("Engines", Scale::Count).mark(self.peak.engines.into(), "fixed fleet"),
            series,
        };
        let mut table = vec![vec!["From hour".to_owned()], vec!["Engines".to_owned()]];
        for steps in self.steps.chunks(self.steps.len().div_ceil(COLUMNS_MAX)) {
            table[0].push(clock(steps[0].0.from_s));
            table[1].extend(steps.iter().map(|step| step.1).max().map(|most| most.to_string()));
        }
        let mut parts = vec![
            Part::Heading(format!(
                "Need over time{}",
                if is_example { ", as an example" } else { "" }
            )),
            Part::Text(format!(
                "This is the need of {name}. The busiest time and up to two quieter ones were simulated, and the others follow from their load."
            )),
            Part::Chart(Box::new(chart)),
            Part::Table(table),
        ];
        parts.extend(self.scaled.iter().map(|scaled| {
            let window_min = scaled.rule.stabilization.as_seconds() / 60.0;
            Part::Text(format!(
                "{} Engines take {:.0} s to start, and stay for {window_min:.0} minutes after they were last needed.",
                self.savings(scaled, costs),
                self.peak.engine_start().as_seconds()
            ))
        }));
        parts
    }

    pub fn json(&self, costs: &Costs) -> Value {
        let step = |(period, engines): &(Period, u32)| json!({"from_s": period.from_s, "to_s": period.to_s, "engines": engines});
        let autoscaling = self
            .scaled
            .as_ref()
            .filter(|scaled| scaled.point.is_none_or(|point| !point.is_given_up));
        let autoscaling = autoscaling.map(|scaled| {
            let share = self.saved_share(scaled);
            json!({
                "mean_engines": scaled.mean_engines, "saved_share": share,
                "saved_monthly": costs.monthly(share * costs.gpus(&self.peak) as f64), "share": scaled.point.map(|point| point.share),
            })
        });
        json!({"steps": self.steps.iter().map(step).collect::<Vec<_>>(), "autoscaling": autoscaling})
    }
}

/// The quietest period, and a period about halfway between the quietest and the busiest.
fn levels<'a>(periods: &'a [Period], busiest: &Period) -> Vec<&'a Period> {
    // A simulation includes a part of the neighbours, whose queue mustn't count as the need of a quieter time.
    let is_usable = |(at, period): &(usize, &Period)| {
        let mut around = periods.iter().take(at + 2).skip(at.saturating_sub(1));
        period.rows.len() >= REQUESTS_MIN && around.all(|other| other.load <= NEIGHBOUR_LOAD_MAX * period.load)
    };
    let nearest = |load: f64| {
        let usable = periods.iter().enumerate().filter(is_usable).map(|(_, period)| period);
        usable.min_by(|a, b| (a.load - load).abs().total_cmp(&(b.load - load).abs()))
    };
    let Some(quiet) = nearest(0.0).filter(|quiet| quiet.load < busiest.load) else {
        return Vec::new();
    };
    // Between two similar loads, chance would decide the slope.
    let (middle, reach) = (quiet.load.midpoint(busiest.load), (busiest.load - quiet.load) / 4.0);
    let middling = nearest(middle).filter(|period| (period.load - middle).abs() <= reach);
    [quiet].into_iter().chain(middling).collect()
}

/// The engines for a load, from `levels` of (load, engines) in ascending order. No load needs no engines.
fn interpolate(levels: &[(f64, u32)], load: f64) -> u32 {
    let mut below = (0.0, 0.0);
    for &(level, engines) in levels {
        let engines = f64::from(engines).max(below.1);
        if load < level {
            return (below.1 + (engines - below.1) * (load - below.0) / (level - below.0)).round() as u32;
        }
        below = (level, engines);
    }
    below.1 as u32
}
