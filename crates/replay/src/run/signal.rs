//! The routers' signal to an autoscaler.

use cairn_fleet::World;
use cairn_index::Role;

/// The routers' gauges of needed engines. Each is the highest value of any router, as in the query of docs/autoscaling.md.
#[derive(Default)]
pub(super) struct Signal {
    whole: f64,
    by_role: [f64; 2],
    pub(super) is_unreachable: bool,
}

impl Signal {
    pub(super) fn of(&self, role: Role) -> f64 {
        match role {
            Role::Prefill => self.by_role[0],
            Role::Decode => self.by_role[1],
            Role::Both | Role::Store => self.whole,
        }
    }

    pub(super) fn of_routers(world: &mut World) -> Self {
        let mut signal = Self::default();
        for router in &mut world.routers {
            let demand = router.demand(world.now);
            signal.whole = demand.engines_needed().into_iter().fold(signal.whole, f64::max);
            for (highest, engines) in signal
                .by_role
                .iter_mut()
                .zip(demand.engines_by_role().unwrap_or_default())
            {
                *highest = highest.max(engines);
            }
            signal.is_unreachable |= demand
                .for_targets
                .is_some_and(|sizing| sizing.least_first_token.or(sizing.least_output_token).is_some());
        }
        signal
    }
}
