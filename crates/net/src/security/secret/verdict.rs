//! Judges the lines of a file, as a process does at its start.
//!
//! The form of a line and its neighbours decide first. Files in use depend on these rules, so the rules are fixed, and
//! `tests/released.rs` compares them with a release. Two later steps accept more lines, but only values that nobody can
//! guess. Neither step changes the verdict of another line.

use super::line::Line;
use super::name::{self, Fit, Rank};
use super::{strength, text};

/// What a line is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Secret,
    /// A secret with a word that placeholders have too.
    SecretDespiteWord,
    /// A secret in a variable that isn't known to hold one.
    SecretDespiteName,
    /// A variable for the secret, without a value.
    Emptied,
    Doubtful,
}

/// What a line is, before the labels among the lines are found.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Emptied,
    Doubtful,
    /// Short or made of words, as a label is.
    Guessable,
    Random,
}

impl Verdict {
    /// The verdicts on the `lines` of `content`, which is the file that `setting` names.
    pub(super) fn of_all(lines: &[Line<'_>], content: &[u8], setting: &str) -> Vec<Self> {
        let mut verdicts = by_form(lines, setting, |_| false);
        if !verdicts.contains(&Self::Doubtful) {
            return verdicts;
        }
        let despite_words = by_form(lines, setting, strength::is_unguessable);
        for ((verdict, line), despite_words) in verdicts.iter_mut().zip(lines).zip(despite_words) {
            if despite_words == Self::Secret && is_stand_in(line, |_| false) {
                *verdict = Self::SecretDespiteWord;
            }
        }
        if !verdicts.iter().any(|verdict| verdict.admits()) {
            accept_any_name(&mut verdicts, lines, content, setting);
        }
        verdicts
    }

    pub(super) fn admits(self) -> bool {
        match self {
            Self::Secret | Self::SecretDespiteWord | Self::SecretDespiteName => true,
            Self::Emptied | Self::Doubtful => false,
        }
    }
}

/// No word makes a placeholder of a value that `is_trusted`.
fn by_form(lines: &[Line<'_>], setting: &str, is_trusted: fn(&[u8]) -> bool) -> Vec<Verdict> {
    let best_fit = lines.iter().filter_map(|line| fit(line, setting)).min();
    let form = |line: &Line<'_>| match line.name {
        _ if is_stand_in(line, is_trusted) => Form::Doubtful,
        Some(name) => named_form(line, name, Fit::of(name, setting), best_fit),
        None => plain_form(line, lines.len() == 1),
    };
    let forms = Vec::from_iter(lines.iter().map(form));
    let has_other_text = forms.contains(&Form::Doubtful);
    let has_random = forms.contains(&Form::Random);
    let verdict = |(line, form): (&Line<'_>, Form)| {
        let is_plain = line.name.is_none();
        // An item of a list in JSON or YAML.
        let is_nested = is_plain && line.is_indented && has_other_text;
        let is_label = is_plain
            && form == Form::Guessable
            && !text::calls_itself_a_key(line.value)
            && (has_other_text || (has_random && !line.is_quoted));
        match form {
            Form::Emptied => Verdict::Emptied,
            Form::Guessable | Form::Random if !is_nested && !is_label => Verdict::Secret,
            Form::Guessable | Form::Random | Form::Doubtful => Verdict::Doubtful,
        }
    };
    lines.iter().zip(forms).map(verdict).collect()
}

/// A line without a name displaces only the variables for another kind of secret.
fn fit(line: &Line<'_>, setting: &str) -> Option<Fit> {
    line.name.map_or(Some(Fit::SameKind), |name| Fit::of(name, setting))
}

/// Whether the value stands in for a secret: a placeholder, a reference, or the rest of a template.
fn is_stand_in(line: &Line<'_>, is_trusted: fn(&[u8]) -> bool) -> bool {
    let value = line.value;
    let is_masked = text::is_masked(value) && (line.name.is_some() || !text::is_one_long_word(value));
    let has_words = is_masked || text::has_words_of_stand_in(value);
    !value.is_empty() && (text::has_signs_of_stand_in(value) || (has_words && !is_trusted(value)))
}

/// Whether a variable has a remark in place of a value.
fn has_remark(line: &Line<'_>) -> bool {
    !line.is_quoted && (line.value.starts_with(b"#") || line.value.iter().any(u8::is_ascii_whitespace))
}

/// Whether a comment may be a key. One word may be a weak key, but a sentence, a ruler and `#!/bin/sh` aren't keys.
fn may_be_revoked_key(comment: &Line<'_>) -> bool {
    let is_like_key = comment.text.iter().any(u8::is_ascii_alphanumeric) && !comment.text.starts_with(b"!/");
    let mut words = comment.value.split(u8::is_ascii_whitespace);
    (is_like_key && !has_remark(comment)) || words.any(strength::is_unguessable)
}

/// Only the variables with the file's `best_fit` count, even while they are empty.
fn named_form(line: &Line<'_>, name: &[u8], fit: Option<Fit>, best_fit: Option<Fit>) -> Form {
    let Some(fit) = fit else { return Form::Doubtful };
    if line.value.is_empty() {
        return Form::Emptied;
    }
    if Some(fit) != best_fit || has_remark(line) {
        return Form::Doubtful;
    }
    if !text::is_short_or_words(line.value) {
        return Form::Random;
    }
    // `SORT_KEY=name`, and `key: name` in a manifest, have no secret.
    if name::is_of_api_key(name) || (!line.has_colon && fit < Fit::SameKind) {
        Form::Guessable
    } else {
        Form::Doubtful
    }
}

fn plain_form(line: &Line<'_>, is_only_line: bool) -> Form {
    let is_phrase = is_only_line && text::is_pass_phrase(line.value);
    let is_fragment = !line.is_quoted && !is_phrase && text::is_fragment(line.value);
    if line.is_in_pem || is_fragment {
        Form::Doubtful
    } else if text::is_short_or_words(line.value) {
        Form::Guessable
    } else {
        Form::Random
    }
}

/// In a file without another secret, accepts the unguessable values of the variables with the best [`Rank`].
///
/// A revoked key still shows that the other variables aren't keys. So an emptied or commented-out key displaces them.
/// Any line that may be meant as a key displaces the secrets of other services, even a weak or commented-out one.
/// A public value displaces as others do, but is no key.
fn accept_any_name(verdicts: &mut [Verdict], lines: &[Line<'_>], content: &[u8], setting: &str) {
    let is_strong = |line: &Line<'_>| {
        let is_of_other_format = line.is_in_pem || (line.has_colon && line.is_indented);
        let is_text = has_remark(line) || is_stand_in(line, strength::is_unguessable);
        !is_of_other_format && !is_text && strength::may_be_secret(line.value)
    };
    let rank = |line: &Line<'_>| line.name.map_or(Some(Rank::Any), |name| Rank::of(name, setting));
    let is_own = |line: &Line<'_>| fit(line, setting).is_some_and(|fit| fit < Fit::SameKind);
    let comments = Line::all_commented_out_in(content);
    let revoked = comments.iter().filter(|line| is_strong(line));
    let mut taken = lines.iter().filter(|line| !is_strong(line)).chain(revoked.clone());
    if taken.any(is_own) {
        return;
    }
    let emptied = lines
        .iter()
        .filter(|line| line.value.is_empty() && fit(line, setting).is_some());
    let is_candidate = |line: &&Line<'_>| line.name.is_some() && is_strong(line);
    let is_public = |line: &Line<'_>| line.name.is_some_and(|name| name::has_public_value(name, line.value));
    // A pass phrase can look like the name of a model, so only the variable's name counts here.
    let has_public_name = |line: &Line<'_>| line.name.is_some_and(name::is_of_public_value);
    let mut written = lines
        .iter()
        .chain(comments.iter().filter(|line| may_be_revoked_key(line)));
    let is_of_other_service = |line: &Line<'_>| is_strong(line) && rank(line) > Some(Rank::Any);
    let may_have_key = written.any(|line| !is_of_other_service(line) && !has_public_name(line));
    let rivals = lines.iter().filter(is_candidate).chain(emptied).chain(revoked);
    let Some(best) = rivals.filter_map(rank).chain(may_have_key.then_some(Rank::Any)).min() else {
        return;
    };
    for (verdict, line) in verdicts.iter_mut().zip(lines) {
        if is_candidate(&line) && rank(line) == Some(best) && !is_public(line) {
            *verdict = Verdict::SecretDespiteName;
        }
    }
}
