//! Counts the requests that arrive at all routers, and sizes each pool for the SLOs.
//!
//! Routers announce dispatched turns to each other. Requests without a turn are known only locally: prompts shorter
//! than a block, and requests that are rejected or leave the queue. Every other router is assumed to have the same
//! number of such requests. [Background](crate::Claim::is_background) requests don't count.

use std::collections::BTreeMap;

use cairn_index::{Role, WorkerId};

use crate::cache::conversations::Prompt as Previous;
use crate::fleet::{Fleet, WorkerState};
use crate::load::ledger::Ledger;
use crate::policy::{Policies, PolicyConfig};
use crate::queue::{Queues, entry::Entry};
use crate::scaling::arrivals::{Arrival, Arrivals, SentPrompt, Workload};
use crate::scaling::seen::{Punctuality, longest_wait};
use crate::scaling::sizing::{WorkerModel, size};
use crate::{Micros, Sizing, Targets, Times, Turn};

/// The arrivals of each pool with SLOs, and the current state of the pools.
pub(crate) struct Sizer<'a> {
    pub(crate) now: Micros,
    pub(crate) arrivals: &'a mut BTreeMap<String, Arrivals>,
    pub(crate) fleet: &'a Fleet,
    pub(crate) ledger: &'a Ledger,
    pub(crate) queues: &'a Queues,
    pub(crate) policies: &'a Policies,
}

impl Sizer<'_> {
    /// `None` without any SLO.
    pub(super) fn targets(&self, pool: &str) -> Option<Targets> {
        Some(*self.queues.targets.get(pool).unwrap_or(&self.queues.limits?.targets))
            .filter(|targets| targets.first_token.or(targets.output_token).is_some())
    }

    /// Whether anything needs a pool's workload.
    fn is_measured(&self, pool: &str) -> bool {
        self.targets(pool).is_some() || self.fleet.background(pool).is_present
    }

    /// The arrivals of a pool; `None` without any SLO and without background.
    pub(super) fn arrivals(&mut self, pool: &str) -> Option<&mut Arrivals> {
        if !self.is_measured(pool) {
            self.arrivals.remove(pool);
            return None;
        }
        if !self.arrivals.contains_key(pool) {
            self.arrivals.insert(pool.to_owned(), Arrivals::new(self.now));
        }
        let waiting = self.queues.backlog(self.now, pool, self.ledger).all();
        let background = self.fleet.background(pool);
        let fleet = &self.fleet;
        let ledger = &self.ledger;
        let arrivals = self.arrivals.get_mut(pool)?;
        arrivals.sample(self.now, || {
            // A disaggregated request counts on the decode worker from the start.
            let answers = |slot: &&_| fleet.get(**slot).is_some_and(|state| state.facts.role != Role::Prefill);
            let slots = fleet.pool(pool).iter().filter(answers);
            let loads = slots.map(|slot| ledger.load(self.now, *slot));
            let running = loads.map(|load| u64::from(load.own.requests + load.others.requests));
            let usable = fleet.states(fleet.pool(pool)).filter(|state| state.is_usable());
            let prefill = usable.clone().filter(|state| state.facts.role == Role::Prefill).count();
            (
                (waiting + running.sum::<u64>()).saturating_sub(background.waiting + background.running),
                [prefill, usable.count() - prefill].map(|n| n as u32),
            )
        });
        Some(arrivals)
    }

    fn arrivals_at(&mut self, worker: WorkerId) -> Option<&mut Arrivals> {
        let pool = &self.fleet.by_id(worker)?.facts.pool;
        self.arrivals(pool)
    }

    /// The requests that wait in this router, without the background.
    pub(super) fn waiting(&self, pool: &str) -> impl Iterator<Item = &Entry> {
        let entries = self.queues.line(pool).into_iter().flat_map(|line| line.entries());
        entries.filter(|entry| !entry.claim.is_background())
    }

    fn routers(&self, pool: &str) -> f64 {
        (1 + self.fleet.other_routers(self.now, pool)) as f64
    }

    /// The arrival of a turn that starts. A conversation that moves counts as if it had stayed, since engines come and go.
    fn arrival_of(&self, turn: &Turn, previous: Option<Previous>) -> Option<Arrival> {
        let state = self.fleet.by_id(turn.worker)?;
        if !self.is_measured(&state.facts.pool) {
            return None;
        }
        let speeds = state.speeds;
        let at = self.now.since(turn.waited);
        let new = previous.map_or(turn.own_tokens, |previous| {
            let has_stayed = self.fleet.by_id(previous.worker).is_some_and(WorkerState::is_usable);
            let evicted = if has_stayed { turn.lost_tokens.unwrap_or(0) } else { 0 };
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
            prompt: Some(SentPrompt {
                tokens: turn.tokens,
                own_tokens: turn.own_tokens,
                pause: ended.map(|ended| at.since(ended)),
            }),
        })
    }

    /// Counts a request that this router sends, and that has `arrived` at the given time.
    pub(crate) fn count_sent(&mut self, choice: &crate::Decision, arrived: Micros, tokens: u32, turn: Option<&Turn>) {
        if let Some(turn) = turn {
            self.count_turn(turn, turn.previous.and(choice.rated.conversation));
        } else if !choice.is_copy
            && let Some(state) = self.fleet.by_id(choice.prefill_worker())
        {
            let arrival = Arrival {
                at: arrived,
                count: self.routers(&state.facts.pool),
                work: choice.terms.new_work,
                prompt: Some(SentPrompt {
                    tokens,
                    own_tokens: tokens,
                    pause: None,
                }),
            };
            self.count(choice.prefill_worker(), &arrival);
        }
    }

    /// Counts a turn of any router.
    pub(crate) fn count_turn(&mut self, turn: &Turn, previous: Option<Previous>) {
        if let Some(arrival) = self.arrival_of(turn, previous) {
            self.count(turn.worker, &arrival);
        }
    }

    fn count(&mut self, worker: WorkerId, arrival: &Arrival) {
        if let (now, Some(arrivals)) = (self.now, self.arrivals_at(worker)) {
            arrivals.add(now, arrival);
        }
    }

    /// Counts a request that is rejected, or leaves the queue, as unmet demand.
    pub(crate) fn count_unserved(&mut self, pool: &str, entry: &Entry) {
        if entry.claim.is_background() {
            return;
        }
        let arrival = unsent(entry, self.routers(pool));
        let waited = self.now.since(entry.arrived);
        let is_late = self.targets(pool).is_some_and(|targets| waited > longest_wait(targets));
        if let (now, Some(arrivals)) = (self.now, self.arrivals(pool)) {
            arrivals.add(now, &arrival);
            if is_late {
                arrivals.seen.add(now, Punctuality::LateFirstToken);
            }
        }
    }

    /// Records whether a complete response met the SLOs. `waited` is the queue time, which `times` excludes.
    pub(crate) fn count_times(&mut self, worker: WorkerId, waited: Micros, times: &Times) {
        let targets = self
            .fleet
            .by_id(worker)
            .and_then(|state| self.targets(&state.facts.pool));
        let punctuality = targets.and_then(|targets| Punctuality::of(waited, times, targets));
        if let Some(punctuality) = punctuality
            && let (now, Some(arrivals)) = (self.now, self.arrivals_at(worker))
        {
            arrivals.seen.add(now, punctuality);
        }
    }

    pub(crate) fn count_response(&mut self, worker: WorkerId, tokens: u32) {
        if let (now, Some(arrivals)) = (self.now, self.arrivals_at(worker)) {
            arrivals.add_response(now, tokens);
        }
    }

    /// `None` until the router has seen some responses.
    pub(super) fn workload(&mut self, pool: &str) -> Option<Workload> {
        self.arrivals(pool)?;
        let all = self.queues.backlog(self.now, pool, self.ledger).all();
        let all = all.saturating_sub(self.fleet.background(pool).waiting);
        // Assume that the other routers' waiting requests are like this router's.
        let count = all as f64 / self.waiting(pool).count().max(1) as f64;
        let waiting = self.waiting(pool).map(|entry| unsent(entry, count));
        self.arrivals.get(pool)?.workload(self.now, waiting)
    }

    /// `None` without any SLO, and until the router has seen some responses.
    pub(crate) fn size_for_targets(&mut self, pool: &str, splits: bool, ranks_by_role: [u32; 2]) -> Option<Sizing> {
        let targets = self.targets(pool)?;
        let load = self.workload(pool)?;
        let prefill = if splits {
            self.mean_worker(pool, true, ranks_by_role)
        } else {
            None
        };
        let worker = self.mean_worker(pool, false, ranks_by_role)?;
        let mut sizing = size(&load, &worker, prefill.as_ref(), targets);
        if self.arrivals.get(pool)?.seen.meets(self.now, targets) {
            (sizing.least_first_token, sizing.least_output_token) = (None, None);
        }
        Some(sizing)
    }

    /// The speeds and the mean limits of a pool's prefill workers, or of the other workers.
    pub(super) fn mean_worker(&self, pool: &str, is_prefill: bool, ranks_by_role: [u32; 2]) -> Option<WorkerModel> {
        let states = self.fleet.states(self.fleet.pool(pool));
        let slots = Slots::of(states.clone());
        let of_role = states.filter(|state| (state.facts.role == Role::Prefill) == is_prefill);
        let mean = |of: &dyn Fn(&WorkerState) -> u64| {
            let known = of_role.clone().map(of).filter(|limit| *limit > 0);
            let (workers, sum) = known.fold((0.0, 0.0), |(workers, sum), limit| (workers + 1.0, sum + limit as f64));
            if workers > 0.0 { sum / workers } else { f64::INFINITY }
        };
        let is_group = of_role.clone().any(|state| state.facts.lockstep);
        let ranks = ranks_by_role[usize::from(!is_prefill)];
        let model = self.fleet.model(pool)?;
        Some(WorkerModel {
            ranks: if is_group { ranks.max(1).into() } else { 1.0 },
            speeds: if is_prefill {
                model.prefill_speeds()
            } else {
                model.decode_speeds()
            },
            slots: mean(&|state| slots.of_worker(state).into()),
            capacity_tokens: mean(&|state| state.facts.capacity_tokens),
            spends_slack: matches!(self.policies.by_pool.get(pool), None | Some(PolicyConfig::Kv(_))),
        })
    }
}

/// The sequence slots by which a pool is sized.
///
/// Routing applies one worker's inferred slots to the whole role. With disaggregation, the number can be too low:
/// transfers wait on a decode worker despite free slots. More workers would each run fewer requests, and so never
/// disprove the number.
pub(super) struct Slots {
    /// Whether the pool is disaggregated. Either role may have been scaled to zero.
    pub(super) splits: bool,
    /// The most requests that a worker has decoded at once.
    peak: u32,
}

impl Slots {
    pub(super) fn of<'a>(pool: impl Iterator<Item = &'a WorkerState>) -> Self {
        let mut splits = false;
        let mut peak = 0;
        for state in pool {
            splits |= matches!(state.facts.role, Role::Prefill | Role::Decode);
            if state.facts.role != Role::Prefill {
                peak = peak.max(state.counters.peak);
            }
        }
        Self { splits, peak }
    }

    /// A worker's sequence slots; 0 if unknown. A disaggregated pool counts only declared slots, and the worker's
    /// inferred slots unless another worker has decoded more requests.
    pub(super) fn of_worker(&self, state: &WorkerState) -> u32 {
        let is_shown = state.slots == state.counters.slots && state.slots >= self.peak;
        let counts = !self.splits || state.slots == state.facts.max_num_seqs || is_shown;
        if counts { state.slots } else { 0 }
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
