//! Engines that come and go: an autoscaler orders them, they start, are drained, and stop.

use std::cmp::Reverse;
use std::collections::VecDeque;

use cairn_index::Role;

use super::engines::EngineRequest;
use super::{Event, Simulation};
use crate::autoscaler::Recommendations;
use crate::options::Options;
use crate::scaling_report::{RoleScaling, Scaling, ScalingStep};
use cairn_fleet::engine_model::{EngineHash, HashedPrompt, Micros};

/// As in the Pods of the examples: the time that a drained engine's conversations get to move, and that until it is killed.
const HAND_OVER_TIME: Micros = Micros(300_000_000);
const DRAIN_DEADLINE: Micros = Micros(600_000_000);

/// The engines of one role, like the Pods of a Deployment.
struct Deployment {
    role: Role,
    /// When each engine that is starting will accept requests, in order.
    starting: VecDeque<Micros>,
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
    /// Engines with the start of their drain.
    draining: Vec<(usize, Micros)>,
    /// Engines that have stopped. New ones take their numbers.
    stopped: Vec<usize>,
    /// Seconds of all engines from their order to their stop, and of those that had started, as of `counted`.
    paid_s: f64,
    pub(super) started_s: f64,
    counted: Micros,
    /// Decisions at which the routers said that a target can't be met.
    unreachable: u64,
}

impl Deployments {
    pub(super) fn new(options: &Options) -> Self {
        let of_role = |role| {
            let serving: Vec<usize> = (0..options.engines as usize)
                .filter(|engine| options.role(*engine) == role)
                .collect();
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
            stopped: Vec::new(),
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

    pub(super) fn is_stopped(&self, engine: usize) -> bool {
        self.stopped.contains(&engine)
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
        let signal = self.routers.signal(self.now);
        self.deployments.unreachable += u64::from(signal.is_unreachable);
        for at in 0..self.deployments.all.len() {
            let deployment = &mut self.deployments.all[at];
            let (needed, before) = (signal.of(deployment.role), deployment.replicas());
            let replicas = deployment.recommendations.decide(&rule, self.now, needed, before);
            deployment.steps.push(ScalingStep {
                at_s: self.now.as_seconds(),
                needed,
                serving: deployment.serving.len() as u32,
                replicas,
            });
            self.scale(at, replicas);
        }
        self.schedule(self.now.plus(rule.period), Event::Autoscale);
    }

    /// Sets the replicas of a deployment. Engines that are still starting go first, then those whose caches are used the least.
    pub(super) fn scale(&mut self, at: usize, replicas: u32) {
        self.deployments.count_time(self.now);
        let ready = self.now.plus(self.options.engine_start());
        for _ in self.deployments.all[at].replicas()..replicas {
            self.deployments.all[at].starting.push_back(ready);
            self.schedule(ready, Event::EngineAdded(at));
        }
        let deployment = &mut self.deployments.all[at];
        for _ in replicas..deployment.replicas() {
            if deployment.starting.pop_back().is_some() {
                continue;
            }
            let loss = |engine: &usize| (self.routers.cache_in_use(self.now, *engine), Reverse(*engine));
            if let Some(least) = deployment.serving.iter().copied().min_by_key(loss) {
                deployment.serving.retain(|engine| *engine != least);
                self.routers.drain(least);
                self.deployments.draining.push((least, self.now));
            }
        }
        // The first question about a drain begins its hand-over.
        self.stop_drained();
    }

    /// An engine of a deployment has started, unless it was removed meanwhile.
    pub(super) fn add_engine(&mut self, at: usize) {
        self.deployments.count_time(self.now);
        let deployment = &mut self.deployments.all[at];
        if deployment.starting.front().is_some_and(|ready| *ready <= self.now) {
            deployment.starting.pop_front();
            let engine = self.deployments.stopped.pop().unwrap_or_else(|| self.fleet.add());
            deployment.serving.push(engine);
            self.routers
                .add_worker(self.now, engine, self.fleet.config(), deployment.role);
        }
    }

    /// Stops the drained engines that may stop. Their caches are gone, and so are requests that outlast the deadline.
    pub(super) fn stop_drained(&mut self) {
        for (engine, since) in self.deployments.draining.clone() {
            if self.may_stop(engine, since) || self.now.since(since) >= DRAIN_DEADLINE {
                self.deployments.count_time(self.now);
                self.deployments.draining.retain(|(other, _)| *other != engine);
                self.deployments.stopped.push(engine);
                self.restart_engine(engine);
                self.routers.remove_worker(self.now, engine);
            }
        }
    }

    fn may_stop(&mut self, engine: usize, since: Micros) -> bool {
        let time_left = since.plus(HAND_OVER_TIME).since(self.now);
        // A prefill engine also holds blocks that a decode engine has yet to pull.
        let is_part_of_split = self.disaggregated.values().any(|split| split.prefill == engine);
        self.routers.may_stop(self.now, engine, time_left) && !is_part_of_split
    }

    /// Copies have the ids after those of the trace's requests.
    pub(super) fn is_copy(&self, id: usize) -> bool {
        id >= self.trace.rows.len()
    }

    /// Lets an engine compute the prompt of a turn that stays on a draining one.
    pub(super) fn send_copy(&mut self, id: usize, engine: usize, tokens: u32, hashes: &[EngineHash]) {
        let request = EngineRequest {
            prompt: HashedPrompt {
                tokens,
                hashes: hashes.to_vec(),
            },
            remote: 0,
            output: 1,
            hold: false,
        };
        let submitted = self.fleet.submit(engine, self.now, id, request);
        let outcome = submitted.unwrap_or_else(|(_, outcome)| {
            self.routers.finish_copy(self.now, id, false);
            outcome
        });
        self.apply_outcome(engine, outcome);
    }
}
