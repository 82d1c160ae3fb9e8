//! What operators, trainers and accidents do to engines and routers.

use cairn_index::Role;
use cairn_routing::{End, Observed, Setting, WorkerEvent, WorkerFacts};

use super::{Fetch, World};
use crate::engine_model::ModelConfig;
use crate::{Engine, Group, Outcome, POOL};

impl World {
    /// Starts an engine that steps by itself, and returns its position. `describe` fills in what it says about itself.
    ///
    /// # Panics
    /// If the configuration or the world's policy is invalid, or if the block size differs from that of the other engines.
    pub fn add_engine(&mut self, config: ModelConfig, describe: impl FnOnce(&mut WorkerFacts)) -> usize {
        let at = self.free_engines.pop().unwrap_or(self.engines.len());
        if let Some(engine) = self.engines.get_mut(at) {
            engine.reset(config);
            engine.facts = WorkerFacts::new(engine.facts.worker, POOL);
        } else {
            let engine = Engine::new(at, self.groups.len(), config, self.settings.seed);
            self.engines.push(engine);
            self.groups.push(Group::new(at..at + 1));
            self.tiers.add_engine(at);
        }
        assert_eq!(
            config.block_size,
            self.block_tokens(),
            "engines differ in their block size"
        );
        self.change(at, describe);
        for router in &mut self.routers {
            let policy = Some(self.settings.policy.clone());
            router.configure(Setting::PoolPolicy(&self.engines[at].facts.pool, policy));
        }
        at
    }

    /// Stops an engine, and routers forget it. The next new engine takes its position.
    pub fn remove_engine(&mut self, engine: usize) {
        self.restart(engine);
        self.engines[engine].facts.healthy = false;
        self.free_engines.push(engine);
        self.tell_routers(engine, || WorkerEvent::Removed);
    }

    /// Changes an engine's facts in all routers.
    pub fn change(&mut self, engine: usize, change: impl FnOnce(&mut WorkerFacts)) {
        change(&mut self.engines[engine].facts);
        self.engines[engine].changed = self.now;
        let facts = self.engines[engine].facts.clone();
        self.may_split |= facts.role == Role::Decode;
        self.tell_routers(engine, || WorkerEvent::Facts(facts.clone()));
    }

    /// Replaces an engine's model. It loses its cache, and begins its requests again.
    pub fn reset(&mut self, engine: usize, config: ModelConfig) {
        self.replace_model(engine, config);
        for id in self.engines[engine].calls.clone() {
            // The prefill engine of a split has done its part.
            let cached = self.calls[id].cached;
            self.restart_attempt(id);
            self.calls[id].cached = cached;
            self.submit(id, engine, Fetch::default());
        }
        self.deliver();
    }

    /// Restarts an engine in no time. It loses its cache, and its connections break.
    pub fn restart(&mut self, engine: usize) {
        self.replace_model(engine, *self.engines[engine].model.config());
        self.fail_all(engine, Observed::without_response(End::Cut));
    }

    /// Kills an engine. It is back when its facts say that it is healthy.
    pub fn kill(&mut self, engine: usize) {
        self.change(engine, |facts| facts.healthy = false);
        self.restart(engine);
    }

    /// An engine aborts all its calls, and lives on.
    pub fn abort(&mut self, engine: usize) {
        let observed = Observed {
            is_aborted: true,
            expects_output: true,
            ..Observed::with_status(200)
        };
        self.fail_all(engine, observed);
    }

    /// Kills the last router. Its calls fail, and the other routers hear no more of it.
    pub fn kill_router(&mut self) {
        for id in self.open.clone() {
            if self.calls[id].router == self.routers.len() - 1 {
                self.cancel(id, Outcome::Failed);
            }
        }
        self.routers.pop();
        self.deliver();
    }

    pub(super) fn tell_routers<'a>(&mut self, engine: usize, event: impl Fn() -> WorkerEvent<'a>) {
        for router in &mut self.routers {
            router.on_worker(self.now, self.engines[engine].facts.worker, event());
        }
    }

    fn replace_model(&mut self, engine: usize, config: ModelConfig) {
        self.engines[engine].reset(config);
        self.tiers.view.clear(engine, &mut self.engines[engine].mirror);
        self.tell_routers(engine, || WorkerEvent::CacheLost);
    }

    fn fail_all(&mut self, engine: usize, observed: Observed) {
        for id in self.engines[engine].calls.clone() {
            self.fail(id, observed);
        }
        self.deliver();
    }
}
