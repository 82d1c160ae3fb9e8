//! Aliases with `*`, for clients whose names of models change with their releases.

use crate::fleet::Fleet;

/// Whether an alias stands for many names.
pub(crate) fn is_pattern(alias: &str) -> bool {
    alias.contains('*')
}

/// Whether `name` fits `pattern`, in which each `*` stands for any text.
fn matches(pattern: &str, name: &str) -> bool {
    let Some((fixed, last)) = pattern.rsplit_once('*') else {
        return false;
    };
    let mut parts = fixed.split('*');
    let first = parts.next().unwrap_or_default();
    let between = name.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
    between
        .and_then(|between| parts.try_fold(between, |rest, part| Some(rest.split_once(part)?.1)))
        .is_some()
}

impl Fleet {
    /// The alias that takes a name which means nothing else: the longest of those that a tenant with these `models` may use, or
    /// else the longest of all.
    pub(crate) fn pattern_for(&self, name: &str, models: Option<&[String]>) -> Option<&str> {
        let is_permitted = |pattern: &str| {
            let wants = self.meaning(pattern);
            models.is_none_or(|models| wants.is_some_and(|wants| self.permits(models, &wants)))
        };
        let fitting = self.aliases.keys().filter(|pattern| matches(pattern, name));
        let pattern = fitting.max_by_key(|pattern| (is_permitted(pattern), pattern.len()))?;

        // `base:adapter` with a misspelt adapter must not get another model.
        let base = name.rsplit_once(':').map(|(base, _)| base);
        // A running pool's adapter has no meaning while no engine lists it.
        let is_expected = |name: &str| {
            self.known_adapters.contains(name) || self.sections.iter().any(|section| section.adapters.contains(name))
        };
        let is_known =
            |name: &str| self.aliases.contains_key(name) || self.meaning(name).is_some() || is_expected(name);
        (!is_known(name) && !base.is_some_and(is_known)).then_some(pattern)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn star_stands_for_any_text_and_parts_do_not_overlap() {
        for (pattern, name, expected) in [
            ("claude-*", "claude-opus-5", true),
            ("claude-*", "claude-", true),
            ("claude-*", "my-claude-1", false),
            ("*", "", true),
            ("gpt-*-codex*", "gpt-5-codex-mini", true),
            ("gpt-*-codex*", "gpt-codex", false),
            ("ab*bc", "abc", false),
            ("*ä*ä", "ää", true),
            ("plain", "plain", false),
        ] {
            assert_eq!(matches(pattern, name), expected, "{pattern} {name}");
        }
    }
}
