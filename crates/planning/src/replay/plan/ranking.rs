//! Picks the best choice. Among choices that differ by chance, the simplest wins.

use crate::replay::choice::Kind;
use crate::replay::need::Need;
use crate::replay::point::Point;
use crate::replay::scope::Sample;
use crate::replay::simulator::Simulator;
use crate::replay::sizing::Search;

/// The SLO attainment of one fleet varies by about this much between samples of the same traffic, if this share misses the SLOs.
const CHANCE: f64 = 0.02;
const CHANCE_AT_MISSES: f64 = 0.1;
/// A tie may cost one engine, or the fleet divided by this number. Where more engines hardly raise the SLO attainment,
/// a tie could cost any number.
const CHANCE_FLEET_PARTS: u32 = 20;

/// The best of several needs.
pub struct Ranking {
    /// The position of the best need.
    pub best: usize,
    /// Says why a choice that looks better hasn't won.
    pub tie: Option<String>,
}

/// The ranking's data about a choice that meets the goal.
#[derive(Clone, Copy)]
struct Entry {
    /// The choice's position among the needs.
    at: usize,
    engines: u32,
    /// With the requests that the trace lacks.
    engines_high: u32,
    share: f64,
}

impl Ranking {
    /// The first need is that of the present policy. `None` if no choice that `competes` meets the goal.
    pub fn of(
        simulator: &Simulator,
        samples: &[Sample],
        needs: &[Need],
        competes: impl Fn(Kind) -> bool,
    ) -> anyhow::Result<Option<Self>> {
        let entry = |(at, need): (usize, &Need)| {
            let found = need.found().filter(|_| competes(need.choice.kind))?;
            Some(Entry {
                at,
                engines: found.engines,
                engines_high: need.engines_high.unwrap_or(u32::MAX),
                share: found.share,
            })
        };
        let mut entries: Vec<Entry> = needs.iter().enumerate().filter_map(entry).collect();
        // Nothing is simpler than no change.
        entries.sort_by_key(|entry| (entry.at > 0, needs[entry.at].choice.kind));
        let search = |need: &Need| Search::new(simulator, need.choice.clone(), samples);
        let mut searches: Vec<Search> = needs.iter().map(search).collect();
        let mut keeps_up = |simple: Entry, rival: Entry| {
            let need = &needs[simple.at];
            // Rare misses vary less, and one percentage point can be worth an engine.
            let chance = CHANCE
                * (need.choice.options.target_share.late() / CHANCE_AT_MISSES)
                    .sqrt()
                    .min(1.0);
            let is_close = |point: &Point| point.score() > rival.share - chance;
            // Fewer engines are no better, so a larger fleet that is far behind saves a simulation.
            let mut larger = need
                .points
                .iter()
                .filter(|point| point.engines >= rival.engines && !point.is_enough);
            Ok(larger.all(is_close)
                && searches[simple.at]
                    .lowest(rival.engines)?
                    .as_ref()
                    .is_some_and(is_close))
        };
        let Some(best) = best(&entries, &mut keeps_up)? else {
            return Ok(None);
        };
        let rival = entries
            .iter()
            .min_by(|a, b| a.size().cmp(&b.size()).then(b.share.total_cmp(&a.share)));
        let rival = rival.filter(|rival| rival.size() < best.size() || rival.share > best.share);
        Ok(Some(Self {
            best: best.at,
            tie: rival.map(|rival| tie(&needs[best.at], &needs[rival.at], rival.size() < best.size())),
        }))
    }
}

impl Entry {
    fn size(self) -> (u32, u32) {
        (self.engines_high, self.engines)
    }
}

fn tie(best: &Need, rival: &Need, has_fewer_engines: bool) -> String {
    let advantage = if has_fewer_engines {
        "fewer engines"
    } else {
        "a higher SLO attainment"
    };
    format!(
        "The table shows {advantage} for {}. Chance can explain its lead over a simpler choice, so {} wins.",
        rival.name(),
        best.name()
    )
}

/// `entries` has the simplest first. `keeps_up` says whether a choice comes within chance of a rival, on the rival's fleet.
///
/// Ties aren't transitive, so the ranking has two rounds. First, a choice drops out if another clearly saves engines.
/// Of the rest, a choice wins only if it clearly beats every simpler choice.
fn best(
    entries: &[Entry],
    mut keeps_up: impl FnMut(Entry, Entry) -> anyhow::Result<bool>,
) -> anyhow::Result<Option<Entry>> {
    let mut rest = Vec::new();
    'entries: for (place, entry) in entries.iter().enumerate() {
        for (other_place, other) in entries
            .iter()
            .enumerate()
            .filter(|(_, other)| other.size() < entry.size())
        {
            let is_large = entry.engines_high - other.engines_high > (other.engines_high / CHANCE_FLEET_PARTS).max(1);
            if other_place < place || is_large || !keeps_up(*entry, *other)? {
                continue 'entries;
            }
        }
        rest.push(*entry);
    }
    let wins = |(place, entry): &(usize, &Entry)| {
        let is_beaten = |simpler: &Entry| entry.size() == simpler.size() && entry.share - simpler.share >= CHANCE;
        rest[..*place].iter().all(is_beaten)
    };
    Ok(rest.iter().enumerate().rfind(wins).map(|(_, entry)| *entry))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each choice has a number of engines, the SLO attainment in percent with that number, and the attainment with
    /// fewer engines. The simplest comes first.
    fn winner(choices: &[(u32, f64, f64)]) -> usize {
        let entry = |(at, (engines, percent, _)): (usize, &(u32, f64, f64))| Entry {
            at,
            engines: *engines,
            engines_high: *engines,
            share: percent / 100.0,
        };
        let entries: Vec<Entry> = choices.iter().enumerate().map(entry).collect();
        let keeps_up = |simple: Entry, rival: Entry| Ok(choices[simple.at].2 / 100.0 > rival.share - CHANCE);
        best(&entries, keeps_up).unwrap().unwrap().at
    }

    #[test]
    fn small_lead_on_equal_fleets_loses() {
        assert_eq!(winner(&[(4, 95.0, 0.0), (4, 96.9, 0.0), (4, 96.0, 0.0)]), 0);
        assert_eq!(winner(&[(4, 91.0, 0.0), (4, 95.0, 0.0), (4, 96.9, 0.0)]), 1);
        assert_eq!(winner(&[(4, 90.5, 0.0), (4, 92.0, 0.0), (4, 92.6, 0.0)]), 0);
        assert_eq!(winner(&[(4, 91.0, 0.0), (4, 92.5, 0.0), (4, 99.0, 0.0)]), 2);
    }

    #[test]
    fn engine_that_chance_saves_is_no_saving() {
        assert_eq!(winner(&[(5, 97.0, 89.6), (4, 90.3, 0.0)]), 0);
        assert_eq!(winner(&[(5, 97.0, 86.0), (4, 90.3, 0.0)]), 1);
        assert_eq!(winner(&[(5, 97.0, 88.5), (4, 90.2, 0.0), (4, 91.5, 0.0)]), 1);
        assert_eq!(winner(&[(12, 90.1, 89.0), (4, 90.3, 0.0)]), 1);
        assert_eq!(winner(&[(104, 90.1, 89.0), (100, 90.3, 0.0)]), 0);
    }

    #[test]
    fn further_engine_never_buys_a_harder_choice() {
        assert_eq!(winner(&[(4, 90.1, 0.0), (5, 99.0, 89.9)]), 0);
        assert_eq!(winner(&[(5, 91.0, 89.5), (4, 90.4, 0.0), (5, 95.0, 89.0)]), 0);
    }
}
