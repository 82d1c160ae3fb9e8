//! What a trial compares, and by which rules.

use serde::{Deserialize, Serialize};

use crate::request::Request;

/// Two hours of chat can show that a loss is smaller than this.
const MARGIN: f64 = 0.02;

/// The settings of a trial. All shares are from 0 to 1.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Design {
    /// The pool's name, which may be empty.
    pub pool: String,
    /// The rival's policy or address.
    pub rival: String,
    /// Whether the rival is another router.
    pub rival_is_router: bool,
    /// All engines of the pool.
    pub engines: u32,
    /// The engines that Cairn leaves unused.
    pub spare: u32,
    /// The TTFT SLO.
    pub slo_ttft_ms: Option<f64>,
    /// The TPOT SLO.
    pub slo_tpot_ms: Option<f64>,
    /// The SLO attainment below which the trial stops. `None` follows the rival's: see [`Design::floor_words`].
    pub floor: Option<f64>,
    /// The loss of SLO attainment that still counts as "as good". `None` is 2 points.
    pub margin: Option<f64>,
    /// The GPUs of an engine. Without it, the report counts at least one.
    pub gpus_per_engine: Option<f64>,
    /// The price of one GPU for one hour.
    pub gpu_hour_price: Option<f64>,
    /// The text before and after an amount of money, such as `$` or ` EUR`.
    pub currency: (String, String),
    /// What the plan expects.
    pub forecast: Option<Forecast>,
    /// Whether the engines are simulated.
    pub simulated: bool,
}

/// The SLOs of a request.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Slo {
    /// The TTFT SLO.
    pub ttft_ms: Option<f64>,
    /// The TPOT SLO.
    pub tpot_ms: Option<f64>,
}

/// What the plan expects of Cairn.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Forecast {
    /// The engines that the plan gives Cairn.
    pub engines: u32,
    /// Cairn's SLO attainment on these engines.
    pub attainment: f64,
}

impl Design {
    pub(crate) fn slo(&self) -> Slo {
        Slo {
            ttft_ms: self.slo_ttft_ms,
            tpot_ms: self.slo_tpot_ms,
        }
    }

    pub(crate) fn slo_of(&self, request: &Request) -> Slo {
        request.slo.unwrap_or(self.slo())
    }

    pub(crate) fn margin(&self) -> f64 {
        self.margin.unwrap_or(MARGIN)
    }

    /// The engines that Cairn uses.
    #[must_use]
    pub fn cairn_engines(&self) -> u32 {
        self.engines.saturating_sub(self.spare)
    }
}
