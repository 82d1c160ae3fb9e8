//! The results of comparing the router's token ids with the engines'.

use std::sync::atomic::{AtomicU64, Ordering};

use cairn_index::EngineType;
use parking_lot::Mutex;

use super::kinds::{Kind, Kinds};
use crate::fleet::chat_rules::RuleSet;

/// Whether the ids of one kind of prompt equal the ids of an engine type.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum Verification {
    /// Not compared yet.
    Unknown = 0,
    /// The ids of all samples are equal.
    Equal = 1,
    /// The ids of a sample differ.
    Differs = 2,
    /// The engine has no endpoint that returns these ids.
    Unsupported = 3,
}

/// The results for each engine type.
#[derive(Default)]
pub(crate) struct Verifications {
    /// Two bits for each kind of prompt.
    results: [AtomicU64; EngineType::ALL.len()],
    /// The pool's rules at the time of the comparison. An engine may report its release later, or be upgraded.
    rules: Mutex<[RuleSet; EngineType::ALL.len()]>,
}

const _: () = assert!(Kind::ALL.len() * 2 <= u64::BITS as usize);

impl Verifications {
    pub(crate) fn get(&self, engine: EngineType, kind: Kind) -> Verification {
        match self.results[engine as usize].load(Ordering::Acquire) >> shift(kind) & 3 {
            1 => Verification::Equal,
            2 => Verification::Differs,
            3 => Verification::Unsupported,
            _ => Verification::Unknown,
        }
    }

    pub(crate) fn set(&self, engine: EngineType, kind: Kind, verification: Verification) {
        let shift = shift(kind);
        let update = |all: u64| Some(all & !(3 << shift) | u64::from(verification as u8) << shift);
        let _ = self.results[engine as usize].try_update(Ordering::AcqRel, Ordering::Acquire, update);
    }

    pub(crate) fn clear(&self) {
        for results in &self.results {
            results.store(0, Ordering::Release);
        }
    }

    /// Records the pool's rules when this engine type was compared.
    pub(crate) fn set_rules(&self, engine: EngineType, rules: RuleSet) {
        self.rules.lock()[engine as usize] = rules;
    }

    /// Whether this engine type was compared while the pool had these rules.
    pub(crate) fn is_current(&self, engine: EngineType, rules: RuleSet) -> bool {
        self.is_known(engine) && self.rules.lock()[engine as usize] == rules
    }

    /// Whether this engine type was compared.
    fn is_known(&self, engine: EngineType) -> bool {
        Kind::ALL
            .into_iter()
            .any(|kind| self.get(engine, kind) != Verification::Unknown)
    }

    /// Which of `kinds` have other ids than the engines.
    pub(crate) fn differing(&self, engines: &[EngineType], kinds: Kinds) -> Kinds {
        let differs = |kind| {
            engines
                .iter()
                .any(|engine| self.get(*engine, kind) == Verification::Differs)
        };
        kinds
            .iter()
            .fold(Kinds::default(), |all, kind| all.with(kind, differs(kind)))
    }

    /// The results as text for operators, starting with `; `. Empty if there are none.
    pub(crate) fn describe(&self, engines: &[EngineType]) -> String {
        let known = engines.iter().filter(|engine| self.is_known(**engine));
        let text = known.map(|engine| {
            let name = if engines.len() > 1 {
                format!("{}: ", engine.as_str())
            } else {
                String::new()
            };
            format!("; {name}{}", self.describe_one(*engine))
        });
        text.collect()
    }

    fn describe_one(&self, engine: EngineType) -> String {
        let with = |wanted| {
            let kinds = Kind::ALL.into_iter().filter(|kind| self.get(engine, *kind) == wanted);
            kinds.map(Kind::as_str).collect::<Vec<_>>()
        };
        let equal = with(Verification::Equal);
        let differing = with(Verification::Differs);
        let unsupported = with(Verification::Unsupported);
        if differing.iter().any(|kind| ["text", "chats"].contains(kind)) {
            return "not used: its token ids differ from the engine's".into();
        }
        if equal.is_empty() && differing.is_empty() {
            return "not verified: the engine has no endpoint for token ids".into();
        }
        let mut text = "its token ids match the engine's".to_string();
        for (label, kinds) in [("except for", differing), ("not compared:", unsupported)] {
            if !kinds.is_empty() {
                text.push_str(&format!(", {label} {}", kinds.join(", ")));
            }
        }
        text
    }
}

fn shift(kind: Kind) -> u32 {
    kind as u32 * 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_kept_apart_and_described() {
        let results = Verifications::default();
        let vllm = [EngineType::Vllm];
        assert_eq!(results.describe(&vllm), "");
        for kind in Kind::ALL {
            results.set(EngineType::Vllm, kind, Verification::Equal);
        }
        assert_eq!(results.describe(&vllm), "; its token ids match the engine's");
        assert!(!results.is_known(EngineType::Sglang));
        results.set(EngineType::Sglang, Kind::Documents, Verification::Differs);
        results.set(EngineType::Sglang, Kind::Tools, Verification::Unsupported);
        let both = results.describe(&EngineType::ALL);
        assert_eq!(
            both,
            "; vllm: its token ids match the engine's; \
             sglang: its token ids match the engine's, except for documents, not compared: tools"
        );
        let kinds = Kinds::default().with(Kind::Tools, true).with(Kind::Documents, true);
        let differing = results.differing(&EngineType::ALL, kinds);
        assert_eq!(differing.iter().collect::<Vec<_>>(), [Kind::Documents]);
        assert!(results.differing(&vllm, kinds).is_empty());
        results.set(EngineType::Vllm, Kind::Chat, Verification::Differs);
        assert!(results.describe(&vllm).contains("not used"));
    }
}
