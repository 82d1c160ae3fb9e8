//! Compares the verdicts at a start with those of release 0.9.0, which `tests/fixtures/key_verdicts.py` has recorded.

use std::path::Path;

use super::super::{GUESSABLE_LINES, SecretFile};

/// Lines of key files, each after its kind.
const LINES: &str = include_str!("../../../../tests/golden/key_lines.txt");
const VERDICTS: &str = include_str!("../../../../tests/golden/key_verdicts-0.9.0.txt");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Random,
    /// Random, with a word that placeholders have too.
    RandomWithWord,
    /// Drawn words.
    Phrase,
    /// A weak key, a label, a placeholder, or anything else that must not become a key.
    Other,
    WithoutValue,
}

pub(super) fn known_lines() -> Vec<(Kind, &'static str)> {
    let line = |row: &'static str| match row.split_at(2) {
        ("r ", text) => (Kind::Random, text),
        ("k ", text) => (Kind::RandomWithWord, text),
        ("p ", text) => (Kind::Phrase, text),
        ("w ", text) => (Kind::Other, text),
        ("- ", text) => (Kind::WithoutValue, text),
        _ => panic!("{row} has no kind"),
    };
    LINES.lines().map(line).collect()
}

/// The numbers of the lines that the warning about weak keys names.
pub(super) fn named_as_weak(file: &SecretFile) -> Vec<usize> {
    let mut warnings = file.warnings(Path::new("file"));
    warnings.retain(|warning| warning.setting.starts_with(GUESSABLE_LINES));
    let words = warnings.iter().flat_map(|warning| warning.problem.split([' ', ',']));
    words.filter_map(|word| word.parse().ok()).collect()
}

#[test]
fn released_keys_stay_and_only_unguessable_values_join() {
    let known = known_lines();
    let mut joined = 0;
    for row in VERDICTS.lines() {
        let lines = Vec::from_iter(row.split(' ').map(|word| {
            let (kind, text) = known[word.trim_end_matches('?').parse::<usize>().unwrap() - 1];
            (kind, text, kind != Kind::WithoutValue && !word.ends_with('?'))
        }));
        let content = Vec::from_iter(lines.iter().map(|(_, text, _)| *text)).join("\n");
        let file = SecretFile::parse(content.as_bytes(), "api_key_file");
        let has_released_key = lines.iter().any(|(_, _, was_key)| *was_key);
        let weak = named_as_weak(&file);
        for (&(kind, text, was_key), number) in lines.iter().zip(1..) {
            let is_key = file.secrets.iter().any(|secret| secret.number == number);
            let case = format!("line {number} of\n{content}");
            let is_unguessable = matches!(kind, Kind::Random | Kind::RandomWithWord | Kind::Phrase);
            assert!(is_key || !was_key, "locked out: {case}");
            assert!(is_key || !is_unguessable || lines.len() > 1, "rejected alone: {case}");
            if is_key && !was_key {
                let has_word = kind != Kind::Random && !text.starts_with("CAROL");
                assert!(is_unguessable && (has_word || !has_released_key), "opened: {case}");
                joined += 1;
            }
            let is_weak = is_key && matches!(kind, Kind::Other | Kind::Phrase);
            assert_eq!(weak.contains(&number), is_weak, "warning: {case}");
        }
    }
    assert!(joined > 300, "{joined}");
}
