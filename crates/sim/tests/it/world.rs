//! The names that the tests of fleets share.

pub use cairn_fleet::{Call, Engine, Outcome, Request, Settings, TICK, World, keys};
use cairn_routing::{Micros, PolicyConfig};

pub const fn seconds(seconds: u64) -> Micros {
    Micros::from_ms(seconds * 1_000)
}

pub fn policy(name: &str) -> PolicyConfig {
    PolicyConfig::by_name(name).unwrap()
}
