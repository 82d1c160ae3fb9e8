//! Chooses the spare engines, while engines start and stop.

use anyhow::{Context, ensure};
use cairn_cli::output::counted;
use cairn_router::trial::{Engine, Page};

/// The engines of a trial.
pub struct Fleet {
    /// In a standby run, no spare engine replaces a failed one, because the smaller fleet won't have any.
    is_standby: bool,
    /// The prefill engines and the other engines that Cairn's side uses.
    used: [usize; 2],
    spare: Vec<Engine>,
}

impl Fleet {
    /// Fails if the pool doesn't have `spare` engines to spare.
    pub fn new(page: &Page, spare: u32) -> anyhow::Result<Self> {
        ensure!(
            !page.engines.is_empty(),
            "no engine of {} takes requests; `cairn doctor` says why",
            page.pool
        );
        let all = [true, false].map(|role| of_role(&page.engines, role).count());
        let used = used_by_role(all, page.needed_by_role, spare).with_context(|| {
            format!(
                "--spare {spare} leaves too few of {}; at most {} can be spare. A DP group counts as one engine",
                counted(page.engines.len() as u64, "engine"),
                all.map(|engines| engines.saturating_sub(1)).iter().sum::<usize>()
            )
        })?;
        let mut fleet = Self {
            is_standby: false,
            used,
            spare: Vec::new(),
        };
        fleet.follow(&page.engines);
        Ok(fleet)
    }

    /// The fleet of a standby run, in which Cairn has the `used` engines of its trial.
    pub fn standby(page: &Page, used: u32) -> anyhow::Result<Self> {
        let engines = page.engines.len() as u32;
        ensure!(
            engines > used,
            "no engine would be on standby: Cairn had {used} in the trial, and {} now has {engines}; start the spare engines",
            page.pool
        );
        Ok(Self {
            is_standby: true,
            ..Self::new(page, engines - used)?
        })
    }

    /// Keeps the number of Cairn's engines: a new or spare one replaces one that has failed.
    pub fn follow(&mut self, engines: &[Engine]) {
        let of_role = |(role, used): (bool, usize)| {
            let mut engines = Vec::from_iter(of_role(engines, role));
            let is_spare = |engine: &&Engine| self.spare.iter().any(|spare| spare.id == engine.id);
            engines.sort_by_cached_key(is_spare);
            let usable = engines.partition_point(|engine| !(self.is_standby && is_spare(engine)));
            engines.into_iter().skip(used.min(usable)).cloned()
        };
        self.spare = [true, false].into_iter().zip(self.used).flat_map(of_role).collect();
    }

    pub fn spare_names(&self) -> String {
        Vec::from_iter(self.spare.iter().map(|engine| engine.name.as_str())).join(", ")
    }

    pub fn spare(&self) -> &[Engine] {
        &self.spare
    }
}

fn of_role(engines: &[Engine], is_prefill: bool) -> impl Iterator<Item = &Engine> {
    engines.iter().filter(move |engine| engine.is_prefill == is_prefill)
}

/// Takes each spare engine from the role that then has the most for its demand. Without a known demand, the roles keep their ratio.
fn used_by_role(all: [usize; 2], needed: Option<[f64; 2]>, spare: u32) -> Option<[usize; 2]> {
    let known = needed.filter(|needed| needed.iter().all(|engines| *engines > 0.0));
    let needed = known.unwrap_or(all.map(|engines| engines as f64));
    (0..spare).try_fold(all, |mut used, _| {
        let headroom = |role: &usize| (used[*role] - 1) as f64 / needed[*role];
        let roles = (0..2).filter(|role| used[*role] > 1);
        used[roles.max_by(|a, b| headroom(a).total_cmp(&headroom(b)))?] -= 1;
        Some(used)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spare_engines_leave_each_role_enough() {
        for (all, needed, spare, expected) in [
            ([0, 12], None, 3, Some([0, 9])),
            ([0, 3], None, 3, None),
            ([4, 8], None, 3, Some([3, 6])),
            ([4, 8], Some([0.0, 2.0]), 3, Some([3, 6])),
            ([4, 8], Some([3.5, 2.0]), 3, Some([4, 5])),
            ([4, 8], Some([0.1, 7.0]), 4, Some([1, 7])),
            ([2, 2], None, 3, None),
            ([2, 2], None, u32::MAX, None),
        ] {
            assert_eq!(used_by_role(all, needed, spare), expected, "{all:?} {needed:?} {spare}");
        }
    }

    #[test]
    fn spare_engine_replaces_a_failed_one_except_on_standby() {
        let engines = |ids: &[u64]| {
            let engine = |&id: &u64| Engine {
                id,
                name: String::new(),
                is_prefill: false,
                ranks: 1,
                incarnation: 0,
            };
            Vec::from_iter(ids.iter().map(engine))
        };
        let spare_over_time = |is_standby| {
            let mut fleet = Fleet {
                is_standby,
                used: [0, 2],
                spare: Vec::new(),
            };
            [&[1, 2, 3, 4][..], &[2, 3, 4], &[2, 3, 4, 5], &[2], &[2, 3, 4, 5]].map(|ids| {
                fleet.follow(&engines(ids));
                Vec::from_iter(fleet.spare().iter().map(|engine| engine.id))
            })
        };
        assert_eq!(spare_over_time(false), [&[3, 4][..], &[4], &[5, 4], &[], &[4, 5]]);
        assert_eq!(spare_over_time(true), [&[3, 4][..], &[3, 4], &[3, 4], &[], &[4, 5]]);
    }
}
