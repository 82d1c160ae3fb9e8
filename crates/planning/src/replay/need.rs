//! The engines that a choice needs, in words, as a table, as a chart and as JSON.

use cairn_cli::output::counted;
use cairn_page::{Axis, Chart, Scale, Series, milliseconds, percent};
use cairn_replay::trace::Trace;
use cairn_replay::{Latency, Options, Run};
use serde::Serialize;
use serde_json::{Value, json};

use super::args::PolicyArg;
use super::assumptions::Assumptions;
use super::document::Part;

/// A result is narrow if it leaves less than this part of the late requests that are allowed.
const MARGIN: f64 = 0.15;
/// Late requests wait long from this multiple of the target on.
const LONG_WAIT: f64 = 5.0;

/// A fleet keeps up if the work that is left at the end of the trace takes at most this share of the trace's time, or so many
/// seconds. Bursts leave that much.
const BACKLOG_SHARE_MAX: f64 = 0.05;
const BACKLOG_S_MAX: f64 = 20.0;

/// A way to serve the trace.
#[derive(Clone)]
pub struct Choice {
    pub kind: Kind,
    /// In words.
    pub name: String,
    pub policy: PolicyArg,
    /// The given fleet, with the changes of this choice.
    pub options: Options,
    /// The size of the tier of each host, or of the store, that it adds.
    pub gib: Option<u64>,
}

/// What a choice changes, the simplest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Nothing: the policy is one that the user or the recording named.
    Policy,
    /// `kv`, with the targets in the routers' settings.
    Kv,
    KvWithoutTargets,
    CpuTier,
    SharedStore,
    Split,
}

impl Choice {
    /// A policy on the given fleet.
    pub fn of(policy: PolicyArg, options: &Options) -> Self {
        Self {
            kind: Kind::Policy,
            name: policy.label.clone(),
            policy,
            options: options.clone(),
            gib: None,
        }
    }
}

/// The result of a choice on one number of engines.
#[derive(Clone, Copy, Serialize)]
pub struct Point {
    pub engines: u32,
    /// Those among them that only prefill.
    pub prefill: u32,
    /// Share of the requests in time.
    pub share: f64,
    /// Set if the fleet falls behind: the seconds from the last request to the last first token.
    behind_s: Option<f64>,
    pub is_enough: bool,
    hit: f64,
    ttft_ms: Latency,
    tpot_ms: Option<Latency>,
}

impl Point {
    pub fn of(run: &Run, trace: &Trace, options: &Options) -> Self {
        let share = run.goodput.map_or(0.0, |good| good.request_share);
        let behind_s = behind_s(run, trace, options);
        Self {
            engines: options.engines,
            prefill: options.prefill,
            share,
            behind_s,
            is_enough: behind_s.is_none() && share >= f64::from(options.target_share),
            hit: run.hit,
            ttft_ms: run.ttft_ms,
            tpot_ms: run.tpot_ms,
        }
    }

    /// Higher is better, and 1 is the most.
    pub fn score(&self) -> f64 {
        self.behind_s.map_or(self.share, |seconds| -seconds)
    }

    /// The share in percent. It is rounded down, so that a miss never looks like the goal.
    pub fn percent(&self) -> String {
        percent((self.share * 1e3 + 1e-9).floor() / 1e3)
    }
}

/// A fleet that is too small can serve most requests in time by putting off the longest until the trace ends. Real traffic doesn't end.
fn behind_s(run: &Run, trace: &Trace, options: &Options) -> Option<f64> {
    let duration_s = trace.rows.last()?.at.as_seconds();
    let served: u64 = run.windows.iter().map(|window| window.requests).sum();
    let backlog_s = served as f64 / run.throughput_rps - duration_s;
    let longest = trace.rows.iter().map(|row| row.input).max()?;
    let timing = options.for_trace(trace).model_config(longest).timing;
    let own_s = (timing.prefill_s(0, longest.into()) + timing.expert_token_s * f64::from(longest))
        .max(options.slo_ttft.unwrap_or_default().as_seconds());
    (options.users == 0 && backlog_s > own_s + BACKLOG_S_MAX.max(BACKLOG_SHARE_MAX * duration_s)).then_some(backlog_s)
}

/// The result of a search.
pub struct Need {
    pub choice: Choice,
    /// In ascending order.
    pub points: Vec<Point>,
    /// The engines that are needed with the requests that the trace lacks.
    pub engines_high: Option<u32>,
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

    /// The choice in words, with its split.
    pub fn name(&self) -> String {
        match self.found().filter(|_| self.choice.kind == Kind::Split) {
            Some(point) => format!(
                "kv with a split into {} prefill and {} decode",
                point.prefill,
                point.engines - point.prefill
            ),
            None => self.choice.name.clone(),
        }
    }

    /// Such as `4 engines` or `4 to 6 engines`.
    pub fn amount(&self) -> Option<String> {
        let engines = self.engines()?;
        Some(match self.engines_high {
            Some(high) if high == engines => counted(engines, "engine"),
            Some(high) => format!("{engines} to {high} engines"),
            None => format!("{engines} or more engines"),
        })
    }

    /// The result as a sentence without a full stop.
    pub fn sentence(&self, assumptions: &Assumptions) -> String {
        let (name, goal) = (
            self.name(),
            format!("{} of the requests in time", self.choice.options.target_share),
        );
        let condition = if assumptions.knows_prefixes {
            ""
        } else {
            ", if no prompts share a prefix"
        };
        if let Some(amount) = self.amount() {
            return format!("{name} needs {amount} to serve {goal}{condition}");
        }
        let most = self.points.last().map(|point| {
            let (engines, share) = (point.engines, point.percent());
            format!(" even with {engines} engines, which serve {share}")
        });
        format!(
            "{name} doesn't serve {goal}{}{condition}; raise --slo-ttft, --slo-tpot or --engines",
            most.unwrap_or_default()
        )
    }

    /// Says why a smaller fleet that reaches the share doesn't count, if there is one.
    pub fn smaller_fleet(&self) -> Option<String> {
        let smaller = self.points.iter().take_while(|point| !point.is_enough);
        let point = smaller
            .filter(|point| point.share >= f64::from(self.choice.options.target_share))
            .last()?;
        let (name, engines, seconds) = (&self.choice.name, counted(point.engines, "engine"), point.behind_s?);
        Some(format!(
            "On {engines}, {name} reaches the share but falls behind: requests still wait {seconds:.0} s after the last one came."
        ))
    }

    /// Adds what the number alone would hide.
    pub fn add_doubts(&self, assumptions: &mut Assumptions) {
        let Some(point) = self.found() else { return };
        let (options, name, engines) = (&self.choice.options, self.name(), counted(point.engines, "engine"));
        if 1.0 - point.share > options.target_share.late() * (1.0 - MARGIN) {
            let share = point.percent();
            assumptions.doubt(format!(
                "On {engines}, {name} is only just enough, with {share}. Similar traffic may need one more."
            ));
        }
        if options
            .slo_ttft
            .is_some_and(|target| point.ttft_ms.p99 > LONG_WAIT * target.as_seconds() * 1e3)
        {
            let wait = milliseconds(point.ttft_ms.p99);
            assumptions.doubt(format!("On {engines}, {name} lets 1 % of the requests wait {wait} or more. If that is too long, raise --target-share."));
        }
        if point.engines > 1 && point.engines == options.engines_per_host {
            assumptions.doubt("The search tried no fleet that is smaller than one host.");
        }
    }

    pub fn json(&self) -> Value {
        let (choice, found) = (&self.choice, self.found());
        json!({
            "kind": choice.kind, "name": self.name(), "policy": choice.policy.label, "gib": choice.gib,
            "engines": self.engines(), "engines_high": self.engines_high, "prefill": found.map(|point| point.prefill),
            "share": found.map(|point| point.share), "points": self.points,
        })
    }
}

/// A chart and a table that compare the needs.
pub fn parts(needs: &[Need], options: &Options, assumptions: &Assumptions) -> [Part; 3] {
    // Large fleets that a search passed through would squeeze the others.
    let most = needs.iter().filter_map(Need::engines).max();
    let most = most.map_or(u32::MAX, |most| (2 * most).max(options.engines));
    let series = needs.iter().map(|need| {
        let points = need.points.iter().filter(|point| point.engines <= most);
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
        y: Axis::new("Requests in time", Scale::Percent).mark(f64::from(goal) * 100.0, &format!("goal: {goal}")),
        series: series.collect(),
    };
    let given = format!("On the given {}", options.engines);
    let header = [
        "Choice",
        "Needs",
        "In time",
        "With one fewer",
        &given,
        "Cached",
        "99 % start within",
    ];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    rows.extend(needs.iter().map(|need| {
        let found = need.found();
        let cells = [
            Some(need.name()),
            need.amount().or(Some("out of reach".into())),
            found.map(Point::percent),
            found.and_then(|point| need.at(point.engines - 1)).map(Point::percent),
            need.at(options.engines).map(Point::percent),
            found
                .filter(|_| assumptions.knows_prefixes)
                .map(|point| percent(point.hit)),
            found.map(|point| milliseconds(point.ttft_ms.p99)),
        ];
        cells.map(|cell| cell.unwrap_or_else(|| "-".into())).to_vec()
    }));
    [
        Part::Heading("Engines for each choice".into()),
        Part::Chart(chart),
        Part::Table(rows),
    ]
}
