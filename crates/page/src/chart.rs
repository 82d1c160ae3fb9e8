//! Line charts as inline SVG. Places are in percent, so labels keep their size on a narrow screen.

use crate::axis::{Axis, Range, Scale};
use crate::text::{element, escape};

/// Number of colours in the style sheet.
const COLOURS: usize = 8;
/// Line patterns keep a line visible below an equal one, and on paper.
const DASHES: [&str; 6] = ["none", "9 4", "2 4", "12 5 2 5", "5 8", "16 3"];

/// A line chart with a key.
#[derive(Debug)]
pub struct Chart {
    /// The horizontal axis. If it has counts, each point gets a dot.
    pub x: Axis,
    /// The vertical axis, whose title is also the chart's.
    pub y: Axis,
    /// The lines.
    pub series: Vec<Series>,
}

/// A line of a chart.
#[derive(Debug)]
pub struct Series {
    /// The name in the key.
    pub name: String,
    /// The points as (x, y). Points that aren't finite are left out.
    pub points: Vec<(f64, f64)>,
}

impl Series {
    fn finite(&self) -> impl Iterator<Item = (f64, f64)> {
        self.points
            .iter()
            .copied()
            .filter(|(x, y)| x.is_finite() && y.is_finite())
    }
}

impl Chart {
    /// `None` if there are no points.
    pub(crate) fn html(&self) -> Option<String> {
        let points = || self.series.iter().flat_map(Series::finite);
        points().next()?;
        let x = self.x.range(points().map(|point| point.0));
        let y = self.y.range(points().map(|point| point.1));
        let (mut svg, mut key) = (self.grid(&x, &y), String::new());
        for (at, series) in self.series.iter().enumerate() {
            let name = escape(&series.name);
            let colour = format!("style=\"color:var(--s{})\"", at % COLOURS);
            let line = format!("<polyline {colour} stroke-dasharray=\"{}\"", DASHES[at % DASHES.len()]);
            let (mut places, mut dots) = (String::new(), String::new());
            for point in series.finite() {
                let (left, top) = (x.place(point.0), 100.0 - y.place(point.1));
                places += &format!("{left:.2},{top:.2} ");
                if self.x.scale == Scale::Count || series.points.len() == 1 {
                    let title = format!("<title>{name}: {} at {}</title>", y.label(point.1), x.label(point.0));
                    dots += &format!("<circle {colour} cx=\"{left:.2}%\" cy=\"{top:.2}%\" r=\"3\">{title}</circle>");
                }
            }
            svg += &format!(
                "<svg viewBox=\"0 0 100 100\" preserveAspectRatio=\"none\">{line} points=\"{places}\"/></svg>{dots}"
            );
            key += &format!("<span><svg aria-hidden=\"true\">{line} points=\"0,5 28,5\"/></svg>{name}</span>");
        }
        let (shaded, label) = &self.x.shaded;
        for (from, to) in shaded {
            let [left, right] = [from, to].map(|value| x.place(*value).clamp(0.0, 100.0));
            svg += &format!(
                "<rect class=\"shade\" x=\"{left:.2}%\" width=\"{:.2}%\" height=\"100%\"/>",
                right - left
            );
        }
        if !shaded.is_empty() {
            let sample = "<svg aria-hidden=\"true\"><rect class=\"shade\" width=\"28\" height=\"10\"/></svg>";
            key += &format!("<span>{sample}{}</span>", escape(label));
        }
        Some(format!(
            "<figure>{}<svg role=\"img\" aria-label=\"{}\">{svg}</svg><div class=\"key\">{key}</div></figure>",
            element("figcaption", &self.y.title),
            escape(&self.y.title)
        ))
    }

    fn grid(&self, x: &Range, y: &Range) -> String {
        let text = |left: f64, top: f64, (dx, dy): (i32, i32), anchor: &str, text: &str| {
            let place = format!("x=\"{left:.2}%\" y=\"{top:.2}%\" dx=\"{dx}\" dy=\"{dy}\"");
            format!("<text {place} text-anchor=\"{anchor}\">{}</text>", escape(text))
        };
        let mut svg = text(50.0, 100.0, (0, 38), "middle", &self.x.title);
        for (left, label) in x.ticks() {
            svg += &text(left, 100.0, (0, 18), "middle", &label);
        }
        for (place, label) in y.ticks() {
            let top = 100.0 - place;
            svg += &format!("<line x2=\"100%\" y1=\"{top:.2}%\" y2=\"{top:.2}%\"/>");
            svg += &text(0.0, top, (-8, 4), "end", &label);
        }
        for (value, label) in &self.x.marks {
            let left = x.place(*value);
            svg += &format!("<line class=\"mark\" x1=\"{left:.2}%\" x2=\"{left:.2}%\" y2=\"100%\"/>");
            let (dx, anchor) = if left > 50.0 { (-5, "end") } else { (5, "start") };
            svg += &text(left, 100.0, (dx, -6), anchor, label);
        }
        for (value, label) in &self.y.marks {
            let top = 100.0 - y.place(*value);
            svg += &format!("<line class=\"mark\" x2=\"100%\" y1=\"{top:.2}%\" y2=\"{top:.2}%\"/>");
            svg += &text(100.0, top, (0, 18), "end", label);
        }
        svg
    }
}
