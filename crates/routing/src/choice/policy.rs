//! Policies: each scores the candidate workers of a request, and the lowest score wins.
//!
//! `docs/contributing.md` has the steps to add a policy. The fields of a policy's struct are its options. A policy that
//! reads the prompt's text says how much in [`Policy::text_bytes`]. `ranking.rs` breaks ties between scores.
//!
//! A policy is a pure function from recorded integers to scores, without state or a random generator. A round-robin
//! counter is a candidate's `since_chosen`, randomness is the decision's `draw`, and a hash ring or a session table is
//! rendezvous hashing. So a recorded decision can be repeated exactly, and the simulator, the shadow policy and the
//! live router run the same code.

mod chwbl;
mod kv;
mod least_requests;
mod least_tokens;
mod lmetric;
mod max_hit;
mod prefix;
mod random;
mod round_robin;
mod session;
mod sticky;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use cairn_index::WorkerId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::choice::cost::{Inputs, Terms};
use crate::{IneligibleReason, RequestFacts};

/// Defines [`PolicyConfig`] from a list of `"name" => module::Struct`, each with a description for users.
macro_rules! policies {
    ($(#[doc = $description:literal] $name:literal => $module:ident::$policy:ident,)+) => {
        $(pub use $module::$policy;)+

        /// A policy with its options, as in configuration and in decision records.
        #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
        #[serde(tag = "name")]
        pub enum PolicyConfig {
            $(
                #[doc = $description]
                #[serde(rename = $name)]
                $policy($policy),
            )+
        }

        impl PolicyConfig {
            /// The names of all policies.
            pub const NAMES: [&'static str; [$($name),+].len()] = [$($name),+];

            /// What each policy in [`Self::NAMES`] prefers, for help texts.
            pub const DESCRIPTIONS: [&'static str; Self::NAMES.len()] = [$($description.trim_ascii_start()),+];

            /// Returns the policy called `name` with its default options; the empty name means `kv`.
            pub fn by_name(name: &str) -> Result<Self, PolicyError> {
                match name {
                    "" => Ok(Self::default()),
                    $($name => Ok(Self::$policy($policy::default())),)+
                    unknown => Err(PolicyError::UnknownName(unknown.to_owned())),
                }
            }

            /// The policy's name.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$policy(_) => $name,)+
                }
            }

            /// The policy, whose options must have been checked by [`PolicyConfig::build`].
            pub(crate) fn policy(&self) -> &dyn Policy {
                match self {
                    $(Self::$policy(policy) => policy,)+
                }
            }
        }
    };
}

policies! {
    /// the least expected time for this request and the others, by cached tokens and load
    "kv" => kv::Kv,
    /// any worker
    "random" => random::Random,
    /// each worker in turn
    "round-robin" => round_robin::RoundRobin,
    /// the fewest requests in flight
    "least-requests" => least_requests::LeastRequests,
    /// the fewest outstanding tokens
    "least-tokens" => least_tokens::LeastTokens,
    /// one worker per session, whatever its load
    "session" => session::Session,
    /// one worker per beginning of a prompt, until it has too many requests; like Amazon SageMaker
    "prefix" => prefix::Prefix,
    /// one worker per beginning of a prompt, by consistent hashing with bounded loads
    "chwbl" => chwbl::Chwbl,
    /// the longest cached prefix, whatever the load
    "max-hit" => max_hit::MaxHit,
    /// the smallest product of outstanding prefill tokens and requests in flight
    "lmetric" => lmetric::Lmetric,
    /// the fewest outstanding prefill tokens among workers that cache most of the prompt
    "sticky" => sticky::Sticky,
}

impl Default for PolicyConfig {
    fn default() -> Self {
        Self::Kv(Kv {})
    }
}

impl PolicyConfig {
    /// Returns the policy that `label` describes: a name, and options as in `prefix:prefix_length=8192`.
    pub fn from_label(label: &str) -> Result<Self, PolicyError> {
        let mut parts = label.split(':');
        let default = Self::by_name(parts.next().unwrap_or_default())?;
        let Ok(Value::Object(mut fields)) = serde_json::to_value(&default) else {
            return Ok(default);
        };
        for part in parts {
            let option = part
                .split_once('=')
                .and_then(|(option, value)| Some((fields.get_mut(option)?, value.parse::<u32>().ok()?)));
            match option {
                Some((field @ Value::Number(_), value)) => *field = value.into(),
                _ => return Err(default.invalid_option(part)),
            }
        }
        let policy: Self = serde_json::from_value(Value::Object(fields)).map_err(|_| default.invalid_option(label))?;
        policy.build()?;
        Ok(policy)
    }

    /// The error for `part` of a label, where `self` has the default options.
    fn invalid_option(&self, part: &str) -> PolicyError {
        let fields = serde_json::to_value(self).unwrap_or_default();
        let options = fields.as_object().into_iter().flatten();
        PolicyError::InvalidOption {
            policy: self.name(),
            part: part.to_owned(),
            defaults: options
                .filter(|(_, value)| value.is_number())
                .map(|(option, value)| format!("{option}={value}"))
                .collect(),
        }
    }

    /// Checks the options and returns the policy.
    pub fn build(&self) -> Result<&dyn Policy, PolicyError> {
        let policy = self.policy();
        policy.check_options()?;
        Ok(policy)
    }

    /// Whether the policy reads the prompt's text, so that the router has to fill [`RequestFacts::prefix`].
    #[must_use]
    pub fn reads_text(&self) -> bool {
        self.text_bytes() > 0
    }

    /// Bytes from the beginning of the prompt's text that the policy reads; 0 for no text.
    #[must_use]
    pub fn text_bytes(&self) -> u32 {
        self.policy().text_bytes()
    }
}

/// The policies of a router.
#[derive(Debug)]
pub(crate) struct Policies {
    /// All policies with default options, beginning with the default policy.
    pub(crate) named: Vec<PolicyConfig>,
    pub(crate) by_pool: BTreeMap<String, PolicyConfig>,
}

impl Policies {
    /// The policy that the request names, else the pool's, else the default. A request that names the pool's policy
    /// gets the pool's options.
    pub(crate) fn of(&self, request: &RequestFacts<'_>) -> &PolicyConfig {
        let pool = self.by_pool.get(request.pool).unwrap_or(&self.named[0]);
        let is_named = |own: &&PolicyConfig| request.policy.is_none_or(|name| name == own.name());
        [pool].into_iter().chain(&self.named).find(is_named).unwrap_or(pool)
    }
}

/// A way to choose a worker.
pub trait Policy: Send + Sync + std::fmt::Debug {
    /// Checks that every option is in its range.
    fn check_options(&self) -> Result<(), PolicyError> {
        Ok(())
    }

    /// Bytes of [`RequestFacts::prefix`] that [`Policy::identity`] reads. Callers leave the text out if this is 0.
    fn text_bytes(&self) -> u32 {
        0
    }

    /// Hash of the request's affinity key, such as the session or the prefix; 0 without a key.
    ///
    /// All routers of a cluster share `seed`, so that equal keys go to the same worker.
    fn identity(&self, request: &RequestFacts<'_>, seed: u64) -> u64 {
        let _ = (request, seed);
        0
    }

    /// Writes the score of each candidate to the same position of `scores`.
    fn score(&self, input: &PolicyInput<'_>, scores: &mut [Score]);

    /// How far above the best score a candidate still counts as equally good.
    fn tolerance(&self, best: Score) -> Score {
        let _ = best;
        0
    }

    /// Returns why the candidate at position `chosen` won.
    fn reason(&self, input: &PolicyInput<'_>, chosen: usize) -> Reason;
}

/// A candidate's score; lower is better.
pub type Score = u64;

/// The part of a request for which a policy scores workers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Leg {
    /// The whole request. `kv` scores only this part, and compares pairs by their cost.
    Whole,
    /// The prompt, in a pool with prefill and decode workers.
    Prefill,
    /// The response, in such a pool.
    Decode,
}

/// Everything that a policy scores candidates by.
#[derive(Clone, Copy, Debug)]
pub struct PolicyInput<'a> {
    /// The candidates, sorted by worker; never empty.
    pub candidates: &'a [Candidate],
    /// The part that the candidates would serve.
    pub leg: Leg,
    /// A counter for `round-robin` where the workers' last choices don't apply: in a shadow, and in records before version 13.
    pub turn: Option<u64>,
    /// Random number of this decision.
    pub draw: u64,
    /// The result of [`Policy::identity`] for the request; 0 without an affinity key.
    pub identity: u64,
}

/// A worker with the cost estimate for the request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Candidate {
    /// The worker.
    pub worker: WorkerId,
    /// Why the worker can't serve the whole request, or only as a last resort; `None` if eligible.
    #[serde(rename = "why_not")]
    pub ineligible_reason: Option<IneligibleReason>,
    /// Whether the worker can serve the prefill of a split request.
    pub prefill_leg: bool,
    /// Whether the worker can serve the decode of a split request.
    pub decode_leg: bool,
    /// Inputs of the cost model.
    pub inputs: Inputs,
    /// Output of the cost model.
    pub terms: Terms,
}

impl Candidate {
    /// Whether the worker is eligible, and has no request in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.ineligible_reason.is_none() && self.inputs.in_flight == 0
    }
}

/// Why a worker was chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Reason {
    /// The worker has the lowest cost and reuses cached tokens.
    LeastCostWithReuse,
    /// The worker has the lowest cost, without cached tokens.
    LeastCost,
    /// A request in flight to the same worker is computing the same prefix.
    #[serde(rename = "joins_prefix_on_its_way")]
    #[strum(serialize = "joins_prefix_on_its_way")]
    PrefixInFlight,
    /// Random choice.
    #[serde(rename = "chance")]
    #[strum(serialize = "chance")]
    Random,
    /// The worker is next in the rotation.
    #[serde(rename = "turn")]
    #[strum(serialize = "turn")]
    RoundRobin,
    /// The worker has the least load.
    LeastLoad,
    /// The request's affinity key maps to the worker.
    Affinity,
    /// The worker that the affinity key maps to is at its load limit.
    Overflow,
    /// The worker has the longest cached prefix.
    LongestMatch,
    /// No other worker is eligible.
    Only,
    /// No worker is eligible, and the chosen worker is only busy, paused or failing.
    LastResort,
    /// The request is disaggregated. With `kv`, the pair costs less than any single worker.
    Split,
}

impl Reason {
    /// The name in logs, metrics and JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// A policy name or option that isn't valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    /// No policy has this name.
    #[error("{}", unknown_name(.0))]
    UnknownName(String),
    /// A part of a label isn't an option of the policy with a whole number.
    #[error("policy {policy}: {part:?} is not one of its parameters with a whole number; {}", parameters(.defaults))]
    InvalidOption {
        /// The policy's name.
        policy: &'static str,
        /// The invalid part of the label.
        part: String,
        /// The policy's options with default values.
        defaults: Vec<String>,
    },
    /// An option is out of its range.
    #[error("policy {policy}: {option} = {value} is out of range; use {min} to {max}")]
    OutOfRange {
        /// The policy's name.
        policy: &'static str,
        /// The option's name.
        option: &'static str,
        /// The given value.
        value: u32,
        /// The least allowed value.
        min: u32,
        /// The greatest allowed value.
        max: u32,
    },
}

fn unknown_name(name: &str) -> String {
    let parts = name.split_once(':');
    if let Some((policy, _)) = parts.filter(|(policy, _)| PolicyConfig::NAMES.contains(policy)) {
        return format!(
            "{name:?} has parameters, but only the policy's name is possible here; a router's configuration has them under \
             [[pool]]: policy = {policy:?} and options"
        );
    }
    format!("unknown policy {name:?}; use one of {}", PolicyConfig::NAMES.join(", "))
}

fn parameters(defaults: &[String]) -> String {
    if defaults.is_empty() {
        "it has none".to_owned()
    } else {
        format!("the defaults are {}", defaults.join(", "))
    }
}

fn check_range(
    policy: &'static str,
    option: &'static str,
    value: u32,
    range: RangeInclusive<u32>,
) -> Result<(), PolicyError> {
    if range.contains(&value) {
        return Ok(());
    }
    Err(PolicyError::OutOfRange {
        policy,
        option,
        value,
        min: *range.start(),
        max: *range.end(),
    })
}
