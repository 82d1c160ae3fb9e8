//! Follows each router's part in a trial, and finds the times of which some requests are unknown.
//!
//! A part is one unbroken lease. A router that restarts, or whose lease lapses, begins a new one.

use std::collections::{BTreeMap, BTreeSet};

use cairn_router::trial::{Engine, LEASE_MS, Page, Request, Router};

use super::routers::Polled;

/// Single engines restart all the time. A pair is only dropped if several do at once, and more than one in this many.
const RESTARTS_ONE_IN: usize = 10;

/// The parts that are running.
#[derive(Default)]
pub struct Parts(BTreeMap<u64, Part>);

struct Part {
    router: String,
    /// When its last page came.
    heard_ms: u64,
    /// Number of its ended requests that have come.
    received: u64,
    dropped: u64,
    rescued: u64,
    open: Vec<Request>,
    engines: Vec<Engine>,
}

/// What one round of polls has brought.
#[derive(Default)]
pub struct Round {
    /// When it ended.
    pub at_ms: u64,
    /// Without their requests.
    pub pages: Vec<Page>,
    /// The URLs without a page, each with the cause.
    pub failures: Vec<(String, anyhow::Error)>,
    /// How many of the first failures are of routers that the user has named.
    named_failures: usize,
    /// Requests that have ended since the last round.
    pub ended: Vec<Request>,
    /// Times from which until now the results can't be trusted, each with the reason.
    pub gaps: Vec<(u64, String)>,
    /// Requests that Cairn has routed since the last round, because the other router didn't respond.
    pub rescued: u64,
}

impl Parts {
    pub fn count(&self) -> usize {
        self.0.len()
    }

    pub fn received(&self, part: u64) -> Option<u64> {
        Some(self.0.get(&part)?.received)
    }

    pub fn open(&self) -> impl Iterator<Item = &Request> {
        self.0.values().flat_map(|part| &part.open)
    }

    /// The results must have those of named routers first.
    pub fn add(&mut self, results: Vec<Polled>, now_ms: u64) -> Round {
        let mut round = Round {
            at_ms: now_ms,
            ..Round::default()
        };
        for polled in results {
            match polled.page {
                Ok(page) => self.add_page(page, now_ms, &mut round),
                Err(error) => {
                    round.named_failures += usize::from(polled.is_named);
                    round.failures.push((polled.url, error));
                }
            }
        }
        self.0.retain(|id, part| {
            let is_replaced = |page: &Page| page.router == part.router && page.part != *id;
            let is_over =
                now_ms > part.heard_ms + LEASE_MS || (part.heard_ms < now_ms && round.pages.iter().any(is_replaced));
            if is_over {
                let reason = format!(
                    "router {} has restarted, or the command lost contact with it",
                    part.router
                );
                round.gaps.push((part.unknown_from_ms(), reason));
            }
            !is_over
        });
        round
    }

    fn add_page(&mut self, mut page: Page, now_ms: u64, round: &mut Round) {
        let part = self.0.entry(page.part).or_insert_with(|| {
            // Until now, it has followed its configuration.
            let reason = format!("router {} has joined the trial late, or again", page.router);
            round.gaps.push((now_ms.saturating_sub(LEASE_MS), reason));
            Part {
                router: page.router.clone(),
                heard_ms: now_ms,
                received: page.first,
                dropped: 0,
                rescued: 0,
                open: Vec::new(),
                engines: page.engines.clone(),
            }
        });
        if page.dropped > part.dropped {
            let reason = format!("router {} had more requests than it could report", page.router);
            round.gaps.push((part.unknown_from_ms(), reason));
        }
        if page.engines != part.engines {
            let key = |engine: &Engine| (engine.id, engine.incarnation);
            let running = BTreeSet::from_iter(page.engines.iter().map(key));
            let lost = part.engines.iter().filter(|engine| !running.contains(&key(engine)));
            if lost.count() > (part.engines.len() / RESTARTS_ONE_IN).max(1) {
                // Routers need a moment to notice a failure.
                let reason = "many engines or their agents have stopped or restarted at once".to_owned();
                round.gaps.push((part.heard_ms.saturating_sub(LEASE_MS), reason));
            }
            part.engines.clone_from(&page.engines);
        }
        let (known, end) = (
            part.received.saturating_sub(page.first),
            page.first + page.ended.len() as u64,
        );
        round.ended.extend(page.ended.drain(..).skip(known as usize));
        round.rescued += page.rescued.saturating_sub(part.rescued);
        (part.received, part.rescued) = (part.received.max(end), part.rescued.max(page.rescued));
        (part.heard_ms, part.dropped, part.open) = (now_ms, page.dropped, std::mem::take(&mut page.open));
        round.pages.push(page);
    }

    /// The gaps of the parts that the latest round, at `now_ms`, hasn't reached.
    pub fn unheard(&self, now_ms: u64) -> impl Iterator<Item = (u64, String)> {
        let unheard = self.0.values().filter(move |part| part.heard_ms < now_ms);
        unheard.map(|part| (part.unknown_from_ms(), format!("router {} didn't respond", part.router)))
    }
}

impl Part {
    fn unknown_from_ms(&self) -> u64 {
        let arrivals = self.open.iter().map(|request| request.arrival_ms);
        arrivals.fold(self.heard_ms, u64::min)
    }
}

impl Round {
    /// Fails with the error of a router that the user has named.
    pub fn check_all_responded(&mut self) -> anyhow::Result<()> {
        match self.named_failures {
            0 => Ok(()),
            _ => Err(self.failures.swap_remove(0).1),
        }
    }

    /// The cluster's routers that have no part.
    pub fn absent<'a>(&'a self, parts: &'a Parts) -> impl Iterator<Item = &'a Router> {
        let listed = self.pages.iter().flat_map(|page| page.routers.iter().flatten());
        listed.filter(|other| parts.0.values().all(|part| part.router != other.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn polled(part: u64, first: u64, ended: &[u64], open: &[u64]) -> Polled {
        let requests = |arrivals: &[u64]| {
            let request = |&arrival_ms: &u64| Request {
                arrival_ms,
                ..Request::default()
            };
            arrivals.iter().map(request).collect()
        };
        let page = Page {
            changes: Vec::new(),
            router: "a".into(),
            part,
            pool: "m".into(),
            rival_url: None,
            slos_ms: [None; 2],
            ended: requests(ended),
            first,
            open: requests(open),
            dropped: 0,
            rescued: 0,
            unexplained: 0,
            engines: Vec::new(),
            decoding: None,
            needed_by_role: None,
            routers: None,
        };
        Polled {
            url: String::new(),
            is_named: true,
            page: Ok(page),
        }
    }

    #[test]
    fn request_counts_once_if_pages_overlap() {
        let mut parts = Parts::default();
        let mut ended = |results, now_ms| {
            let requests = parts.add(results, now_ms).ended.into_iter();
            Vec::from_iter(requests.map(|request| request.arrival_ms))
        };
        assert_eq!(ended(vec![polled(1, 0, &[10], &[])], 1_000), [10]);
        let twice = vec![polled(1, 0, &[10, 11, 12], &[]), polled(1, 0, &[10, 11], &[])];
        assert_eq!(ended(twice, 2_000), [11, 12]);
        assert_eq!(ended(vec![polled(1, 2, &[12, 13], &[])], 3_000), [13]);
    }

    #[test]
    fn only_many_engine_restarts_at_once_leave_a_gap() {
        for (engines, restarts, gaps) in [(3, 1, 0), (3, 2, 1), (300, 8, 0), (300, 40, 1)] {
            let mut parts = Parts::default();
            let [_, round] = [(0, 1_000), (restarts, 2_000)].map(|(restarts, now_ms)| {
                let engine = |id| Engine {
                    id,
                    name: String::new(),
                    is_prefill: false,
                    ranks: 1,
                    incarnation: u64::from(id < restarts),
                };
                let mut polled = polled(1, 0, &[], &[]);
                polled.page.as_mut().unwrap().engines = (0..engines).map(engine).collect();
                parts.add(vec![polled], now_ms)
            });
            assert_eq!(round.gaps.len(), gaps, "{restarts} of {engines}");
        }
    }

    #[test]
    fn restart_leaves_a_gap_from_the_oldest_open_request() {
        let mut parts = Parts::default();
        parts.add(vec![polled(1, 0, &[], &[4_000])], 20_000);
        assert_eq!(parts.add(Vec::new(), 21_000).gaps, []);
        assert_eq!(parts.unheard(21_000).count(), 1);
        let gaps = parts.add(vec![polled(2, 0, &[], &[])], 22_000).gaps;
        assert_eq!(Vec::from_iter(gaps.iter().map(|gap| gap.0)), [17_000, 4_000]);
        assert_eq!((parts.count(), parts.open().count()), (1, 0));
    }
}
