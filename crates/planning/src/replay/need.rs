//! The engines that a choice needs, in words, as a table, as a chart and as JSON.

mod saving;

use cairn_cli::output::counted;
use cairn_page::{Axis, Chart, Scale, Series, grouped, milliseconds, percent};
use cairn_replay::{Options, Period};
use serde_json::{Value, json};

pub use self::saving::Saving;
use super::assumptions::Assumptions;
use super::choice::Choice;
use super::cost::Costs;
use super::document::Part;
use super::point::{Point, WAIT_PER_SLO_MAX};
use super::scope;

/// A result is narrow if the margin is less than this part of the late requests that are allowed.
const MARGIN: f64 = 0.15;
const OUT_OF_REACH: &str = "More engines may never meet these SLOs, because some requests take longer even on an idle engine. \
    Allow more time with --slo-ttft or --slo-tpot, or let the search go further with --engines.";

/// The result of a search.
pub struct Need {
    pub choice: Choice,
    /// In ascending order.
    pub points: Vec<Point>,
    /// The engines that are needed with the requests that the trace lacks.
    pub engines_high: Option<u32>,
    /// The busiest time for this choice; `None` if the search was only for the whole trace.
    pub period: Option<Period>,
}

impl Need {
    /// The smallest fleet that is enough.
    pub fn found(&self) -> Option<&Point> {
        self.points.iter().find(|point| point.is_enough)
    }

    pub fn engines(&self) -> Option<u32> {
        self.found().map(|point| point.engines)
    }

    pub fn at(&self, engines: u32) -> Option<&Point> {
        self.points.iter().find(|point| point.engines == engines)
    }

    /// Orders needs by the number of engines, and the simplest choice first among equals.
    pub fn size(&self) -> impl Ord + use<> {
        let engines = [self.engines_high, self.engines()].map(|engines| engines.unwrap_or(u32::MAX));
        (engines, self.choice.kind)
    }

    /// The fleet with the given number of `engines`, and the P/D split that was found for that size.
    pub fn fleet(&self, engines: u32) -> Options {
        let fleet = self.choice.fleet(engines);
        let prefill = self.at(engines).map_or(fleet.prefill, |point| point.prefill);
        Options { prefill, ..fleet }
    }

    pub fn gpus(&self, engines: Option<u32>, costs: &Costs) -> Option<u64> {
        Some(costs.gpus(&self.fleet(engines?)))
    }

    /// The needed GPUs and the cost, in words.
    pub fn cost(&self, costs: &Costs) -> Option<String> {
        Some(costs.words(self.gpus(self.engines(), costs)?, self.gpus(self.engines_high, costs)))
    }

    /// The choice in words, with the P/D split.
    pub fn name(&self) -> String {
        match self.found().filter(|_| self.choice.kind.finds_split()) {
            Some(point) => format!(
                "kv with {}a P/D split into {} prefill and {} decode",
                if self.choice.kind.adds_peer_fetch() {
                    "peer fetch and "
                } else {
                    ""
                },
                point.prefill,
                point.engines - point.prefill
            ),
            None => self.choice.name.clone(),
        }
    }

    /// Such as `4` or `4 to 6`.
    fn count(&self) -> Option<String> {
        let engines = self.engines()?;
        Some(match self.engines_high {
            Some(high) if high == engines => grouped(engines.into()),
            Some(high) => format!("{engines} to {high}"),
            None => format!("{engines} or more"),
        })
    }

    /// Such as `4 engines` or `4 to 6 engines`.
    pub fn amount(&self) -> Option<String> {
        let plural = if self.engines_high == Some(1) { "" } else { "s" };
        Some(format!("{} engine{plural}", self.count()?))
    }

    /// The result as a sentence without a full stop.
    pub fn sentence(&self, assumptions: &Assumptions) -> String {
        let (name, share) = (self.name(), self.choice.options.target_share);
        let goal = match &self.period {
            Some(period) => format!("an SLO attainment of {share}, also in {}", scope::busiest(period)),
            None => format!("an SLO attainment of {share}"),
        };
        let condition = if assumptions.knows_prefixes {
            ""
        } else {
            ", if no prompts share a prefix"
        };
        if let Some(amount) = self.amount() {
            return format!("{name} needs {amount} for {goal}{condition}");
        }
        let most = self.points.last().map(|point| {
            let share = (!point.is_given_up).then(|| format!(", which reach {}", point.percent()));
            format!(" even with {} engines{}", point.engines, share.unwrap_or_default())
        });
        format!("{name} doesn't reach {goal}{}{condition}", most.unwrap_or_default())
    }

    /// Says why a smaller fleet that reaches the share doesn't count, if any.
    pub fn smaller_fleet(&self) -> Option<String> {
        let smaller = self.points.iter().take_while(|point| !point.is_enough);
        let point = smaller
            .filter(|point| point.share >= f64::from(self.choice.options.target_share))
            .last()?;
        let reason = match point.behind_s {
            Some(seconds) => format!("its queue keeps growing. It falls behind by {seconds:.0} s"),
            None => format!(
                "its late requests wait too long. Its TTFT p99 is {}, more than {WAIT_PER_SLO_MAX} times the SLO",
                milliseconds(point.ttft_ms.p99)
            ),
        };
        let name = &self.choice.name;
        let engines = counted(point.engines, "engine");
        Some(format!(
            "{engines} would look enough for {name}, but {reason}, so that fleet doesn't count."
        ))
    }

    /// Adds what the number alone would hide.
    pub fn add_doubts(&self, assumptions: &mut Assumptions) {
        let Some(point) = self.found() else {
            return assumptions.doubt(OUT_OF_REACH);
        };
        let (options, name, engines) = (&self.choice.options, self.name(), counted(point.engines, "engine"));
        if 1.0 - point.share > options.target_share.late() * (1.0 - MARGIN) {
            let share = point.percent();
            assumptions.doubt(format!(
                "On {engines}, {name} is only just enough, with {share}. Similar traffic may need one more."
            ));
        }
        if point.engines > 1 && point.engines == options.engines_per_host {
            assumptions.doubt("Fewer engines than one host has may be enough. The search tried no such fleet.");
        }
    }

    pub fn json(&self, costs: &Costs) -> Value {
        let (choice, found, gpus) = (&self.choice, self.found(), self.gpus(self.engines(), costs));
        let (given_up, points): (Vec<&Point>, _) = self.points.iter().partition(|point| point.is_given_up);
        json!({
            "kind": choice.kind, "name": self.name(), "policy": choice.policy.label, "gib": choice.gib,
            "engines": self.engines(), "engines_high": self.engines_high, "prefill": found.map(|point| point.prefill),
            "share": found.map(|point| point.share), "points": points,
            "given_up": given_up.iter().map(|point| point.engines).collect::<Vec<_>>(),
            "gpus": gpus, "are_gpus_known": costs.knows_gpus(), "monthly_cost": gpus.and_then(|gpus| costs.monthly(gpus as f64)),
            "period": self.period.as_ref().map(scope::json),
        })
    }
}

/// A table and a chart that compare the needs.
pub fn parts(needs: &[Need], options: &Options, assumptions: &Assumptions, costs: &Costs) -> Vec<Part> {
    parts_with_savings(needs, None, options, assumptions, costs)
}

/// The report's parts, with what each need saves against the `present` need.
pub fn parts_with_savings(
    needs: &[Need],
    present: Option<&Need>,
    options: &Options,
    assumptions: &Assumptions,
    costs: &Costs,
) -> Vec<Part> {
    // Large fleets that a search passed through would squeeze the others.
    let most = needs.iter().filter_map(Need::engines).max();
    let most = most.map_or(u32::MAX, |most| (2 * most).max(options.engines));
    let series = needs.iter().map(|need| {
        let points = need
            .points
            .iter()
            .filter(|point| point.engines <= most && !point.is_given_up);
        Series {
            name: need.choice.name.clone(),
            points: points
                .map(|point| (point.engines.into(), point.share * 100.0))
                .collect(),
        }
    });
    let goal = options.target_share;
    let chart = Chart {
        x: Axis::new("engines", Scale::Count).mark(options.engines.into(), "given fleet"),
        y: Axis::new("SLO attainment", Scale::Percent).mark(f64::from(goal) * 100.0, &format!("goal: {goal}")),
        series: series.collect(),
    };
    let mut heading = "Engines for each choice".to_owned();
    heading.extend(assumptions.caveat().map(|_| ", as an example"));
    let mut parts = vec![Part::Heading(heading)];
    let busiest = needs
        .iter()
        .min_by_key(|need| need.size())
        .and_then(|need| need.period.as_ref());
    parts.extend(busiest.map(|period| {
        Part::Text(format!(
            "The SLO attainment is that of the busiest time. {}",
            scope::words(period)
        ))
    }));
    parts.push(Part::Table(table(needs, present, options.engines, assumptions, costs)));
    parts.extend(costs.basis().map(Part::Text));
    parts.push(Part::Chart(Box::new(chart)));
    parts
}

/// A header, and the cell of a need.
type Column<'a> = (&'a str, &'a dyn Fn(&Need) -> Option<String>);

/// A row for each need. Columns without any value are left out.
fn table(
    needs: &[Need],
    present: Option<&Need>,
    given: u32,
    assumptions: &Assumptions,
    costs: &Costs,
) -> Vec<Vec<String>> {
    let on_given = format!("On the given {given}");
    let gpus = |need: &Need| need.gpus(need.engines(), costs);
    let columns: [Column; 10] = [
        ("Choice", &|need| Some(need.name())),
        ("Engines", &|need| need.count().or(Some("out of reach".into()))),
        (if costs.knows_gpus() { "GPUs" } else { "GPUs, at least" }, &|need| {
            gpus(need).map(grouped)
        }),
        ("A month", &|need| costs.money(gpus(need)? as f64)),
        ("Saves", &|need| {
            Some(Saving::against_need(need, present?, costs)?.short(costs))
        }),
        ("SLO attainment", &|need| need.found().map(Point::percent)),
        ("With one fewer", &|need| {
            need.at(need.engines()? - 1).map(Point::percent)
        }),
        (&on_given, &|need| need.at(given).map(Point::percent)),
        ("Cached", &|need| {
            Some(percent(need.found().filter(|_| assumptions.knows_prefixes)?.hit))
        }),
        ("TTFT p99", &|need| Some(milliseconds(need.found()?.ttft_ms.p99))),
    ];
    let mut rows = vec![Vec::new(); needs.len() + 1];
    for (header, cell) in columns {
        if needs.iter().any(|need| cell(need).is_some()) {
            let cells = needs.iter().map(|need| cell(need).unwrap_or_else(|| "-".into()));
            for (row, cell) in rows.iter_mut().zip([header.to_owned()].into_iter().chain(cells)) {
                row.push(cell);
            }
        }
    }
    rows
}
