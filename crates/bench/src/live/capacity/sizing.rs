//! Finds the engines with which a router serves enough requests within the targets. Each step is a live run, so there are few.

use std::collections::BTreeMap;

use serde::Serialize;

use super::measurement::Conditions;
use super::results::Results;
use crate::live::targets::Target;
use crate::live::{ENGINES_MAX, markdown};

/// The share of the requests that have to meet the targets.
pub const SHARE: f64 = 0.95;
/// Misses fall with about this power of the number of engines. The exponent only chooses the next run.
const MISSES_POWER: f64 = 3.0;

/// What is known about the number of engines that one router needs with the best setting.
#[derive(Serialize)]
pub struct Need {
    load: String,
    router: String,
    /// Interpolated; `None` until there are runs on both sides.
    engines: Option<f64>,
    /// The median SLO attainment, by number of engines.
    shares: Shares,
    /// Whether no run has waited for a CPU.
    is_reliable: bool,
}

#[derive(Serialize)]
struct Shares(BTreeMap<u32, f64>);

impl Shares {
    /// The smallest fleet that is enough, and the next smaller fleet that was measured.
    fn bounds(&self) -> [Option<(u32, f64)>; 2] {
        let mut all = self.0.iter().map(|(engines, share)| (*engines, *share));
        let enough = all.clone().find(|(_, share)| *share >= SHARE);
        [
            all.rfind(|(engines, _)| enough.is_none_or(|enough| *engines < enough.0)),
            enough,
        ]
    }

    fn need(&self) -> Option<f64> {
        match self.bounds() {
            [Some((few, low)), Some((many, high))] => {
                Some(f64::from(few) + f64::from(many - few) * (SHARE - low) / (high - low))
            }
            [None, Some((1, _))] => Some(1.0),
            _ => None,
        }
    }

    /// The fleet to try next. The search ends when the bounds differ by one engine, or by a fifth.
    fn next(&self) -> Option<u32> {
        let guess = |(engines, share): (u32, f64)| {
            f64::from(engines) * ((1.0 - share) / (1.0 - SHARE)).powf(1.0 / MISSES_POWER).clamp(0.6, 2.0)
        };
        match self.bounds() {
            [Some((few, _)), Some((many, _))] => (many - few > (many / 5).max(1)).then_some(few.midpoint(many)),
            [Some(few), None] => Some(((guess(few) as u32).max(few.0 + few.0 / 6) + 1).min(ENGINES_MAX as u32))
                .filter(|next| *next > few.0),
            [None, Some(many)] => (many.0 > 1).then(|| (guess(many) as u32).clamp(1, many.0 - 1 - many.0 / 8)),
            [None, None] => None,
        }
    }
}

impl Need {
    /// For each router, the setting that is best on the fleet of `first`.
    pub fn of_best<'a, 'b>(
        first: &Conditions,
        targets: &'a [Target<'b>],
        results: &Results,
    ) -> Vec<(&'a Target<'b>, Self)> {
        let mut best: Vec<(&Target<'_>, Self)> = Vec::new();
        let share = |need: &Self| need.shares.0.get(&first.engines).copied();
        for target in targets {
            let need = Self::of(first, target, results);
            match best.iter_mut().find(|(other, _)| other.row == target.row) {
                Some(other) if share(&other.1) >= share(&need) => {}
                Some(other) => *other = (target, need),
                None => best.push((target, need)),
            }
        }
        best
    }

    fn of(first: &Conditions, target: &Target<'_>, results: &Results) -> Self {
        let (mut shares, mut is_reliable) = (Shares(BTreeMap::new()), true);
        for engines in 1..=ENGINES_MAX as u32 {
            let conditions = first.with_engines(engines);
            let runs = results
                .of(&conditions, target)
                .inspect(|run| is_reliable &= !run.cpu_too_busy);
            let mut all: Vec<f64> = runs.map(|run| run.figures.goodput.request_share).collect();
            all.sort_by(f64::total_cmp);
            shares.0.extend(all.get(all.len() / 2).map(|median| (engines, *median)));
        }
        Self {
            load: first.load.clone(),
            router: target.name.clone(),
            engines: shares.need(),
            shares,
            is_reliable,
        }
    }

    pub fn next(&self) -> Option<u32> {
        self.shares.next()
    }
}

pub fn table(needs: &[Need]) -> String {
    let mut rows = vec![
        ["load", "router", "engines needed", "good % by engines"]
            .map(str::to_owned)
            .to_vec(),
    ];
    for need in needs {
        let shares = need
            .shares
            .0
            .iter()
            .map(|(engines, share)| format!("{engines}: {:.1}", share * 100.0));
        let mut engines = need
            .engines
            .map_or("not found".to_owned(), |engines| format!("{engines:.1}"));
        engines.extend((!need.is_reliable).then_some(" (not reliable)"));
        rows.push(vec![
            need.load.clone(),
            need.router.clone(),
            engines,
            Vec::from_iter(shares).join(", "),
        ]);
    }
    markdown::table(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn search(first: u32, share: impl Fn(f64) -> f64) -> Shares {
        let (mut shares, mut next) = (Shares(BTreeMap::new()), Some(first));
        while let Some(engines) = next {
            assert_eq!(shares.0.insert(engines, share(engines.into())), None);
            next = shares.next();
        }
        shares
    }

    #[test]
    fn search_finds_any_need_in_few_runs() {
        for first in [1, 8, 64] {
            for (need, power) in [(3.5, 2.0), (8.4, 3.0), (13.3, 6.0), (40.0, 1.0)] {
                let shares = search(first, |engines| {
                    (1.0 - 0.05 * f64::powf(need / engines, power)).max(0.0)
                });
                let found = shares.need().unwrap();
                assert!(
                    (found / need - 1.0).abs() < 0.05 && shares.0.len() <= 9,
                    "{need}: {:?}",
                    shares.0
                );
            }
            assert_eq!(search(first, |_| 0.5).need(), None);
            assert_eq!(search(first, |_| 1.0).need(), Some(1.0));
        }
    }
}
