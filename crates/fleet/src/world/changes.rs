//! Changes to engines and routers by operators, trainers and faults.

use std::ops::Range;

use cairn_index::Role;
use cairn_routing::{ExchangeEnd, Observed, Setting, WorkerEvent, WorkerFacts};

use super::{Fetch, World, new_router};
use crate::engine_model::ModelConfig;
use crate::{Engine, Group, Outcome, POOL};

impl World {
    /// Starts an engine with the number of ranks in the timing, and returns the position of the first rank. `describe`
    /// fills in each rank's facts.
    ///
    /// # Panics
    /// If the configuration or the world's policy is invalid, or if the block size differs from that of the other engines.
    pub fn add_engine(&mut self, config: ModelConfig, describe: impl Fn(&mut WorkerFacts)) -> usize {
        let (count, config) = (config.timing.ranks as usize, self.without_needless_tokens(config));
        let free = self
            .free_engines
            .iter()
            .rposition(|at| self.ranks_of(*at).len() == count);
        let first = free.map_or(self.engines.len(), |free| self.free_engines.remove(free));
        for at in first..first + count {
            if let Some(engine) = self.engines.get_mut(at) {
                engine.reset(config);
                engine.facts = WorkerFacts::new(engine.facts.worker, POOL);
            } else {
                let engine = Engine::new(at, self.groups.len(), config, self.settings.seed);
                self.engines.push(engine);
                self.tiers.add_engine(at);
                if let (Some(peers), 0) = (&mut self.tiers.peers, self.now.0) {
                    peers.establish(at);
                }
            }
        }
        if free.is_none() {
            self.groups.push(Group::new(first..first + count));
        }
        assert_eq!(
            config.block_size,
            self.block_tokens(),
            "engines differ in their block size"
        );
        self.change_ranks(first, |facts| {
            (facts.engine, facts.lockstep) = (first as u64, count > 1);
            describe(facts);
        });
        for router in &mut self.routers {
            let policy = Some(self.settings.policy.clone());
            router.configure(Setting::PoolPolicy(&self.engines[first].facts.pool, policy));
        }
        first
    }

    /// The positions of all ranks in the same group as this rank.
    #[must_use]
    pub fn ranks_of(&self, engine: usize) -> Range<usize> {
        self.groups[self.engines[engine].group].ranks()
    }

    /// The number of the engine that has this rank. Engines are numbered by position.
    #[must_use]
    pub fn engine_of(&self, rank: usize) -> usize {
        self.engines[rank].group
    }

    /// Stops all ranks of an engine, and removes the engine from the routers. The next new engine of the same size
    /// reuses the positions.
    pub fn remove_engine(&mut self, engine: usize) {
        self.restart(engine);
        self.free_engines.push(self.ranks_of(engine).start);
        for rank in self.ranks_of(engine) {
            self.engines[rank].facts.healthy = false;
            self.tell_routers(rank, || WorkerEvent::Removed);
        }
    }

    /// Like [`World::change`], for all ranks of an engine.
    pub fn change_ranks(&mut self, engine: usize, change: impl Fn(&mut WorkerFacts)) {
        self.ranks_of(engine).for_each(|rank| self.change(rank, &change));
    }

    /// Changes the facts of one rank in all routers.
    pub fn change(&mut self, engine: usize, change: impl FnOnce(&mut WorkerFacts)) {
        change(&mut self.engines[engine].facts);
        self.engines[engine].changed = self.now;
        let facts = self.engines[engine].facts.clone();
        self.may_split |= facts.role == Role::Decode;
        self.tell_routers(engine, || WorkerEvent::Facts(facts.clone()));
    }

    /// Replaces an engine's model. The cache is lost, and the engine's requests start over.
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

    /// Restarts all ranks of an engine instantly. The caches are lost, and the connections break. An engine with
    /// [`crate::Engine::errors`] first responds to open calls with that status.
    pub fn restart(&mut self, engine: usize) {
        let ranks = self.ranks_of(engine);
        // A retry may reach another rank of the new engine, and lives on there.
        let calls = Vec::from_iter(ranks.clone().flat_map(|rank| self.engines[rank].calls.clone()));
        for rank in ranks {
            self.replace_model(rank, *self.engines[rank].model.config());
        }
        let status = self.engines[engine].errors.map(|(status, _)| status);
        self.fail_all(
            calls,
            status.map_or(Observed::without_response(ExchangeEnd::Cut), Observed::with_status),
        );
    }

    /// Kills all ranks of an engine. To revive the engine, set `healthy` in the facts.
    pub fn kill(&mut self, engine: usize) {
        self.change_ranks(engine, |facts| facts.healthy = false);
        self.restart(engine);
    }

    /// Aborts all calls on an engine, which keeps running.
    pub fn abort(&mut self, engine: usize) {
        let observed = Observed {
            is_aborted: true,
            expects_output: true,
            ..Observed::with_status(200)
        };
        self.fail_all(self.engines[engine].calls.clone(), observed);
    }

    /// Ends the attempt of one running call, as if the engine had responded with `observed`.
    pub fn interrupt(&mut self, id: usize, observed: Observed) {
        self.fail_all([id], observed);
    }

    /// The client of an open call leaves.
    pub fn leave(&mut self, id: usize) {
        self.cancel(id, Outcome::Left);
        self.deliver();
    }

    /// Empties an engine's prefix cache. Returns `false` if running requests prevent that.
    pub fn reset_cache(&mut self, engine: usize) -> bool {
        let is_reset = self.operate(engine, |model, _| model.reset_prefix_cache(false));
        self.deliver();
        is_reset
    }

    /// Kills the last router. The router's calls fail, and the other routers get no further frames.
    pub fn kill_router(&mut self) {
        self.fail_calls_of(self.routers.len() - 1);
        self.routers.pop();
    }

    /// Restarts a router with the start number `boot`. The caller's control plane has to announce the workers again.
    pub fn restart_router(&mut self, router: usize, boot: u64) {
        self.fail_calls_of(router);
        let is_picker = self.routers[router].is_picker;
        self.routers[router] = new_router(&self.settings, router, boot);
        self.routers[router].is_picker = is_picker;
    }

    fn fail_calls_of(&mut self, router: usize) {
        for id in self.open.clone() {
            if self.calls[id].router == router {
                self.cancel(id, Outcome::Failed);
            }
        }
        self.deliver();
    }

    pub(super) fn tell_routers<'a>(&mut self, engine: usize, event: impl Fn() -> WorkerEvent<'a>) {
        if self.settings.has_control_plane {
            return;
        }
        for router in &mut self.routers {
            router.on_worker(self.now, self.engines[engine].facts.worker, event());
        }
    }

    fn replace_model(&mut self, engine: usize, config: ModelConfig) {
        let config = self.without_needless_tokens(config);
        self.engines[engine].reset(config);
        if let Some(peers) = &mut self.tiers.peers {
            peers.close(engine);
        }
        self.tiers.view.clear(engine, &mut self.engines[engine].mirror);
        self.tell_routers(engine, || WorkerEvent::CacheLost);
    }

    fn fail_all(&mut self, calls: impl IntoIterator<Item = usize>, observed: Observed) {
        for id in calls {
            self.fail(id, observed);
        }
        self.deliver();
    }
}
