//! The settings, and the events of workers.

use cairn_index::WorkerId;

use super::Routing;
use crate::{
    AttemptResult, Counters, Liveness, LoadReport, Micros, PolicyConfig, PolicyError, Probed, QueueLimits, Targets,
    TimeLimits, ViewState, WorkerFacts,
};

/// A setting that can change while a router runs.
#[derive(Clone, Debug)]
pub enum Setting<'a> {
    /// Turns the queue on or off. `None` dispatches all waiting requests, in their order.
    Queue(Option<QueueLimits>),
    /// The SLOs for which a pool is sized, in place of the queue's default SLOs.
    PoolTargets(&'a str, Targets),
    /// The priority classes that may have a TTFT SLO, each with its own SLO, or `None` for the pool's. Lower classes leave
    /// headroom for these classes before their first request.
    Classes(Vec<(i32, Option<Micros>)>),
    /// The policy of a pool; `None` for the default policy.
    PoolPolicy(&'a str, Option<PolicyConfig>),
    /// The time limits.
    TimeLimits(TimeLimits),
    /// Whether the view of the index is up to date.
    View(ViewState),
    /// Whether waiting requests end when all engines abort theirs. The setting applies to the requests that are sent afterwards.
    Training(bool),
    /// Whether measured times change the speeds of workers and KV transfers. On by default.
    LearnSpeeds(bool),
    /// Whether decisions rate all workers of large pools too, as a shadow policy needs. The default is a shortlist.
    RateAll(bool),
}

/// An event of a worker. For an unknown worker, routing ignores all events except `Facts`.
pub enum WorkerEvent<'a> {
    /// The worker is new, or has other facts. The load is kept.
    Facts(WorkerFacts),
    /// Some facts have changed, but neither the id nor the pool.
    Changed(&'a dyn Fn(&mut WorkerFacts)),
    /// The worker has left the fleet. Requests in flight still have to end.
    Removed,
    /// The engine has restarted, was reset or went to sleep.
    CacheLost,
    /// The engine has reported its load.
    Load(LoadReport),
    /// The engine's counters, also as the reply to [`crate::Inquiry::Counters`].
    Counters {
        /// The values of the counters.
        counters: Counters,
        /// The time since the counters were read.
        age: Micros,
    },
    /// The engine has reported its adapter slots.
    AdapterSlots {
        /// The number of slots.
        slots: u32,
        /// The adapters that occupy a slot.
        running: &'a [String],
    },
    /// The worker shows progress that no request of this router shows, such as a KV event.
    Progress,
    /// The answer to [`crate::Inquiry::Probe`].
    Probed(Probed),
    /// The answer to [`crate::Examination::Check`].
    Checked(Liveness),
    /// The answer to [`crate::Examination::Test`]. A test that timed out is [`AttemptResult::Cancelled`].
    Tested(AttemptResult),
}

impl Routing {
    /// Changes a setting. Only a policy can be invalid; the pool then keeps the previous policy.
    pub fn configure(&mut self, setting: Setting<'_>) -> Result<(), PolicyError> {
        match setting {
            Setting::Queue(limits) => {
                self.queues.limits = limits;
                self.timers.on_room();
            }
            Setting::PoolTargets(pool, targets) => _ = self.queues.targets.insert(pool.to_owned(), targets),
            Setting::Classes(classes) => self.queues.classes = classes,
            Setting::PoolPolicy(pool, policy) => self.set_pool_policy(pool, policy)?,
            Setting::TimeLimits(limits) => self.health.limits = limits,
            Setting::View(view) => self.caches.view = view,
            Setting::Training(is_on) => self.aborts.is_on = is_on,
            Setting::LearnSpeeds(is_on) => self.fleet.has_fixed_speeds = !is_on,
            Setting::RateAll(is_on) => self.rates_all = is_on,
        }
        Ok(())
    }

    /// Applies an event of a worker.
    pub fn handle_worker(&mut self, now: Micros, worker: WorkerId, event: WorkerEvent<'_>) {
        match event {
            WorkerEvent::Facts(facts) => self.set_worker(now, WorkerFacts { worker, ..facts }),
            WorkerEvent::Changed(change) => self.update_worker(worker, change),
            WorkerEvent::Removed => self.remove_worker(now, worker),
            WorkerEvent::CacheLost => self.forget_cache(worker),
            WorkerEvent::Load(report) => self.on_load_report(now, worker, &report),
            WorkerEvent::Counters { counters, age } => self.on_counters(now, worker, counters, age),
            WorkerEvent::AdapterSlots { slots, running } => self.on_adapter_slots(worker, slots, running),
            WorkerEvent::Progress => self.on_progress(now, worker),
            WorkerEvent::Probed(probed) => self.on_probed(now, worker, probed),
            WorkerEvent::Checked(liveness) => self.on_checked(now, worker, liveness),
            WorkerEvent::Tested(ending) => self.on_tested(now, worker, ending),
        }
    }
}
