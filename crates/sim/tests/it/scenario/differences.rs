//! Ordinary differences between fleets that must not matter to a scenario's clients. A new one needs a variant, its place in
//! [`Difference::ALL`], and its arm in [`Difference::apply`].

use cairn_index::Role;
use cairn_routing::{Claim, Micros, PolicyConfig};

use super::{Arrivals, Change, Client, Dice, Engines, Scenario, Texts};

const OTHER_POOL: &str = "other";
/// A tenant that no scenario has.
const STRANGER: u64 = 987_654;
const CHOICES: u32 = 16;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Difference {
    /// A busy job for another model goes through a further router, and through the first one.
    OtherModel,
    /// Two further routers share the requests.
    MoreRouters,
    IdleRouter,
    /// A class above all others has a TTFT SLO, and sends nothing.
    UnusedClass,
    /// A tenant with a large weight sends one tiny request.
    UnusedTenant,
    UnusedAdapter,
    /// Clients wait for whole responses.
    NoStreams,
    /// Jobs send their sequences as the choices of fewer requests.
    Choices,
    /// A job of a lower class without SLOs could fill the fleet.
    LowerJob,
    /// Most tokens of conversations are images, whose sizes only the responses show.
    AsImages,
}

impl Difference {
    pub const ALL: [Self; 10] = [
        Self::OtherModel,
        Self::MoreRouters,
        Self::IdleRouter,
        Self::UnusedClass,
        Self::UnusedTenant,
        Self::UnusedAdapter,
        Self::NoStreams,
        Self::Choices,
        Self::LowerJob,
        Self::AsImages,
    ];

    /// Two differences that apply to a scenario, in the order of [`Difference::ALL`].
    pub fn pair(scenario: &Scenario, dice: &mut Dice) -> Vec<Self> {
        let mut fitting = Vec::from(Self::ALL);
        fitting.retain(|difference| difference.apply(scenario).is_some());
        while fitting.len() > 2 {
            fitting.remove(dice.within(0..fitting.len()));
        }
        fitting
    }

    /// The twin of a scenario; `None` if the difference is no difference there, or has a cost that the manual names. Clients and
    /// engines keep their positions.
    pub fn apply(self, scenario: &Scenario) -> Option<Scenario> {
        let mut twin = scenario.clone();
        let applies = match self {
            Self::OtherModel => add_other_model(&mut twin),
            Self::MoreRouters => add_routers(&mut twin),
            Self::IdleRouter => {
                add_spare_router(&mut twin);
                true
            }
            Self::UnusedClass => add_class(&mut twin),
            Self::UnusedTenant => add_tenant(&mut twin),
            Self::UnusedAdapter => add_adapter(&mut twin),
            Self::NoStreams => end_streams(&mut twin),
            Self::Choices => bundle_jobs(&mut twin),
            Self::LowerJob => add_job(&mut twin),
            Self::AsImages => show_images(&mut twin),
        };
        applies.then_some(twin)
    }
}

/// Returns the router's number.
fn add_spare_router(twin: &mut Scenario) -> usize {
    twin.settings.routers += 1;
    twin.spare_routers += 1;
    twin.settings.routers - 1
}

fn add_other_model(twin: &mut Scenario) -> bool {
    // An engine that joins would get another position.
    if twin.changes.iter().any(|(_, change)| matches!(change, Change::Join)) {
        return false;
    }
    let mut model = twin.engines[0].model;
    model.timing = model.timing.faster(20.0);
    model.timing.ranks = 1;
    twin.engines.push(Engines {
        pool: OTHER_POOL,
        ..Engines::new(2, model)
    });
    let prompt = (model.max_model_len / 2).min(16_000);
    let job = |per_s| Client {
        pool: OTHER_POOL,
        ..Client::new(Claim::default(), Arrivals::Random(per_s), prompt, 2)
    };
    let router = add_spare_router(twin);
    twin.clients.extend([job(4.0).through(router), job(0.5).through(0)]);
    true
}

/// With `round-robin`, each router has its own rotation. Classes go first only within each router.
/// `docs/routing.md` and `docs/queue.md` state the costs.
fn add_routers(twin: &mut Scenario) -> bool {
    // Spare routers stay the last ones.
    let shared = twin.settings.routers - twin.spare_routers;
    for router in twin.clients.iter_mut().filter_map(|client| client.router.as_mut()) {
        *router += if *router >= shared { 2 } else { 0 };
    }
    twin.settings.routers += 2;
    if twin
        .clients
        .iter()
        .any(|client| client.claim.class != twin.clients[0].claim.class)
    {
        return false;
    }
    twin.clients.iter().any(|client| client.router.is_none())
        && !matches!(twin.settings.policy, PolicyConfig::RoundRobin(_))
}

/// A negative class leaves headroom from the start.
/// `docs/targets.md` states the cost.
fn add_class(twin: &mut Scenario) -> bool {
    twin.settings.classes.push((1_000, Some(Micros::from_ms(500))));
    twin.clients.iter().all(|client| client.claim.class >= 0)
}

fn add_tenant(twin: &mut Scenario) -> bool {
    let claim = Claim {
        tenant: STRANGER,
        owner: STRANGER,
        weight: 100,
        ..Claim::default()
    };
    twin.clients.push(Client::new(claim, Arrivals::ONCE, 8, 1).through(0));
    true
}

fn add_adapter(twin: &mut Scenario) -> bool {
    let engines = &mut twin.engines[0];
    engines.adapters = [engines.adapters, &["unused"]].concat().leak();
    true
}

/// Only streams show bad paths and silent engines in time. `docs/limits.md` states the cost.
fn end_streams(twin: &mut Scenario) -> bool {
    let mut has_changed = false;
    for client in twin.clients.iter_mut().filter(|client| client.reads_percent.is_none()) {
        has_changed |= std::mem::take(&mut client.streamed);
    }
    has_changed && twin.changes.is_empty()
}

/// Only the queue of `kv` knows classes. Lent engines come back too late for a fault.
fn add_job(twin: &mut Scenario) -> bool {
    let has_job = twin.clients.iter().any(|client| client.claim.class < 0);
    let claim = Claim {
        class: -1,
        tenant: STRANGER + 1,
        owner: STRANGER + 1,
        ..Claim::default()
    };
    let engines = twin.engines.iter().map(|engines| engines.count as u32).sum::<u32>();
    let prompt = (twin.engines[0].model.max_model_len / 2).min(4_000);
    twin.clients
        .push(Client::new(claim, Arrivals::users(32 * engines), prompt, 100));
    let has_queue = twin.settings.queue.is_some() && matches!(twin.settings.policy, PolicyConfig::Kv(_));
    has_queue && !has_job && twin.changes.is_empty()
}

/// The index has no block after an image, so routers ask no peer for one. Other policies imitate routers that learn no sizes.
/// `docs/limits.md` states the cost.
fn show_images(twin: &mut Scenario) -> bool {
    let mut has_changed = false;
    for client in &mut twin.clients {
        if matches!(client.texts, Texts::Conversations { .. }) && client.prompts == 1 {
            has_changed |= !std::mem::replace(&mut client.has_images, true);
        }
    }
    has_changed && twin.settings.caches.peer_fetch.is_none() && matches!(twin.settings.policy, PolicyConfig::Kv(_))
}

/// A request with choices isn't disaggregated. `docs/limits.md` states the cost.
fn bundle_jobs(twin: &mut Scenario) -> bool {
    let mut has_changed = false;
    for job in twin.clients.iter_mut().filter(|client| client.claim.is_background()) {
        if let Arrivals::Users { count, .. } | Arrivals::Burst(count, _) = &mut job.arrivals
            && *count >= 2 * CHOICES
        {
            *count /= CHOICES;
            job.choices *= CHOICES;
            has_changed = true;
        }
    }
    has_changed && twin.engines.iter().all(|engines| engines.role == Role::Both)
}
