//! The load of DP groups: ranks that run each step together (ADR 32).
//!
//! A step takes as long as the work of the busiest rank, plus the experts' time for the tokens of all ranks. So a group
//! has a shared meter, prefill period and slack summary. Reservations and frames still name ranks.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::timing::Period;
use super::{Ledger, Load};
use crate::ids::Slot;
use crate::load::meter::{Meter, Prefilled};
use crate::model::speeds::time_us;
use crate::{DEFAULT_SPEEDS, Micros, ParallelPrefill, Slack, Speeds};

/// The load on all ranks of a worker's DP group. All fields are 0 for a worker outside a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GroupLoad {
    /// Number of ranks.
    pub ranks: u32,
    /// Requests on all ranks.
    pub in_flight: u32,
    /// Requests that are decoding.
    pub running: u32,
    /// Requests of all routers that wait for a first token. `own_waiting` counts only this router's.
    pub waiting: u32,
    pub(crate) own_waiting: u32,
    /// Time that the busiest rank's batch adds to a step: now, and once the waiting requests run too.
    pub(crate) batch_us: u32,
    pub(crate) later_batch_us: u32,
    /// Prefill work that the busiest rank has left.
    pub(crate) backlog_work: u32,
    /// Prompt tokens that all ranks have left.
    pub(crate) backlog_tokens: u32,
    /// The most prompt tokens that any rank has left.
    pub(crate) longest_tokens: u32,
    /// Prefill work of the busiest rank per step, and the part that is under way. No new prefill can join the running
    /// part.
    pub(crate) step_work: u32,
    pub(crate) running_work: u32,
}

impl GroupLoad {
    /// Whether the worker is a rank of a group.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.ranks > 0
    }

    /// Time for which the remaining prefills will stall the group's responses.
    pub(crate) fn backlog_us(&self, speeds: &Speeds) -> u64 {
        time_us(self.backlog_work.into(), speeds.prefill_ns_per_token)
            + time_us(self.backlog_tokens.into(), speeds.expert_ns_per_token)
    }

    /// The part of the remaining stall that falls into a single step.
    pub(crate) fn step_us(&self, speeds: &Speeds) -> u64 {
        time_us(
            self.backlog_work.min(self.step_work).into(),
            speeds.prefill_ns_per_token,
        )
    }
}

#[derive(Debug)]
pub(super) struct Group {
    engine: u64,
    pub(super) ranks: Vec<Slot>,
    speeds: Speeds,
    pub(super) load: GroupLoad,
    /// Whether the group has many requests that no router knows of.
    pub(super) has_unseen_work: bool,
    /// Prompt tokens for each token of the busiest rank's prefill work.
    tokens_per_work: f64,
    /// Time in which each rank with prefills computes one token.
    token_ns: f64,
    /// When the group last had no prefills.
    idle: Micros,
    pub(super) meter: Meter,
    pub(super) period: Option<Period>,
    /// The slack of the responses of all routers on all ranks.
    pub(super) slack: SmallVec<Slack, 1>,
}

slotmap::new_key_type! {
    pub(super) struct GroupId;
}

#[derive(Debug, Default)]
pub(super) struct Groups {
    pub(super) all: slotmap::SlotMap<GroupId, Group>,
    by_engine: BTreeMap<u64, GroupId>,
}

impl Group {
    /// Adds the decrease of the backlog to the meter, as finished work.
    fn advance(&mut self, load: &GroupLoad) {
        let work = f64::from(self.load.backlog_work.saturating_sub(load.backlog_work));
        let tokens = work * self.tokens_per_work;
        self.meter.add(&Prefilled {
            tokens,
            pairs: (work - tokens) * f64::from(self.speeds.attention_tokens),
            work,
            expert_tokens: self.load.backlog_tokens.saturating_sub(load.backlog_tokens).into(),
        });
    }
}

impl Load {
    /// Prompt tokens per unit of the worker's prefill work.
    fn tokens_per_work(&self) -> f64 {
        // Other routers report only the work that is left, so their tokens count too high. Exact counts cost four routers a point of
        // SLO attainment on DP groups.
        let [own, others] = [self.own, self.others].map(|part| part.prefill_tokens.0.min(part.prefill_work.0));
        (own + others).max(1) as f64 / self.prefill_work().0.max(1) as f64
    }

    /// The prefill work by which the group's busiest rank outlasts this worker.
    pub(crate) fn lead_work(&self, speeds: &Speeds) -> u64 {
        match self.group.backlog_work {
            0 => 0,
            most => u64::from(most).saturating_sub(self.backlog_work(speeds).0),
        }
    }

    /// The further prefill that this worker could do in parallel with the other ranks of the group.
    pub(crate) fn beside(&self, speeds: &Speeds) -> ParallelPrefill {
        let group = &self.group;
        if group.backlog_work == 0 {
            return ParallelPrefill::default();
        }
        let own = self.backlog_work(speeds).0 as f64;
        let running = f64::from(group.running_work) / f64::from(group.step_work.max(1)) * f64::from(speeds.step_tokens);
        ParallelPrefill {
            work: group.backlog_work.saturating_sub(group.running_work.max(own as u32)),
            tokens: (f64::from(group.longest_tokens) - running.max(own * self.tokens_per_work())) as u32,
        }
    }
}

impl Ledger {
    /// Makes a worker a rank of the group with this `engine`, or of none.
    pub(crate) fn set_group(&mut self, now: Micros, slot: Slot, engine: Option<u64>) {
        if self.group(slot).map(|group| group.engine) == engine {
            return;
        }
        if let Some(id) = self.worker_mut(slot).group.take() {
            self.groups.all[id].ranks.retain(|rank| *rank != slot);
            self.settle_group(now, id, false);
            if self.groups.all[id].ranks.is_empty() {
                self.groups.by_engine.remove(&self.groups.all[id].engine);
                self.groups.all.remove(id);
            }
        }
        let Groups { all, by_engine } = &mut self.groups;
        let id = engine.map(|engine| {
            let id = *by_engine.entry(engine).or_insert_with(|| {
                all.insert(Group {
                    engine,
                    ranks: Vec::new(),
                    speeds: DEFAULT_SPEEDS,
                    load: GroupLoad::default(),
                    has_unseen_work: false,
                    tokens_per_work: 1.0,
                    token_ns: 0.0,
                    idle: now,
                    meter: Meter::default(),
                    period: None,
                    slack: SmallVec::new(),
                })
            });
            all[id].ranks.push(slot);
            id
        });
        let worker = self.worker_mut(slot);
        (worker.group, worker.period) = (id, None);
        // The worker's requests began on another meter.
        worker.meter.note(true, true);
        self.settle(now, slot);
    }

    pub(super) fn group(&self, slot: Slot) -> Option<&Group> {
        self.groups.all.get(self.workers.get(slot.at())?.group?)
    }

    pub(super) fn group_mut(&mut self, slot: Slot) -> Option<&mut Group> {
        self.groups.all.get_mut(self.workers.get(slot.at())?.group?)
    }

    /// The ranks of a worker's group, or the worker alone.
    pub(crate) fn ranks<'a>(&'a self, slot: &'a Slot) -> &'a [Slot] {
        self.group(*slot)
            .map_or(std::slice::from_ref(slot), |group| &group.ranks)
    }

    /// Whether a worker is the first rank of a group, so that a loop over workers meets each group once.
    pub(crate) fn leads_group(&self, slot: Slot) -> bool {
        self.group(slot).is_some_and(|group| group.ranks.first() == Some(&slot))
    }

    pub(crate) fn has_groups(&self) -> bool {
        !self.groups.all.is_empty()
    }

    /// Sets the step of a worker's group. It must agree with the ranks' own, also before an engine's first report.
    pub(crate) fn set_group_step(&mut self, slot: Slot, tokens: u32) {
        if let Some(group) = self.group_mut(slot) {
            group.speeds.step_tokens = tokens;
        }
    }

    /// Sets the speeds used to estimate the prefill progress of a worker's group.
    pub(crate) fn set_group_speeds(&mut self, slot: Slot, speeds: &Speeds) {
        if let Some(group) = self.group_mut(slot) {
            group.speeds = *speeds;
        }
    }

    /// Brings the load and the meter of a worker's group up to date. Call after each change, and also before a change
    /// that adds prefills: the meter counts the decrease of the backlog.
    pub(crate) fn settle(&mut self, now: Micros, slot: Slot) {
        if let Some(id) = self.workers.get(slot.at()).and_then(|worker| worker.group) {
            self.settle_group(now, id, true);
        }
    }

    /// Like [`Ledger::settle`], after a request has left. The request's unfinished prefill doesn't count as computed.
    pub(super) fn settle_without_progress(&mut self, now: Micros, slot: Slot) {
        if let Some(id) = self.workers[slot.at()].group {
            self.settle_group(now, id, false);
        }
    }

    pub(super) fn settle_all(&mut self, now: Micros) {
        let all: SmallVec<GroupId, 16> = self.groups.all.keys().collect();
        all.into_iter().for_each(|id| self.settle_group(now, id, true));
    }

    /// All ranks compute the same number of tokens per step, so each rank spends a part of the time waiting for the
    /// others.
    fn add_lags(&mut self, now: Micros, id: GroupId) {
        let group = &self.groups.all[id];
        let passed = now.since(group.meter.updated()).0 as f64;
        for rank in group
            .ranks
            .iter()
            .take_while(|_| passed > 0.0 && group.load.waiting > 0)
        {
            let worker = &mut self.workers[rank.at()];
            let work_per_token = worker.own.prefill_work.0 as f64 / worker.own.prefill_tokens.0.max(1) as f64;
            let own_share = work_per_token * f64::from(group.speeds.prefill_ns_per_token) / group.token_ns.max(1.0);
            if worker.head.is_some() {
                worker.head_lag.0 += (passed * (1.0 - own_share)) as u64;
            }
        }
    }

    fn settle_group(&mut self, now: Micros, id: GroupId, is_progress: bool) {
        self.add_lags(now, id);
        let group = &self.groups.all[id];
        let now = now.max(group.meter.updated());
        let speeds = &group.speeds;
        let mut sum = GroupLoad::default();
        let mut unexplained = 0;
        let mut waiting_tokens = 0;
        let mut computing = 0.0;
        let mut least_mix = 1f64;
        let mut busiest_batch = (0.0, 0.0);
        let mut busiest_mix = group.tokens_per_work;
        for &rank in &group.ranks {
            let load = self.load(now, rank);
            let all = load.in_flight().min(load.limit.unwrap_or(u32::MAX));
            let running = load.running();
            let work = load.backlog_work(speeds).0 as f64;
            let mix = load.tokens_per_work();
            let context = (load.own.context_tokens + load.others.context_tokens) as f64;
            let coming = (load.own.coming_tokens + load.others.coming_tokens) as f64;
            let batch_us = speeds.batch_us(running.into(), context) as u32;
            if batch_us > sum.batch_us {
                (sum.batch_us, busiest_batch) = (batch_us, (running.into(), context));
            }
            if work as u32 > sum.backlog_work {
                (sum.backlog_work, busiest_mix) = (work as u32, mix);
            }
            sum.later_batch_us = (sum.later_batch_us).max(speeds.batch_us(all.into(), context + coming) as u32);
            sum.backlog_tokens = sum.backlog_tokens.saturating_add((work * mix) as u32);
            sum.longest_tokens = sum.longest_tokens.max((work * mix) as u32);
            if work > 0.0 {
                (computing, least_mix) = (computing + 1.0, least_mix.min(mix));
            }
            sum.ranks += 1;
            sum.in_flight = sum.in_flight.saturating_add(all);
            sum.running = sum.running.saturating_add(running);
            sum.waiting = sum.waiting.saturating_add(load.waiting());
            sum.own_waiting += load.own.waiting;
            waiting_tokens += load.prefill_tokens().0;
            unexplained += u64::from(load.unexplained_running + load.unexplained_waiting);
        }
        let token_ns = f64::from(speeds.prefill_ns_per_token) / least_mix
            + computing * f64::from(speeds.expert_ns_per_token)
            + f64::from(speeds.prefill_start_us) * 1e3 / f64::from(speeds.step_tokens);
        sum.step_work = (f64::from(speeds.step_tokens) / least_mix) as u32;
        let idle = if group.load.backlog_work == 0 { now } else { group.idle };
        if now.since(idle).0 > u64::from(speeds.step_us) || sum.own_waiting < sum.waiting {
            sum.running_work = sum.backlog_work.min(sum.step_work / 2);
        }
        let group = &mut self.groups.all[id];
        (group.token_ns, group.idle) = (token_ns, idle);
        group.meter.set_load(now, busiest_batch.0, busiest_batch.1, 0);
        group.meter.stalls.set_waiting(now, waiting_tokens);
        group.meter.set_expert_sequences(sum.running.into());
        if is_progress {
            group.advance(&sum);
        }
        group.has_unseen_work = 5 * unexplained > sum.in_flight.into();
        (group.load, group.tokens_per_work) = (sum, busiest_mix);
    }

    /// Adds up the slack of all ranks of a worker's group.
    pub(crate) fn sum_up_group(&mut self, slot: Slot) {
        let Some(group) = self.group(slot) else { return };
        let mut sums = SmallVec::<Slack, 1>::new();
        for slack in group.ranks.iter().flat_map(|rank| self.slack_of_rank(*rank)) {
            let kind = |slack: &Slack| (slack.class, slack.is_borrowed, slack.token);
            match sums.iter_mut().find(|sum| kind(sum) == kind(slack)) {
                Some(sum) => {
                    sum.harm = sum.harm.combine(&slack.harm, u32::saturating_add);
                    sum.late = sum.late.saturating_add(slack.late);
                }
                None => sums.push(*slack),
            }
        }
        if let Some(group) = self.group_mut(slot) {
            group.slack = sums;
        }
    }
}
