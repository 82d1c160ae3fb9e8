//! Axes of charts, with ticks at round values.

use crate::text::grouped;

/// The range of the values has at most this many steps, so that the labels fit on a phone.
const STEPS_MAX: f64 = 5.0;

/// How an axis places its values, none of which is negative.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scale {
    /// Evenly, from 0.
    Linear,
    /// Evenly, from 0, with ticks at whole numbers.
    Count,
    /// Up to 100, from 0 or from 50.
    Percent,
    /// By powers of ten, from 0.1 at the least.
    Logarithmic,
}

/// An axis of a chart.
#[derive(Debug)]
pub struct Axis {
    pub(crate) title: String,
    pub(crate) scale: Scale,
    pub(crate) marks: Vec<(f64, String)>,
    /// The shaded ranges, and their name in the key.
    pub(crate) shaded: (Vec<(f64, f64)>, String),
}

impl Axis {
    /// An axis whose range follows the chart's points.
    #[must_use]
    pub fn new(title: &str, scale: Scale) -> Self {
        Self {
            title: title.into(),
            scale,
            marks: Vec::new(),
            shaded: Default::default(),
        }
    }

    /// Adds a line across the chart at `value`.
    #[must_use]
    pub fn mark(mut self, value: f64, label: &str) -> Self {
        self.marks.push((value, label.into()));
        self
    }

    /// Shades these ranges of a horizontal axis. The key explains them with `label`.
    #[must_use]
    pub fn shade(mut self, ranges: impl Iterator<Item = (f64, f64)>, label: &str) -> Self {
        self.shaded = (ranges.collect(), label.into());
        self
    }

    /// A range that includes the marks and `values`, which are finite.
    pub(crate) fn range(&self, values: impl Iterator<Item = f64>) -> Range {
        let scale = self.scale;
        let values = values
            .chain(self.marks.iter().map(|mark| mark.0))
            .map(|value| scale.apply(value));
        let (least, most) = values.fold((f64::MAX, 0.0_f64), |(a, b), value| (a.min(value), b.max(value)));
        let (low, span) = match scale {
            Scale::Linear | Scale::Count => (0.0, most.max(1.0)),
            Scale::Percent if least >= 50.0 => (50.0, 50.0),
            Scale::Percent => (0.0, 100.0),
            Scale::Logarithmic => (least.floor(), (most - least.floor()).max(1.0)),
        };
        let step = match scale {
            Scale::Linear | Scale::Percent => round_up(span / STEPS_MAX),
            // Counts have short labels.
            Scale::Count => round_up(span / STEPS_MAX / 2.0).max(1.0),
            Scale::Logarithmic => round_up(span / STEPS_MAX).max(1.0),
        };
        Range {
            scale,
            low,
            step,
            steps: (span / step).ceil() as u32,
        }
    }
}

impl Scale {
    fn apply(self, value: f64) -> f64 {
        if self == Self::Logarithmic {
            value.max(0.1).log10()
        } else {
            value
        }
    }
}

/// The next value that is 1, 2 or 5 times a power of ten.
fn round_up(value: f64) -> f64 {
    let power = 10_f64.powf(value.log10().floor());
    let mut steps = [1.0, 2.0, 5.0].into_iter().map(|digit| digit * power);
    steps.find(|step| *step >= value).unwrap_or(10.0 * power)
}

/// The values that an axis covers.
pub(crate) struct Range {
    scale: Scale,
    low: f64,
    step: f64,
    steps: u32,
}

impl Range {
    /// The place of a value, in percent of the axis.
    pub(crate) fn place(&self, value: f64) -> f64 {
        100.0 * (self.scale.apply(value) - self.low) / (self.step * f64::from(self.steps))
    }

    /// The place and the label of each tick.
    pub(crate) fn ticks(&self) -> impl Iterator<Item = (f64, String)> {
        (0..=self.steps).map(|tick| {
            let at = self.low + self.step * f64::from(tick);
            let value = if self.scale == Scale::Logarithmic {
                10_f64.powf(at)
            } else {
                at
            };
            (self.place(value), self.label(value))
        })
    }

    pub(crate) fn label(&self, value: f64) -> String {
        let tenths = (value * 10.0).round() as u64;
        let unit = if self.scale == Scale::Percent { " %" } else { "" };
        match tenths % 10 {
            0 => format!("{}{unit}", grouped(tenths / 10)),
            tenth => format!("{}.{tenth}{unit}", grouped(tenths / 10)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_and_cover_the_values() {
        for (scale, values, expected) in [
            (Scale::Linear, [7.0, 3_643.0], "0|1,000|2,000|3,000|4,000"),
            (Scale::Linear, [0.0, 0.0], "0|0.2|0.4|0.6|0.8|1"),
            (Scale::Count, [1.0, 2.0], "0|1|2"),
            (Scale::Count, [3.0, 23.0], "0|5|10|15|20|25"),
            (Scale::Percent, [3.0, 7.0], "0 %|20 %|40 %|60 %|80 %|100 %"),
            (Scale::Percent, [61.0, 95.0], "50 %|60 %|70 %|80 %|90 %|100 %"),
            (Scale::Logarithmic, [37.0, 3_643.0], "10|100|1,000|10,000"),
            (Scale::Logarithmic, [0.0, 0.0], "0.1|1"),
        ] {
            let range = Axis::new("", scale).range(values.into_iter());
            let labels: Vec<String> = range.ticks().map(|tick| tick.1).collect();
            assert_eq!(labels.join("|"), expected);
            assert!(values.iter().all(|value| (0.0..=100.0).contains(&range.place(*value))));
        }
    }
}
