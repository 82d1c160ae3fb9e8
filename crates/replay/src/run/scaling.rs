//! The life cycle of autoscaled engines: ordered, started, drained and stopped.

use std::cmp::Reverse;
use std::collections::VecDeque;

use cairn_index::{Role, WorkerId};

use super::signal::Signal;
use super::{Event, Simulation};
use crate::autoscaler::Recommendations;
use crate::options::Options;
use crate::scaling_report::{RoleScaling, Scaling, ScalingStep};
use cairn_fleet::engine_model::Micros;

/// As in the Pods of the examples: the time that a drained engine's conversations get to move, and the time until the
/// engine is killed.
const HAND_OVER_TIME: Micros = Micros(300_000_000);
const DRAIN_DEADLINE: Micros = Micros(600_000_000);

/// The engines of one role, like the Pods of a Deployment.
struct Deployment {
    role: Role,
    /// When each engine that is starting will accept requests, in order.
    starting: VecDeque<Micros>,
    /// The first rank of each engine.
    serving: Vec<usize>,
    recommendations: Recommendations,
    steps: Vec<ScalingStep>,
}

impl Deployment {
    fn replicas(&self) -> u32 {
        (self.starting.len() + self.serving.len()) as u32
    }
}

/// The state of all engines.
pub(super) struct Deployments {
    all: Vec<Deployment>,
    /// Draining engines, each with the drain's start time.
    draining: Vec<(usize, Micros)>,
    /// Engine-seconds from order to stop, and from the completed start to stop, as of `counted`.
    paid_s: f64,
    pub(super) started_s: f64,
    counted: Micros,
    /// Decisions at which the routers said that a target can't be met.
    unreachable: u64,
}

impl Deployments {
    pub(super) fn new(options: &Options) -> Self {
        let fleet = options.fleet();
        let of_role = |role| {
            let (mut serving, mut first_rank) = (Vec::new(), 0);
            for member in &fleet {
                serving.extend((member.role == role).then_some(first_rank));
                first_rank += member.ranks as usize;
            }
            (!serving.is_empty()).then(|| Deployment {
                role,
                starting: VecDeque::new(),
                recommendations: Recommendations::new(serving.len() as u32),
                serving,
                steps: Vec::new(),
            })
        };
        let roles = [Role::Both, Role::Prefill, Role::Decode];
        Self {
            all: roles.into_iter().filter_map(of_role).collect(),
            draining: Vec::new(),
            paid_s: 0.0,
            started_s: 0.0,
            counted: Micros(0),
            unreachable: 0,
        }
    }

    /// Call before each change, and at the end.
    pub(super) fn count_time(&mut self, now: Micros) {
        let seconds = now.since(std::mem::replace(&mut self.counted, now)).as_seconds();
        let sum = |of: fn(&Deployment) -> usize| self.all.iter().map(of).sum::<usize>() as f64;
        let started = sum(|of| of.serving.len()) + self.draining.len() as f64;
        self.paid_s += seconds * (started + sum(|of| of.starting.len()));
        self.started_s += seconds * started;
    }

    pub(super) fn report(&self) -> Scaling {
        let decisions = self.all.first().map_or(0, |deployment| deployment.steps.len());
        let of_role = |deployment: &Deployment| RoleScaling {
            role: match deployment.role {
                Role::Prefill => "prefill",
                Role::Decode => "decode",
                Role::Both | Role::Store => "both",
            }
            .to_owned(),
            steps: deployment.steps.clone(),
        };
        Scaling {
            engine_hours: self.paid_s / 3_600.0,
            mean_engines: self.paid_s / self.counted.as_seconds().max(f64::MIN_POSITIVE),
            unreachable_share: self.unreachable as f64 / decisions.max(1) as f64,
            roles: self.all.iter().map(of_role).collect(),
        }
    }
}

impl Simulation<'_> {
    /// One decision of the autoscaler for each role.
    pub(super) fn autoscale(&mut self) {
        let Some(rule) = self.options.autoscaler else { return };
        let signal = Signal::of_routers(&mut self.world);
        self.deployments.unreachable += u64::from(signal.is_unreachable);
        for at in 0..self.deployments.all.len() {
            let deployment = &mut self.deployments.all[at];
            let (needed, before) = (signal.of(deployment.role), deployment.replicas());
            let replicas = deployment.recommendations.decide(&rule, self.world.now, needed, before);
            deployment.steps.push(ScalingStep {
                at_s: self.world.now.as_seconds(),
                needed,
                serving: deployment.serving.len() as u32,
                replicas,
            });
            self.scale(at, replicas);
        }
        self.schedule(self.world.now.plus(rule.period), Event::Autoscale);
    }

    /// Sets the replicas of a deployment. Engines that are still starting go first, then the engines whose caches are
    /// used the least.
    pub(super) fn scale(&mut self, at: usize, replicas: u32) {
        self.deployments.count_time(self.world.now);
        let ready = self.world.now.plus(self.options.engine_start());
        for _ in self.deployments.all[at].replicas()..replicas {
            self.deployments.all[at].starting.push_back(ready);
            self.schedule(ready, Event::EngineAdded(at));
        }
        let deployment = &mut self.deployments.all[at];
        for _ in replicas..deployment.replicas() {
            if deployment.starting.pop_back().is_some() {
                continue;
            }
            // Each router knows the conversations of all.
            let status = self.world.routers[0].status(self.world.now);
            let in_use = |rank: usize| status.cache_in_use(WorkerId(rank as u32));
            let loss = |engine: &usize| (self.world.ranks_of(*engine).map(in_use).sum::<u64>(), Reverse(*engine));
            if let Some(least) = deployment.serving.iter().copied().min_by_key(loss) {
                deployment.serving.retain(|engine| *engine != least);
                self.world.change_ranks(least, |facts| facts.draining = true);
                self.deployments.draining.push((least, self.world.now));
            }
        }
        // The first query about a drain begins the hand-over.
        self.stop_drained();
    }

    /// Completes the start of a deployment's engine, unless the engine was removed meanwhile.
    pub(super) fn finish_start(&mut self, at: usize) {
        self.deployments.count_time(self.world.now);
        let deployment = &mut self.deployments.all[at];
        if deployment
            .starting
            .front()
            .is_some_and(|ready| *ready <= self.world.now)
        {
            deployment.starting.pop_front();
            let role = deployment.role;
            let engine = self.add_engine(&self.options.further_member(role));
            self.deployments.all[at].serving.push(engine);
        }
    }

    /// Stops the drained engines that may stop. The caches are gone, and so are requests that outlast the deadline.
    pub(super) fn stop_drained(&mut self) {
        for (engine, since) in self.deployments.draining.clone() {
            if self.may_stop(engine, since) || self.world.now.since(since) >= DRAIN_DEADLINE {
                self.deployments.count_time(self.world.now);
                self.deployments.draining.retain(|(other, _)| *other != engine);
                self.world.remove_engine(engine);
            }
        }
    }

    fn may_stop(&mut self, engine: usize, since: Micros) -> bool {
        let time_left = since.plus(HAND_OVER_TIME).since(self.world.now);
        let (now, ranks, calls) = (self.world.now, self.world.ranks_of(engine), &self.world.calls);
        // A prefill engine also holds blocks that a decode engine has yet to pull.
        let mut running = self.world.engines.iter().flat_map(|engine| &engine.calls);
        let is_part_of_split = running.any(|id| calls[*id].is_split() && ranks.contains(&calls[*id].prefill_engine));
        // Each router has to be asked about each rank, or the hand-over ends.
        let mut is_drained = true;
        for router in &mut self.world.routers {
            for rank in ranks.clone() {
                is_drained &= router.is_drained(now, WorkerId(rank as u32), time_left);
            }
        }
        is_drained && !is_part_of_split
    }
}
