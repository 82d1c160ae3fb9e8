//! The thread of one directory: finds out whether this agent sweeps, and does so.
//!
//! The sweeper must be the agent that gets the routers' announcements, and so the one with the lease of the directory's first store. Only
//! agents with the directory's lock ask for that lease. The lock spares the others that work, and decides while there is no index. Where
//! locks stay on each host or don't work, the lease alone decides.

use std::time::{Duration, Instant};

use cairn_index::Reach;

use super::health::State;
use super::plan::{Plan, StorePlan};
use super::root::{Root, RootError};
use super::stores::Stores;
use super::survey::Survey;
use super::sweeper::Sweeper;
use super::{CHECK_INTERVAL, Context, Trouble};
use crate::config::StoreReach;
use crate::status::DirectoryStatus;

/// Time between two sweeps. At 2,000 files a second, 40 files arrive meanwhile.
const SWEEP_INTERVAL: Duration = Duration::from_millis(20);
/// An agent waits this long for the index to say who has the lease.
const LEASE_PATIENCE: Duration = Duration::from_secs(2);
/// Time between two signs of life from the sweeper.
const BEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Without such a sign, the agent with the lease hangs, or has another directory at this path. NFS caches times for up to a minute.
const BEAT_PATIENCE: Duration = Duration::from_secs(150);
/// Time for which a failed claim is shown: a few of the engines' discoveries.
const CLAIM_ERROR_SHOWN_FOR: Duration = Duration::from_secs(30);

/// Follows a directory until the agent stops.
pub(super) fn run(context: &Context) {
    while !context.stop.is_cancelled() {
        context.show(DirectoryStatus::default(), Vec::new());
        let root = Root::open(&context.config.path, context.config.user);
        if let Err(error) = root.and_then(|root| Keeper::new(context, &root)?.run()) {
            let is_read_only = matches!(error, RootError::ReadOnly);
            context.health.set(State {
                troubles: [if is_read_only {
                    Trouble::ReadOnly
                } else {
                    Trouble::Failure
                }]
                .into(),
                error: Some(error.to_string()),
                pool: None,
            });
            std::thread::sleep(CHECK_INTERVAL);
        }
    }
}

struct Keeper<'a> {
    context: &'a Context,
    root: &'a Root,
    is_on_network: bool,
    is_shared: bool,
    survey: Survey,
    stores: Stores<'a>,
    sweeper: Option<Sweeper<'a>>,
    /// When this agent got the lock, or last saw another agent's lease. `None` without the lock.
    locked: Option<Instant>,
    /// The last sign of life of a sweeper, and when this agent saw it.
    beat: (Option<i64>, Instant),
    next_own_beat: Instant,
}

impl<'a> Keeper<'a> {
    fn new(context: &'a Context, root: &'a Root) -> Result<Self, RootError> {
        let is_on_network = root.is_on_network()?;
        let is_shared = match context.config.reach {
            StoreReach::Auto => is_on_network,
            StoreReach::Host => false,
            StoreReach::Pool => true,
        };
        let reach = if is_shared {
            Reach::Pool
        } else {
            Reach::Host(context.engines.host.clone())
        };
        Ok(Self {
            context,
            root,
            is_on_network,
            is_shared,
            survey: Survey::read(&root.handle, &context.health)?,
            stores: Stores::new(context, reach),
            sweeper: None,
            locked: None,
            beat: (None, Instant::now()),
            next_own_beat: Instant::now(),
        })
    }

    /// Follows the directory until it is replaced, or the agent stops.
    fn run(mut self) -> Result<(), RootError> {
        let Context { stop, health, .. } = self.context;
        while !stop.is_cancelled() && self.root.is_current() {
            self.check()?;
            let checked = Instant::now();
            while checked.elapsed() < CHECK_INTERVAL && !stop.is_cancelled() {
                if let Some(sweeper) = &mut self.sweeper {
                    sweeper.sweep(&mut self.stores, &self.survey);
                }
                health.progress();
                std::thread::sleep(SWEEP_INTERVAL);
            }
        }
        if let Some(sweeper) = self.sweeper.as_mut().filter(|_| stop.is_cancelled()) {
            sweeper.write_order();
        }
        Ok(())
    }

    /// Updates the agent's part, the stores and the status.
    fn check(&mut self) -> Result<(), RootError> {
        let context = self.context;
        if self.survey.is_due() {
            self.survey = Survey::read(&self.root.handle, &context.health)?;
        }
        let plan = Plan::of(&self.survey, context.config.hash_seed);
        let mut state = State {
            pool: plan
                .stores
                .first()
                .map(|store| (store.owner.pool.clone(), store.owner.models.clone())),
            ..State::default()
        };
        if self.locked.is_none() && self.root.try_lock() {
            self.locked = Some(Instant::now());
        }
        if let Some(locked) = self.locked {
            state.troubles.extend(self.take_part(&plan.stores, locked));
        }
        let claim_error = context.claim_error.lock().clone();
        state.error = claim_error
            .filter(|(_, at)| at.elapsed() < CLAIM_ERROR_SHOWN_FOR)
            .map(|(error, _)| error);
        if let Some(sweeper) = &mut self.sweeper {
            let error = sweeper.error();
            state.troubles.extend(self.stores.check(error.is_some()));
            state.troubles.extend(sweeper.troubles());
            state.error = error.or(plan.problem).or(state.error);
            context.show(sweeper.status(), plan.unknown_models);
        } else {
            context.show(DirectoryStatus::default(), Vec::new());
        }
        state.troubles.extend(state.error.is_some().then_some(Trouble::Failure));
        context.health.set(state);
        Ok(())
    }

    /// Sweeps and reports all stores, or only keeps asking for the lease of the first.
    fn take_part(&mut self, plans: &[StorePlan], locked: Instant) -> Option<Trouble> {
        let context = self.context;
        let first = &plans[..plans.len().min(1)];
        let lease = first.iter().find_map(|plan| {
            let of_store =
                |status: &mut crate::status::StoreStatus| status.pools.get(&plan.name()).map(|store| store.state);
            context.source.board.store(&context.name, of_store)
        });
        let is_held = self.is_shared && matches!(lease, Some("held" | "fenced"));
        let is_open = self.is_shared && !first.is_empty() && matches!(lease, None | Some("unregistered"));
        let beat = self.root.last_beat();
        if !is_held || beat != self.beat.0 {
            self.beat = (beat, Instant::now());
        }
        let is_deserted = self.beat.1.elapsed() >= BEAT_PATIENCE;
        // An agent that waits for the lease registers anew whenever its store changes.
        let is_waiting = is_open && self.sweeper.is_none() && locked.elapsed() < LEASE_PATIENCE;
        if is_held && !is_deserted || is_waiting {
            if self.sweeper.take().is_some() {
                tracing::info!(directory = %context.name, "another agent has the lease, and sweeps the directory");
                self.stores.follow(&[]);
            }
            if is_held {
                self.locked = Some(Instant::now());
            }
            self.stores.follow(first);
            return None;
        }
        self.stores.follow(plans);
        self.sweeper
            .get_or_insert_with(|| Sweeper::new(context, self.root, self.is_on_network));
        // A sweeper without the lease gives no sign, so that it sees when the other one returns.
        if self.is_shared && !is_held && Instant::now() >= self.next_own_beat {
            self.next_own_beat = Instant::now() + BEAT_INTERVAL;
            if let Err(error) = self.root.beat() {
                tracing::debug!(directory = %context.name, %error, "can't set the time of the directory's marker");
            }
        }
        is_held.then_some(Trouble::TwoSweepers)
    }
}
