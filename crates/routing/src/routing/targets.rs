//! Counts the requests that arrive at all routers, and sizes each pool for the latency targets.
//!
//! Routers tell each other the turns that they send. Requests without a turn are known only here: those with a prompt of less than a
//! block, and those that are refused or leave the queue. The other routers are assumed to have as many of them.

use cairn_index::{Role, WorkerId};

use super::Routing;
use crate::cache::conversations::Prompt as Previous;
use crate::fleet::WorkerState;
use crate::queue::line::Entry;
use crate::scaling::arrivals::{Arrival, Arrivals, Prompt};
use crate::scaling::sizing::{Worker, size};
use crate::{MAX_FRAME_TURNS, Micros, Phase, RouterFrame, Sizing, Targets, Turn};

impl Routing {
    /// `None` without any target.
    fn targets(&self) -> Option<Targets> {
        Some(self.queue_limits?.targets).filter(|targets| *targets != Targets::default())
    }

    /// The arrivals of a pool; `None` without any target.
    fn arrivals(&mut self, now: Micros, pool: &str) -> Option<&mut Arrivals> {
        self.targets()?;
        if !self.arrivals.contains_key(pool) {
            self.arrivals.insert(pool.to_owned(), Arrivals::new(now));
        }
        let waiting = self.backlog(now, pool).all();
        let (fleet, ledger, arrivals) = (&self.fleet, &self.ledger, self.arrivals.get_mut(pool)?);
        arrivals.sample(now, || {
            // A split request is on its decode worker from the start.
            let answers = |slot: &&_| fleet.get(**slot).is_some_and(|state| state.facts.role != Role::Prefill);
            let loads = fleet
                .pool(pool)
                .iter()
                .filter(answers)
                .map(|slot| ledger.load(now, *slot));
            waiting
                + loads
                    .map(|load| u64::from(load.own.requests + load.others.requests))
                    .sum::<u64>()
        });
        Some(arrivals)
    }

    fn arrivals_at(&mut self, now: Micros, worker: WorkerId) -> Option<&mut Arrivals> {
        self.targets()?;
        let pool = self.worker(worker)?.pool.clone();
        self.arrivals(now, &pool)
    }

    fn routers(&self) -> f64 {
        (1 + self.ledger.other_routers()) as f64
    }

    /// The arrival of a turn that starts. A conversation that moves counts as if it had stayed, since engines come and go.
    fn arrival_of(&self, now: Micros, turn: &Turn, previous: Option<Previous>) -> Option<Arrival> {
        let (speeds, at) = (self.fleet.by_id(turn.worker)?.speeds, now.since(turn.waited));
        let new = previous.map_or(turn.own_tokens, |previous| {
            let has_stayed = self.fleet.by_id(previous.worker).is_some_and(WorkerState::is_usable);
            let evicted = turn.lost_tokens.filter(|_| has_stayed).unwrap_or(0);
            turn.tokens.saturating_sub(previous.tokens).saturating_add(evicted)
        });
        let new = new.min(turn.tokens);
        // Engines also keep the tokens of the previous response.
        let estimated_us = turn.prefill_us.saturating_sub(speeds.prefill_start_us.into());
        let estimated = estimated_us.saturating_mul(1_000) / u64::from(speeds.prefill_ns_per_token.max(1));
        let ended = previous
            .and_then(|previous| previous.ended)
            .filter(|ended| *ended <= at);
        Some(Arrival {
            at,
            count: 1.0,
            work: speeds.work(new, turn.tokens - new).min(estimated),
            prompt: Some(Prompt {
                tokens: turn.tokens,
                own_tokens: turn.own_tokens,
                pause: ended.map(|ended| at.since(ended)),
            }),
        })
    }

    /// Counts a request that this router sends.
    pub(super) fn count_sent(&mut self, now: Micros, choice: &super::Decision, tokens: u32, turn: Option<&Turn>) {
        if self.targets().is_none() || choice.is_copy {
            return;
        }
        let arrival = match turn {
            Some(turn) => self.arrival_of(now, turn, choice.rated.conversation.filter(|_| turn.previous.is_some())),
            None => Some(Arrival {
                at: choice.entry.map_or(now, |entry| entry.arrived),
                count: self.routers(),
                work: choice.terms.new_work,
                prompt: Some(Prompt {
                    tokens,
                    own_tokens: tokens,
                    pause: None,
                }),
            }),
        };
        self.count(now, arrival.map(|arrival| (choice.prefill_worker(), arrival)));
    }

    /// The requests that another router has sent. Call before its frame is applied, which replaces their previous turns.
    pub(super) fn arrivals_in(&self, now: Micros, frame: &RouterFrame) -> Vec<(WorkerId, Arrival)> {
        let most = self.targets().map_or(0, |_| MAX_FRAME_TURNS);
        let started = frame
            .turns
            .iter()
            .take(most)
            .filter(|turn| turn.phase == Phase::Started);
        let arrivals = started.filter_map(|turn| {
            let previous = turn.previous.and_then(|mark| self.conversations.find(&[mark]));
            Some((turn.worker, self.arrival_of(now, turn, previous)?))
        });
        arrivals.collect()
    }

    /// Counts requests for the pools of their workers.
    pub(super) fn count(&mut self, now: Micros, sent: impl IntoIterator<Item = (WorkerId, Arrival)>) {
        for (worker, arrival) in sent {
            if let Some(arrivals) = self.arrivals_at(now, worker) {
                arrivals.add(now, &arrival);
            }
        }
    }

    /// Counts a request that is refused, or leaves the queue. More workers would have served it.
    pub(super) fn count_unserved(&mut self, now: Micros, pool: &str, entry: &Entry) {
        let arrival = unsent(entry, self.routers());
        if let Some(arrivals) = self.arrivals(now, pool) {
            arrivals.add(now, &arrival);
        }
    }

    pub(super) fn count_response(&mut self, now: Micros, worker: WorkerId, tokens: u32) {
        if let Some(arrivals) = self.arrivals_at(now, worker) {
            arrivals.add_response(now, tokens);
        }
    }

    /// `None` without any target, and until the router has seen some responses.
    pub(super) fn size_for_targets(&mut self, now: Micros, pool: &str, splits: bool) -> Option<Sizing> {
        self.arrivals(now, pool)?;
        let (line, all) = (self.lines.get(pool), self.backlog(now, pool).all());
        // Those that wait in other routers are assumed to be like these.
        let waiting = line.into_iter().flat_map(|line| {
            let count = all as f64 / line.entries.len() as f64;
            line.entries.values().map(move |entry| unsent(entry, count))
        });
        let load = self.arrivals.get(pool)?.workload(now, waiting)?;
        let prefill = if splits { self.mean_worker(pool, true) } else { None };
        Some(size(
            &load,
            &self.mean_worker(pool, false)?,
            prefill.as_ref(),
            self.targets()?,
        ))
    }

    /// The speeds of a pool, with the mean limits of its prefill workers or of its other ones.
    fn mean_worker(&self, pool: &str, is_prefill: bool) -> Option<Worker> {
        let states = self.fleet.pool(pool).iter().filter_map(|slot| self.fleet.get(*slot));
        let of_role = states.filter(|state| (state.facts.role == Role::Prefill) == is_prefill);
        let mean = |of: fn(&WorkerState) -> u64| {
            let known = of_role.clone().map(of).filter(|limit| *limit > 0);
            let (workers, sum) = known.fold((0.0, 0.0), |(workers, sum), limit| (workers + 1.0, sum + limit as f64));
            if workers > 0.0 { sum / workers } else { f64::INFINITY }
        };
        Some(Worker {
            speeds: self.fleet.model(pool)?.speeds,
            slots: mean(|state| state.slots.into()),
            capacity_tokens: mean(|state| state.facts.capacity_tokens),
            serves_whole: of_role
                .clone()
                .any(|state| state.facts.role == Role::Both || state.facts.decode_serves_whole),
        })
    }
}

fn unsent(entry: &Entry, count: f64) -> Arrival {
    Arrival {
        at: entry.arrived,
        count,
        work: entry.size.work,
        prompt: None,
    }
}
