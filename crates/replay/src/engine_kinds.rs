//! The kinds of engines that a recording has found, and fleets of any size made of these kinds.

use cairn_fleet::engine_model::{ModelConfig, Profile, Timing};
use cairn_index::Role;
use cairn_page::grouped;
use serde::{Deserialize, Serialize};

use crate::options::Options;

/// Engines that are alike. Sizes are per rank. Unknown values are `None`.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct EngineKind {
    /// The number of engines of this kind.
    pub engines: u32,
    /// The part of a request that the engines serve.
    pub role: EngineRole,
    /// Number of ranks that each has in lockstep.
    pub ranks: u32,
    /// The engines' step costs.
    pub timing: Option<Timing>,
    /// Size of the GPU cache in KV tokens.
    pub capacity_tokens: Option<u64>,
    /// Number of requests that run at a time.
    pub slots: Option<u32>,
    /// The most KV tokens that the CPU tier has held; 0 without a tier.
    #[serde(default)]
    pub cpu_tokens: u64,
    /// Number of adapters that run at a time.
    pub adapter_slots: Option<u32>,
    /// The most tokens in one step.
    pub step_tokens: Option<u32>,
}

/// The part of a request that an engine serves.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EngineRole {
    /// Only the prompt.
    Prefill,
    /// Only the output.
    Decode,
    /// The whole request.
    Both,
}

impl EngineKind {
    /// The step costs with the number of ranks; `None` for single-rank engines with unknown costs.
    #[must_use]
    pub fn shaped_timing(&self) -> Option<Timing> {
        let timing = self.timing.or((self.ranks > 1).then(|| Profile::assumed().timing))?;
        Some(Timing {
            ranks: self.ranks,
            ..timing
        })
    }
}

impl std::fmt::Display for EngineKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let role = match self.role {
            EngineRole::Prefill => "prefill",
            EngineRole::Decode => "decode",
            EngineRole::Both => "prefill and decode",
        };
        let speed = |timing: Timing| {
            let prefill_ms = 1e3 * (timing.prefill_s(0, 1_000) + 1e3 * timing.expert_token_s);
            format!(
                "{:.1} ms per step, {prefill_ms:.0} ms per 1,000 prompt tokens",
                1e3 * timing.step_base_s
            )
        };
        let facts = [
            Some(role.to_owned()),
            (self.ranks > 1).then(|| format!("a DP group of {} ranks", self.ranks)),
            self.timing.map(speed),
            self.capacity_tokens
                .map(|tokens| format!("a GPU cache of {} tokens", grouped(tokens))),
            (self.cpu_tokens > 0).then(|| format!("a CPU tier of {} tokens", grouped(self.cpu_tokens))),
            self.slots.map(|slots| format!("{slots} slots")),
            self.adapter_slots.map(|slots| format!("{slots} adapter slots")),
        ];
        f.write_str(&facts.into_iter().flatten().collect::<Vec<_>>().join(", "))
    }
}

/// The kinds of a recorded fleet; none if all engines are as the other options say.
///
/// The replay's options describe the usual engine. A kind's own value applies only while the option has the usual
/// value. So a changed option applies to all engines.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Kinds(pub Vec<EngineKind>);

impl Kinds {
    /// Whether there are any.
    #[must_use]
    pub fn is_recorded(&self) -> bool {
        !self.0.is_empty()
    }

    /// Whether some only prefill, and others don't.
    #[must_use]
    pub fn is_split(&self) -> bool {
        let prefills = |kind: &EngineKind| kind.role == EngineRole::Prefill;
        self.0.iter().any(prefills) && !self.0.iter().all(prefills)
    }

    /// The costs of the most common kind that decodes.
    #[must_use]
    pub fn usual_timing(&self) -> Option<Timing> {
        self.mix(false).next().flatten()?.shaped_timing()
    }

    /// The mean size of the GPU caches.
    #[must_use]
    pub fn usual_capacity_tokens(&self) -> Option<u64> {
        self.mean(|kind| kind.capacity_tokens)
    }

    /// The mean number of slots, if known for each kind that decodes.
    #[must_use]
    pub fn usual_slots(&self) -> Option<u32> {
        let decodes = |kind: &EngineKind| kind.role != EngineRole::Prefill;
        let are_known = self.0.iter().all(|kind| kind.slots.is_some() || !decodes(kind));
        let mean = self.mean(|kind| kind.slots.filter(|_| are_known && decodes(kind)).map(u64::from));
        mean.map(|slots| slots as u32)
    }

    /// The mean size of the CPU tiers that exist; 0 without any.
    #[must_use]
    pub fn usual_cpu_tokens(&self) -> u64 {
        self.mean(|kind| (kind.cpu_tokens > 0).then_some(kind.cpu_tokens))
            .unwrap_or(0)
    }

    fn mean(&self, of: impl Fn(&EngineKind) -> Option<u64>) -> Option<u64> {
        let known = || {
            self.0
                .iter()
                .filter_map(|kind| Some((u128::from(kind.engines), of(kind)?)))
        };
        let sum: u128 = known().map(|(engines, value)| engines * u128::from(value)).sum();
        sum.checked_div(known().map(|(engines, _)| engines).sum())
            .map(|mean| mean as u64)
    }

    /// An endless sequence of kinds for prefill engines, or for the other engines. By D'Hondt's rule, the recorded
    /// number has the recorded mix, and the next engine is of the most common kind. Among equals, the earlier kind
    /// comes first.
    fn mix(&self, for_prefill: bool) -> impl Iterator<Item = Option<&EngineKind>> {
        let fits = |kind: &&EngineKind| !self.is_split() || (kind.role == EngineRole::Prefill) == for_prefill;
        let mut places: Vec<(&EngineKind, u64)> = self.0.iter().filter(fits).map(|kind| (kind, 1)).collect();
        std::iter::repeat_with(move || {
            let (kind, place) = places
                .iter_mut()
                .min_by(|(a, of_a), (b, of_b)| (of_a * u64::from(b.engines)).cmp(&(of_b * u64::from(a.engines))))?;
            *place += 1;
            Some(*kind)
        })
    }
}

/// One engine of a simulated fleet.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Member {
    /// The engine's role.
    pub role: Role,
    /// Number of the engine's ranks.
    pub ranks: u32,
    kind: Option<EngineKind>,
}

impl Options {
    /// The engines at the start. Prefill engines come first.
    #[must_use]
    pub fn fleet(&self) -> Vec<Member> {
        let prefill = self.kinds.mix(true).take(self.prefill as usize);
        let skipped = if self.kinds.is_split() { 0 } else { self.prefill };
        let others = self.kinds.mix(false).skip(skipped as usize);
        let kinds = prefill.chain(others).take(self.engines as usize).enumerate();
        kinds.map(|(at, kind)| self.member(self.role(at), kind)).collect()
    }

    /// The most tokens in a step of the most common engine.
    #[must_use]
    pub fn usual_step_tokens(&self) -> u32 {
        let recorded = self.kinds.mix(false).next().flatten().and_then(|kind| kind.step_tokens);
        (self.step_tokens.or(recorded)).unwrap_or(ModelConfig::default().max_batched_tokens)
    }

    /// An engine that starts later, of the most common kind for the role.
    pub(crate) fn further_member(&self, role: Role) -> Member {
        self.member(role, self.kinds.mix(role == Role::Prefill).next().flatten())
    }

    /// The same fleet with the given number of `engines`, and about the same share of prefill engines.
    #[must_use]
    pub fn resized(&self, engines: u32) -> Self {
        // Among two equally near numbers, the role with more engines gets the extra engine.
        let (all, is_minority) = (u64::from(self.engines.max(1)), self.prefill <= self.engines / 2);
        let prefill = (u64::from(self.prefill) * u64::from(engines) + (all - u64::from(is_minority)) / 2) / all;
        Self {
            engines,
            prefill: (prefill as u32).max(self.prefill.min(1)).min(engines.saturating_sub(1)),
            ..self.clone()
        }
    }

    /// The configuration of each rank of an engine; see [`Options::model_config`].
    pub(crate) fn config_of(&self, member: &Member, longest: u32) -> ModelConfig {
        let mut config = self.config_of_kind(member.kind.as_ref(), longest);
        if let (Role::Prefill, Some(slots)) = (member.role, self.prefill_max_num_seqs) {
            config.max_num_seqs = slots;
        }
        let of_role = self.decode_step_tokens.filter(|_| member.role == Role::Decode);
        if let Some(tokens) = of_role.or(self.step_tokens) {
            (config.max_batched_tokens, config.max_num_seqs) = (tokens, config.max_num_seqs.min(tokens));
        }
        config
    }

    fn config_of_kind(&self, kind: Option<&EngineKind>, longest: u32) -> ModelConfig {
        let Some(kind) = kind else {
            return self.model_config(longest);
        };
        let (kinds, mut own) = (&self.kinds, self.clone());
        own.timing = self.timing_of(kind);
        if Some(self.capacity_tokens) == kinds.usual_capacity_tokens() {
            own.capacity_tokens = kind.capacity_tokens.unwrap_or(self.capacity_tokens);
        }
        if self.max_num_seqs == kinds.usual_slots().unwrap_or(Self::default().max_num_seqs) {
            own.max_num_seqs = kind.slots.unwrap_or(self.max_num_seqs);
        }
        if self.cpu_tokens == kinds.usual_cpu_tokens() {
            own.cpu_tokens = kind.cpu_tokens;
        }
        let config = own.model_config(longest);
        ModelConfig {
            max_loras: kind.adapter_slots.unwrap_or(config.max_loras),
            max_batched_tokens: kind.step_tokens.unwrap_or(config.max_batched_tokens),
            ..config
        }
    }

    fn timing_of(&self, kind: &EngineKind) -> Option<Timing> {
        let own = kind
            .shaped_timing()
            .filter(|_| self.timing == self.kinds.usual_timing());
        own.or(self.timing)
    }

    fn member(&self, role: Role, kind: Option<&EngineKind>) -> Member {
        let does_both = self.kinds.is_split() && kind.is_some_and(|kind| kind.role == EngineRole::Both);
        Member {
            role: if does_both { Role::Both } else { role },
            ranks: kind
                .and_then(|kind| self.timing_of(kind))
                .map_or(self.ranks(), |timing| timing.ranks),
            kind: kind.copied(),
        }
    }
}
