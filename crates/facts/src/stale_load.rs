//! Forgets the load on a metrics page that changes only when a request ends.
//!
//! Such a page keeps its last load if the clients give up on their requests. Routers would avoid the idle engine, so no request
//! would ever end there.

use std::time::{Duration, Instant};

use cairn_index::EngineType;

use crate::dialects::dialect;
use crate::metrics::EngineMetrics;

/// Time for which an unchanged load counts. A busy engine ends requests more often, and routers know their own requests anyway.
const HOLDS_FOR: Duration = Duration::from_secs(10);

/// The last page of one engine, and since when it has been the same.
#[derive(Debug, Default)]
pub struct StaleLoad(Option<(EngineMetrics, Instant)>);

impl StaleLoad {
    /// Sets the load on a page that was read `now` to 0, if it is too old.
    pub fn clear(&mut self, now: Instant, engine_type: EngineType, page: &mut EngineMetrics) {
        if dialect(engine_type).ranks.report_load_at_ends {
            self.clear_if_unchanged(now, page);
        }
    }

    fn clear_if_unchanged(&mut self, now: Instant, page: &mut EngineMetrics) {
        match &self.0 {
            Some((last, since)) if last == page => {
                let is_old = now.duration_since(*since) >= HOLDS_FOR;
                // Only the count of requests shows that none has ended.
                for rank in page.ranks.values_mut().filter(|rank| is_old && rank.prompts > 0) {
                    (rank.running, rank.waiting, rank.kv_usage) = (0, 0, 0.0);
                }
            }
            Some(_) | None => self.0 = Some((page.clone(), now)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RankMetrics;

    fn page(prompts: u64) -> EngineMetrics {
        let rank = RankMetrics {
            waiting: 7,
            prompts,
            ..RankMetrics::default()
        };
        EngineMetrics {
            ranks: [(0, rank)].into(),
            ..EngineMetrics::default()
        }
    }

    #[test]
    fn load_counts_for_a_while_after_each_end() {
        let (mut stale, began) = (StaleLoad::default(), Instant::now());
        let waiting = [(0, 1), (9, 1), (10, 1), (50, 1), (51, 2), (60, 2), (61, 2)].map(|(seconds, prompts)| {
            let mut page = page(prompts);
            stale.clear_if_unchanged(began + Duration::from_secs(seconds), &mut page);
            page.ranks[&0].waiting
        });
        assert_eq!(waiting, [7, 7, 0, 0, 7, 7, 0]);
    }

    #[test]
    fn load_of_other_families_stays() {
        let (mut stale, began, mut read) = (StaleLoad::default(), Instant::now(), page(1));
        for now in [began, began + HOLDS_FOR] {
            stale.clear(now, EngineType::FALLBACK, &mut read);
        }
        assert_eq!(read, page(1));
    }
}
