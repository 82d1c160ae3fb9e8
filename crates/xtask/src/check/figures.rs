//! The statistical figures of the searches, and whether they are clearly worse than the last release's.
//!
//! A figure is the share of new seeds that miss a bound. `cairn_testkit::Tally` counts them.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, bail, ensure};

/// The figures of this version and of the last release. The file is committed.
pub const FILE: &str = "tests/soak_figures.txt";
const HEAD: &str =
    "# How many new seeds missed each bound in `cargo xtask soak`: version, misses, seeds, part and figure.\n";
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// A figure is clearly worse if chance would explain it less often than this. A soak has about a hundred figures, and most of them
/// have too few misses to come near this limit by chance.
const CHANCE_MIN: f64 = 0.001;

/// The figures by name. A name begins with the part, and a space.
pub struct Figures(BTreeMap<String, Figure>);

#[derive(Default)]
struct Figure {
    /// The version and the share of the last release that has measured this figure.
    released: Option<(String, Share)>,
    today: Option<Share>,
}

#[derive(Clone, Copy, Default)]
struct Share {
    misses: u32,
    seeds: u32,
}

/// Stores the figures in the `tally` of a search. Fails if one is clearly worse than the last release's.
pub fn record(root: &Path, part: &str, tally: &str) -> anyhow::Result<()> {
    // Searches run side by side.
    static WRITING: Mutex<()> = Mutex::new(());
    let _writing = WRITING.lock().unwrap_or_else(PoisonError::into_inner);

    let mut figures = Figures::read(root)?;
    figures.replace(part, tally)?;
    std::fs::write(root.join(FILE), figures.text()).with_context(|| format!("writing {FILE}"))?;

    let worse = figures.of(part).filter(|(_, figure)| figure.is_clearly_worse());
    let worse = Vec::from_iter(worse.map(|(name, figure)| format!("{name}: {figure}")));
    ensure!(worse.is_empty(), "{}", worse.join("\n"));
    Ok(())
}

impl Figures {
    pub fn read(root: &Path) -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(root.join(FILE)).with_context(|| format!("reading {FILE}"))?;
        let mut figures = Self(BTreeMap::new());
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            figures
                .add_row(line)
                .with_context(|| format!("reading `{line}` in {FILE}"))?;
        }
        Ok(figures)
    }

    /// Each figure of this part's last run, next to the last release's.
    pub fn lines(&self, part: &str) -> impl Iterator<Item = String> {
        let measured = self.of(part).filter(|(_, figure)| figure.today.is_some());
        measured.map(|(name, figure)| format!("{name}: {figure}"))
    }

    fn of(&self, part: &str) -> impl Iterator<Item = (&str, &Figure)> {
        let all = self.0.iter();
        all.filter_map(move |(name, figure)| Some((name.strip_prefix(part)?.strip_prefix(' ')?, figure)))
    }

    /// The rows of a figure are in the order of their versions. So a new version takes the previous one for the last release.
    fn add_row(&mut self, line: &str) -> anyhow::Result<()> {
        let [version, misses, seeds, name] = Vec::from_iter(line.splitn(4, ' '))[..] else {
            bail!("a row needs a version, two numbers and a name");
        };
        let share = Share {
            misses: misses.parse()?,
            seeds: seeds.parse()?,
        };
        ensure!(share.misses <= share.seeds, "it has more misses than seeds");

        let figure = self.0.entry(name.to_owned()).or_default();
        if version == VERSION {
            figure.today = Some(share);
        } else {
            figure.released = Some((version.to_owned(), share));
        }
        Ok(())
    }

    /// Each line of a tally is one seed: `met` or `missed`, a space, and the figure.
    fn replace(&mut self, part: &str, tally: &str) -> anyhow::Result<()> {
        let prefix = format!("{part} ");
        for (name, figure) in &mut self.0 {
            if name.starts_with(&prefix) {
                figure.today = None;
            }
        }

        for line in tally.lines() {
            let Some((outcome @ ("met" | "missed"), name)) = line.split_once(' ') else {
                bail!("the tally of {part} has the unknown line `{line}`");
            };
            let figure = self.0.entry(format!("{prefix}{name}")).or_default();
            let share = figure.today.get_or_insert_default();
            share.seeds += 1;
            share.misses += u32::from(outcome == "missed");
        }
        Ok(())
    }

    fn text(&self) -> String {
        let mut text = HEAD.to_owned();
        for (name, figure) in &self.0 {
            let today = figure.today.map(|share| (VERSION.to_owned(), share));
            for (version, Share { misses, seeds }) in figure.released.iter().chain(&today) {
                text += &format!("{version} {misses} {seeds} {name}\n");
            }
        }
        text
    }
}

impl Figure {
    fn is_clearly_worse(&self) -> bool {
        match (self.today, &self.released) {
            (Some(today), Some((_, released))) => today.chance_after(*released) < CHANCE_MIN,
            (None, _) | (_, None) => false,
        }
    }
}

impl Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "missed in {} seeds", self.today.unwrap_or_default())?;
        match &self.released {
            Some((version, share)) if self.is_clearly_worse() => {
                write!(f, "; CLEARLY WORSE than {share} with {version}")
            }
            Some((version, share)) => write!(f, "; {share} with {version}"),
            None => write!(f, "; no release has measured it"),
        }
    }
}

impl Share {
    /// The chance that these seeds have at least as many of all misses, if both versions are equally good.
    /// That is the one-sided p-value of Fisher's exact test.
    fn chance_after(self, released: Self) -> f64 {
        let all_misses = self.misses + released.misses;
        let ln_all_ways = ln_choose(self.seeds + released.seeds, all_misses);
        let chance_of = |misses| {
            let ln_ways = ln_choose(self.seeds, misses) + ln_choose(released.seeds, all_misses - misses);
            (ln_ways - ln_all_ways).exp()
        };
        (self.misses..=all_misses.min(self.seeds)).map(chance_of).sum()
    }
}

impl Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.misses, self.seeds)
    }
}

/// The logarithm of the binomial coefficient.
fn ln_choose(all: u32, chosen: u32) -> f64 {
    (0..chosen)
        .map(|at| (f64::from(all - at) / f64::from(at + 1)).ln())
        .sum()
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn root_with(rows: &str) -> TempDir {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("tests")).unwrap();
        std::fs::write(root.path().join(FILE), rows).unwrap();
        root
    }

    fn tally(misses: usize, seeds: usize) -> String {
        "missed a rule\n".repeat(misses) + &"met a rule\n".repeat(seeds - misses)
    }

    #[test]
    fn chance_is_that_of_fishers_tea_tasting() {
        let of_four = |misses| Share { misses, seeds: 4 };
        for (misses, ways) in [(4, 1.0), (3, 17.0), (0, 70.0)] {
            let chance = of_four(misses).chance_after(of_four(4 - misses));
            assert!((chance - ways / 70.0).abs() < 1e-12, "{misses}: {chance}");
        }
    }

    #[test]
    fn same_shares_are_clearly_worse_only_with_many_seeds() {
        for (released, misses, seeds, is_green) in [
            ("1 100", 5, 100, true),
            ("10 1000", 50, 1_000, false),
            ("50 1000", 10, 1_000, true),
            ("0 10", 10, 10, false),
        ] {
            let root = root_with(&format!("0.1.0 {released} part a rule\n"));
            let result = record(root.path(), "part", &tally(misses, seeds));
            assert_eq!(result.is_ok(), is_green, "{misses} of {seeds} after {released}");
        }
    }

    #[test]
    fn run_replaces_only_todays_figures_of_its_part() {
        let kept = format!("0.2.0 2 9 part a rule\n{VERSION} 1 3 part a rule\n{VERSION} 0 5 part-two a rule\n");
        let root = root_with(&format!(
            "0.1.0 0 9 part a rule\n{}{VERSION} 0 5 part gone\n",
            kept.replace("1 3", "7 8")
        ));

        record(root.path(), "part", &tally(1, 3)).unwrap();

        let figures = Figures::read(root.path()).unwrap();
        assert_eq!(figures.text(), HEAD.to_owned() + &kept);
        assert_eq!(
            Vec::from_iter(figures.lines("part").chain(figures.lines("part-two"))),
            [
                "a rule: missed in 1 of 3 seeds; 2 of 9 with 0.2.0",
                "a rule: missed in 0 of 5 seeds; no release has measured it"
            ]
        );
    }

    #[test]
    fn committed_figures_are_readable() {
        assert!(!Figures::read(&crate::root()).unwrap().0.is_empty());
    }
}
