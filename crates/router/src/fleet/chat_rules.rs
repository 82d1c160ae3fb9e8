//! The rules by which a pool's engines render chats.

use cairn_facts::{ChatKind, ChatSettings};
use cairn_tokens::{ChatRules, SglangRelease};

use crate::body::sglang::Release;

const ALL: [ChatRules; 3] = [
    ChatRules::Vllm,
    ChatRules::Sglang(SglangRelease::V0_5),
    ChatRules::Sglang(SglangRelease::V1_0),
];

/// A set of rules.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct RuleSet(u8);

impl RuleSet {
    /// The rules of engines of these kinds. `reported` has the settings of the SGLang engines, and is empty if none has reported any.
    pub(crate) fn of(kinds: impl IntoIterator<Item = ChatKind>, reported: &[ChatSettings]) -> Self {
        let mut set = Self::default();
        for kind in kinds {
            match kind {
                ChatKind::Vllm => set.insert(ChatRules::Vllm),
                ChatKind::Sglang => {
                    for settings in or_default(reported) {
                        set.insert(ChatRules::Sglang(Release::of(&settings).chat_rules()));
                    }
                }
            }
        }
        set
    }

    fn insert(&mut self, rules: ChatRules) {
        self.0 |= bit(rules);
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = ChatRules> {
        ALL.into_iter().filter(move |rules| self.0 & bit(*rules) != 0)
    }

    /// Whether any of the rules reads a chat's `thinking`.
    pub(crate) fn reads_thinking(self) -> bool {
        self.0 >= bit(ChatRules::Sglang(SglangRelease::V1_0))
    }

    /// The rules, if there is exactly one kind.
    pub(crate) fn only(self) -> Option<ChatRules> {
        ALL.into_iter().find(|rules| self.0 == bit(*rules))
    }
}

fn bit(rules: ChatRules) -> u8 {
    match rules {
        ChatRules::Vllm => 1,
        ChatRules::Sglang(release) => 2 << release as u8,
    }
}

/// The `reported` settings, or else those of an engine that reports nothing.
pub(crate) fn or_default(reported: &[ChatSettings]) -> impl Iterator<Item = ChatSettings> {
    let default = reported.is_empty().then(ChatSettings::default);
    reported.iter().copied().chain(default)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_has_the_rules_of_each_kind_and_release() {
        let old = ChatSettings::default();
        let new = ChatSettings {
            release: Some([1, 0, 1]),
            ..old
        };
        assert_eq!(RuleSet::of([ChatKind::Vllm], &[]).only(), Some(ALL[0]));
        assert_eq!(RuleSet::of([ChatKind::Sglang], &[]).only(), Some(ALL[1]));
        assert_eq!(RuleSet::of([ChatKind::Sglang], &[new]).only(), Some(ALL[2]));
        let mixed = RuleSet::of([ChatKind::Sglang, ChatKind::Vllm], &[new, old]);
        assert_eq!(mixed.only(), None);
        assert!(mixed.reads_thinking() && !RuleSet::of([ChatKind::Sglang, ChatKind::Vllm], &[old]).reads_thinking());
        assert_eq!(Vec::from_iter(mixed.iter()), ALL);
    }
}
