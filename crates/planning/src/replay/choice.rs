//! The ways to serve a trace that a report compares.

use cairn_replay::Options;
use serde::Serialize;

use super::args::PolicyArg;

/// A way to serve the trace.
#[derive(Clone)]
pub struct Choice {
    pub kind: Kind,
    /// In words.
    pub name: String,
    pub policy: PolicyArg,
    /// The given fleet, with the changes of this choice.
    pub options: Options,
    /// The size in GiB of the added tier of each host, or of the added store.
    pub gib: Option<u64>,
    /// Whether a fleet of any size has the given number of prefill engines, instead of a fixed share.
    pub fixes_prefill: bool,
}

/// The change that a choice makes, the simplest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// No change: the user or the recording named the policy.
    Policy,
    /// `kv`, with the targets in the routers' settings.
    Kv,
    KvWithoutTargets,
    /// The engines get another limit for the tokens of a step.
    StepTokens,
    /// A disaggregated fleet becomes aggregated.
    Unsplit,
    CpuTier,
    SharedStore,
    /// The engines fetch from each other's CPU tiers.
    PeerFetch,
    Split,
    SplitWithPeerFetch,
}

impl Kind {
    /// Whether the engines need other settings.
    pub fn changes_engines(self) -> bool {
        self >= Self::StepTokens
    }

    /// Whether the search also finds the number of prefill engines.
    pub fn finds_split(self) -> bool {
        matches!(self, Self::Split | Self::SplitWithPeerFetch)
    }

    /// Whether the choice turns peer fetch on.
    pub fn adds_peer_fetch(self) -> bool {
        matches!(self, Self::PeerFetch | Self::SplitWithPeerFetch)
    }
}

impl Choice {
    /// A policy on the given fleet.
    pub fn of(policy: PolicyArg, options: &Options) -> Self {
        Self {
            kind: Kind::Policy,
            name: policy.label.clone(),
            policy,
            options: options.clone(),
            gib: None,
            fixes_prefill: false,
        }
    }

    /// vLLM's flag for the size of a step, if the choice changes that size.
    pub fn step_flag(&self) -> Option<String> {
        if self.kind != Kind::StepTokens {
            return None;
        }
        Some(format!("--max-num-batched-tokens {}", self.options.step_tokens?))
    }

    /// The choice's fleet with another number of engines.
    pub fn fleet(&self, engines: u32) -> Options {
        let mut fleet = self.options.resized(engines);
        if self.fixes_prefill {
            fleet.prefill = self.options.prefill;
        }
        fleet
    }
}
