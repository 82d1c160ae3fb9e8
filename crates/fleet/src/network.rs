//! The paths on which decode engines fetch KV blocks from prefill engines.

use std::collections::BTreeMap;
use std::str::FromStr;

/// The state of a path, or of a part of a path.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub enum Link {
    /// Transfers take the time of the engine's timing.
    #[default]
    Sound,
    /// Transfers take this multiple of the usual time.
    Slow(f64),
    /// Transfers fail.
    Broken,
}

impl Link {
    /// The greatest factor of a slow link.
    pub const FACTOR_MAX: f64 = 10_000.0;

    /// The multiple of the usual time that a transfer takes; `None` for a broken link.
    #[must_use]
    pub fn factor(self) -> Option<f64> {
        match self {
            Self::Sound => Some(1.0),
            Self::Slow(factor) => Some(factor),
            Self::Broken => None,
        }
    }
}

impl FromStr for Link {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.parse() {
            _ if text == "broken" => Ok(Self::Broken),
            Ok(factor) if (1.0..=Self::FACTOR_MAX).contains(&factor) => Ok(Self::Slow(factor)),
            Ok(_) | Err(_) => Err(format!("use `broken`, or a factor from 1 to {}", Self::FACTOR_MAX)),
        }
    }
}

/// The network between the engines. All paths are sound by default.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Network {
    /// Number of separate networks, which the engines join in turn; 0 counts as 1.
    pub networks: usize,
    /// The link between any two networks.
    pub between: Link,
    /// The network cards that aren't sound, by engine number.
    pub cards: BTreeMap<usize, Link>,
    /// Whether a decode engine computes the prompt after a failed transfer, like vLLM with
    /// `kv_load_failure_policy=recompute`. If not, the engine responds with status 500.
    pub recomputes: bool,
}

impl Network {
    /// The network of an engine.
    #[must_use]
    pub fn network_of(&self, engine: usize) -> usize {
        engine % self.networks.max(1)
    }

    /// Like [`Link::factor`], for the path between two engines. The slowest link counts.
    #[must_use]
    pub fn factor(&self, from: usize, to: usize) -> Option<f64> {
        let between = (self.network_of(from) != self.network_of(to)).then_some(&self.between);
        let mut links = [self.cards.get(&from), between, self.cards.get(&to)]
            .into_iter()
            .flatten();
        links.try_fold(1.0, |slowest, link| Some(link.factor()?.max(slowest)))
    }
}
