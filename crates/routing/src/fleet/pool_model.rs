//! The learned model of a pool, and the resulting speeds of each worker.
//!
//! Prefill and decode engines run with different kernels, step sizes and slots. So each role has separate costs, and a
//! worker is compared only within the role.

use std::cmp::Reverse;

use cairn_index::Role;

use super::WorkerState;
use crate::ids::Slot;
use crate::load::ledger::Ledger;
use crate::model::accuracy::ErrorLog;
use crate::model::lengths::Lengths;
use crate::model::loads::LoadTimes;
use crate::model::pace::SLOW_FROM;

use crate::model::step::{Sample, StepModel};
use crate::{DEFAULT_SPEEDS, Micros, Speeds};

/// Minimum time between two updates of all workers of a pool.
const UPDATE_INTERVAL: Micros = Micros::from_ms(100);

/// A role's cost of prompts is reliable after this number of observations with a prompt. Fewer can't separate the fixed cost of a
/// step from the cost of a token.
const PROMPTS_TO_TRUST: u32 = 32;
/// The roles that have a model.
const ROLES: [Role; 3] = [Role::Prefill, Role::Both, Role::Decode];

/// The position of a role's model in [`ROLES`].
fn position(role: Role) -> usize {
    match role {
        Role::Prefill => 0,
        Role::Both | Role::Store => 1,
        Role::Decode => 2,
    }
}

/// The model that the workers of a role share.
#[derive(Debug)]
pub(super) struct RoleModel {
    pub(super) steps: StepModel,
    /// The speeds of a worker with full-size steps and a pace factor of 1.
    speeds: Speeds,
    /// The sequence slots last inferred for any worker of the role; 0 if unknown.
    pub(super) slots: u32,
    pub(super) observations: u32,
    /// The observations that include a prefill.
    pub(super) prompts: u32,
    has_workers: bool,
}

/// The model that the workers of a pool share.
#[derive(Debug)]
pub(crate) struct PoolModel {
    roles: [RoleModel; ROLES.len()],
    /// The speeds of a whole request: prefill speeds from the role that computes prompts, and step times from the role
    /// that decodes.
    pub(crate) speeds: Speeds,
    /// The lengths of all responses, which say how soon slots and memory come free.
    pub(crate) lengths: Lengths,
    /// The same for the other requests, and for the background.
    lengths_by_kind: [Lengths; 2],
    pub(super) loads: LoadTimes,
    /// Workers with a recent observation that aren't slow.
    pub(crate) measured: usize,
    pub(crate) first_token_errors: ErrorLog,
    pub(crate) output_token_errors: ErrorLog,
    pub(crate) observations: u32,
    /// When the workers' speeds were last updated, and whether there were observations since.
    updated: Micros,
    pub(super) has_news: bool,
}

impl Default for PoolModel {
    fn default() -> Self {
        Self {
            roles: ROLES.map(|role| RoleModel {
                steps: StepModel::new(role == Role::Decode),
                speeds: DEFAULT_SPEEDS,
                slots: 0,
                observations: 0,
                prompts: 0,
                has_workers: false,
            }),
            speeds: DEFAULT_SPEEDS,
            lengths: Lengths::default(),
            lengths_by_kind: Default::default(),
            loads: LoadTimes::default(),
            measured: 0,
            first_token_errors: ErrorLog::default(),
            output_token_errors: ErrorLog::default(),
            observations: 0,
            updated: Micros(0),
            has_news: false,
        }
    }
}

impl PoolModel {
    /// The lengths to expect of one response. A job's long responses would make the others seem able to catch up after any stall.
    pub(crate) fn lengths_of(&self, is_background: bool) -> &Lengths {
        &self.lengths_by_kind[usize::from(is_background)]
    }

    /// The lengths in which a response counts.
    pub(crate) fn lengths_with(&mut self, is_background: bool) -> [&mut Lengths; 2] {
        [&mut self.lengths, &mut self.lengths_by_kind[usize::from(is_background)]]
    }

    pub(super) fn role(&self, role: Role) -> &RoleModel {
        &self.roles[position(role)]
    }

    pub(super) fn role_mut(&mut self, role: Role) -> &mut RoleModel {
        &mut self.roles[position(role)]
    }

    /// The speeds of a new worker.
    pub(super) fn idle_speeds(&self, role: Role) -> Speeds {
        let RoleModel { steps, speeds, .. } = self.role(role);
        speeds.with_stepping(steps.further_steps(0.0) * f64::from(speeds.step_us))
    }

    /// The speeds of the role that computes the pool's prompts. Prefill workers may be almost unused while decode workers have
    /// capacity. The decode workers' costs are then the better estimate.
    pub(crate) fn prefill_speeds(&self) -> Speeds {
        let roles = [Role::Prefill, Role::Both, Role::Decode];
        self.best_known(roles, |model| model.prompts.min(PROMPTS_TO_TRUST))
            .speeds
    }

    /// The speeds of the role that generates the pool's responses.
    pub(crate) fn decode_speeds(&self) -> Speeds {
        self.best_known([Role::Decode, Role::Both, Role::Prefill], |_| 0).speeds
    }

    /// The factor by which the prefill role computes prompts more slowly than the decode role; 1 for other roles, and below
    /// [`SLOW_FROM`]. Such prefill workers get no requests, so only probes can correct their model.
    pub(crate) fn role_slowdown(&self, role: Role) -> f64 {
        let prefill = self.role(Role::Prefill);
        let decode = self.role(Role::Decode);
        if role != Role::Prefill || decode.prompts == 0 {
            return 1.0;
        }
        let factor = f64::from(prefill.speeds.prefill_ns_per_token) / f64::from(decode.speeds.prefill_ns_per_token);
        if factor >= SLOW_FROM { factor } else { 1.0 }
    }

    /// The observed role with the most `evidence`, or the first role in a tie. Roles that still have workers come
    /// first.
    fn best_known(&self, roles: [Role; ROLES.len()], evidence: impl Fn(&RoleModel) -> u32) -> &RoleModel {
        let models = roles.map(|role| self.role(role));
        let observed = models.into_iter().filter(|model| model.observations > 0);
        let best = observed.min_by_key(|model| (!model.has_workers, Reverse(evidence(model))));
        best.unwrap_or(models[0])
    }

    pub(super) fn observe(&mut self, now: Micros, role: Role, sample: &Sample) {
        let model = self.role_mut(role);
        model.steps.observe(now, sample);
        model.observations = model.observations.saturating_add(1);
        model.prompts = model
            .prompts
            .saturating_add((sample.amounts.awaited_tokens > 0.0).into());
        (self.observations, self.has_news) = (self.observations.saturating_add(1), true);
    }

    pub(super) fn is_due(&self, now: Micros) -> bool {
        self.has_news && now.since(self.updated) >= UPDATE_INTERVAL
    }

    /// Updates the speeds of the workers in `slots`.
    pub(super) fn update(&mut self, now: Micros, slots: &[Slot], workers: &mut [Option<WorkerState>], ledger: &Ledger) {
        (self.updated, self.has_news, self.measured) = (now, false, 0);
        let mut by_role: [Vec<Slot>; ROLES.len()] = Default::default();
        for slot in slots {
            if let Some(state) = &mut workers[slot.at()] {
                self.loads.apply(&mut state.speeds);
                by_role[position(state.facts.role)].push(*slot);
            }
        }
        for (model, slots) in self.roles.iter_mut().zip(&by_role) {
            model.has_workers = !slots.is_empty();
            if model.has_workers {
                self.measured += model.update(now, slots, workers, ledger, self.lengths.usual());
            }
        }
        let prefill = self.prefill_speeds();
        let decode = self.decode_speeds();
        self.speeds = Speeds {
            prefill_start_us: prefill.prefill_start_us,
            prefill_ns_per_token: prefill.prefill_ns_per_token,
            attention_tokens: prefill.attention_tokens,
            expert_ns_per_token: prefill.expert_ns_per_token,
            ..decode
        };
        self.loads.apply(&mut self.speeds);
    }
}

impl RoleModel {
    /// Updates the speeds of the role's workers. `output` is the usual response length in tokens. Returns the number of
    /// recently observed workers that aren't slow.
    fn update(
        &mut self,
        now: Micros,
        slots: &[Slot],
        workers: &mut [Option<WorkerState>],
        ledger: &Ledger,
        output: Option<f64>,
    ) -> usize {
        let mut factors = self.compare(now, slots, workers);
        let median = factors.get(factors.len().saturating_sub(1) / 2).copied();
        if let Some(median) = median.filter(|median| *median != 1.0) {
            // If most workers differ from the model, the model is wrong.
            self.steps.rescale(median);
            factors = self.compare(now, slots, workers);
        }
        let usual = factors.get(factors.len().saturating_sub(1) / 4).copied().unwrap_or(1.0);
        let has_groups = ledger.has_groups() && slots.iter().any(|slot| ledger.leads_group(*slot));
        self.speeds = self.steps.speeds(1.0, has_groups, self.speeds);
        let mut measured = 0;
        for slot in slots {
            let Some(state) = workers[slot.at()].as_mut() else {
                continue;
            };
            let pace = &mut state.pace;
            pace.slowdown = Some(pace.factor / usual)
                .filter(|times| *times >= SLOW_FROM)
                .unwrap_or(1.0);
            measured += usize::from(pace.slowdown == 1.0 && pace.is_fresh(now));
            let speeds = self.steps.speeds(pace.factor, state.facts.lockstep, state.speeds);
            let load = ledger.load(now, *slot);
            let step_us = state.batch(&speeds, &load, 0.0).step_us;
            state.speeds = speeds.with_stepping(self.steps.further_steps(load.running().into()) * step_us);
            state.pause_share = f64::from(speeds.prefill_ns_per_token) / f64::from(state.speeds.prefill_ns_per_token);
            if let Some(output) = output {
                let batch = state.batch(&state.speeds, &load, ledger.work_rate(now, *slot));
                state.speeds.service_us = ((output - 1.0) * batch.token_us(&state.speeds, 0)) as u64;
            }
        }
        measured
    }

    /// Compares workers with the model. Returns the sorted factors of the recently observed workers.
    fn compare(&self, now: Micros, slots: &[Slot], workers: &mut [Option<WorkerState>]) -> Vec<f64> {
        let mut factors = Vec::with_capacity(slots.len());
        for slot in slots {
            let Some(state) = workers[slot.at()].as_mut() else {
                continue;
            };
            state.pace.compare(&self.steps);
            factors.extend(state.pace.is_fresh(now).then_some(state.pace.factor));
        }
        factors.sort_unstable_by(f64::total_cmp);
        factors
    }
}
