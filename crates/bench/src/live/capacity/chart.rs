//! Draws goodput against the number of users as SVG: a panel for each load, and a line for each router at its best settings.

use super::report::{Entry, Report};

/// Width of a panel, and the edges of the plot inside.
const PANEL: f64 = 420.0;
const LEFT: f64 = 48.0;
const RIGHT: f64 = 396.0;
const TOP: f64 = 108.0;
const BOTTOM: f64 = 308.0;
const HEIGHT: f64 = 356.0;
/// Width of a letter of the legend, at most.
const LETTER: f64 = 7.5;
/// Colours that show on white and on black. Each has a distinct marker, for readers who cannot tell the colours apart.
const LINES: [(&str, &str); 6] = [
    ("#2f81f7", "m-4.5 0a4.5 4.5 0 1 0 9 0a4.5 4.5 0 1 0-9 0"),
    ("#009e73", "m-3.5-3.5h7v7h-7z"),
    ("#e69f00", "m0-5l4.5 8h-9z"),
    ("#cc79a7", "m0-5l5 5l-5 5l-5-5z"),
    ("#d55e00", "m0 5l4.5-8h-9z"),
    ("#8b949e", "m-5-2h10v4h-10z"),
];
/// The chart has an opaque background, and so is also legible on a page that doesn't follow the reader's colour scheme.
const STYLE: &str = "text{font:13px system-ui,sans-serif;fill:#1f2328}.title{font-size:15px;font-weight:600}\
    .minor{font-size:12px;fill:#59636e}rect{fill:#fff}.grid{stroke:#d1d9e0}\
    @media(prefers-color-scheme:dark){text{fill:#f0f6fc}.minor{fill:#9198a1}rect{fill:#0d1117}.grid{stroke:#3d444d}}";

/// The chart.
pub fn svg(report: &Report) -> String {
    let best: Vec<&Entry> = report.measurements.iter().filter(|entry| entry.best).collect();
    let mut routers: Vec<&str> = Vec::new();
    for entry in &best {
        if !routers.contains(&entry.row.as_str()) {
            routers.push(&entry.row);
        }
    }
    let (mut parts, mut x) = (Vec::new(), 24.0);
    for (number, router) in routers.iter().enumerate() {
        let name = if *router == "cairn/kv" { "cairn" } else { router };
        parts.push(line(number, &[(x, 56.0)]) + &text(x + 10.0, 60.0, "start", "", name));
        x += 36.0 + LETTER * name.len() as f64;
    }
    let mut width = 0.0;
    for load in best.chunk_by(|a, b| a.run.conditions.load == b.run.conditions.load) {
        parts.push(format!(
            "<g transform=\"translate({width})\">\n{}\n</g>",
            panel(load, &routers)
        ));
        width += PANEL;
    }
    let title = best.first().map_or_else(String::new, |entry| {
        let (engines, target) = (
            entry.run.conditions.engines,
            entry.run.conditions.slo_ttft_ms as f64 / 1e3,
        );
        let label = entry.run.conditions.engine.label();
        format!("Requests per second with a first token within {target} s, on {engines} {label}")
    });
    let width = width.max(x).max(1.5 * PANEL);
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {HEIGHT}\" width=\"{width}\" role=\"img\">\n\
         <title>{title}</title>\n<style>{STYLE}</style>\n<rect width=\"100%\" height=\"100%\" rx=\"6\"/>\n{}\n{}\n</svg>\n",
        text(18.0, 30.0, "start", "title", &title),
        parts.join("\n"),
    )
}

/// The panel of one load. Both axes begin at 0.
fn panel(entries: &[&Entry], routers: &[&str]) -> String {
    let (users, rps) = (
        |entry: &Entry| f64::from(entry.run.conditions.users),
        |entry: &Entry| entry.run.figures.goodput.rps,
    );
    let most = |of: fn(&Entry) -> f64| entries.iter().map(|entry| of(entry)).fold(1.0, f64::max);
    let step = step(most(rps));
    let steps = (most(rps) / step).ceil();
    let x = |value: f64| LEFT + (RIGHT - LEFT) * value / most(users);
    let y = |value: f64| BOTTOM - (BOTTOM - TOP) * value / (steps * step);
    // The file's name without extensions.
    let name = entries[0].run.conditions.load.split('.').next().unwrap_or_default();
    let mut parts = vec![
        text(LEFT, TOP - 14.0, "start", "", &name.replace('_', " ")),
        text(f64::midpoint(LEFT, RIGHT), BOTTOM + 36.0, "middle", "minor", "users"),
    ];
    for value in (0..=steps as u32).map(|number| f64::from(number) * step) {
        parts.push(format!("<path class=\"grid\" d=\"M{LEFT} {:.1}H{RIGHT}\"/>", y(value)));
        parts.push(text(LEFT - 8.0, y(value) + 4.0, "end", "minor", &value.to_string()));
    }
    for point in entries.chunk_by(|a, b| a.run.conditions == b.run.conditions) {
        let value = users(point[0]);
        parts.push(text(x(value), BOTTOM + 18.0, "middle", "minor", &value.to_string()));
    }
    for (number, router) in routers.iter().enumerate().rev() {
        let own = entries.iter().filter(|entry| entry.row == *router);
        let points: Vec<(f64, f64)> = own.map(|entry| (x(users(entry)), y(rps(entry)))).collect();
        parts.push(line(number, &points));
    }
    parts.join("\n")
}

/// The smallest of 1, 2, 5, 10, 20 and so on of which six steps reach `most`.
fn step(most: f64) -> f64 {
    let steps = (0..9).flat_map(|power| [1.0, 2.0, 5.0].map(|digit| digit * 10f64.powi(power)));
    steps.into_iter().find(|step| 6.0 * step >= most).unwrap_or(most)
}

/// The line of the router with this number, with markers.
fn line(number: usize, points: &[(f64, f64)]) -> String {
    let (colour, marker) = LINES[number % LINES.len()];
    let width = if number == 0 { 3.0 } else { 1.75 };
    let points: Vec<String> = points.iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
    let markers: Vec<String> = points.iter().map(|point| format!("M{point}{marker}")).collect();
    format!(
        "<polyline fill=\"none\" stroke=\"{colour}\" stroke-width=\"{width}\" points=\"{}\"/><path fill=\"{colour}\" d=\"{}\"/>",
        points.join(" "),
        markers.concat(),
    )
}

fn text(x: f64, y: f64, anchor: &str, class: &str, text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    format!("<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\" class=\"{class}\">{text}</text>")
}

#[cfg(test)]
mod tests {
    use super::super::measurement::Measurement;
    use super::*;

    #[test]
    fn line_follows_the_best_settings_on_axes_from_zero() {
        let points = [(10, 3.0, true), (10, 1.0, false), (20, 12.0, true)];
        let measurements = points.map(|(users, rps, best)| {
            let mut run = Measurement::default();
            (run.conditions.load, run.conditions.users) = ("a<b_c.jsonl.gz".to_owned(), users);
            run.figures.goodput.rps = rps;
            Entry {
                run,
                row: "smg".to_owned(),
                goodput_rps_runs: vec![rps],
                best,
            }
        });
        let svg = svg(&Report {
            engines_needed: Vec::new(),
            measurements: measurements.into(),
        });
        assert!(svg.contains("points=\"222.0,258.0 396.0,108.0\""), "{svg}");
        assert!(svg.contains(">a&lt;b c<") && svg.contains(">12<"), "{svg}");
    }
}
