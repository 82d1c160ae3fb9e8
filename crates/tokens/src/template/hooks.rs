//! Adds calls of the [recorder](super::recorder) to the source of a template, so that its loops can skip known passes.
//!
//! ```jinja
//! {% if R.begin(NUMBER, INPUTS) %}{% endif %}
//! {% for m in messages %}{% if R.pass(m, INPUTS) %} ... {% endif %}{% endfor %}
//! {% if R.stop() %}{% endif %}
//! ```
//!
//! Each new tag goes between the delimiters of an existing one. So white space is trimmed as before, and no line moves.

use super::loop_inputs::LoopInputs;
use super::recorder::RECORDER;
use minijinja::Error;
use minijinja::machinery::{Token, tokenize};
use minijinja::syntax::SyntaxConfig;

/// The words of one `{% ... %}`.
struct Tag<'s> {
    keyword: &'s str,
    /// Offsets of the keyword, and of the end of the last word.
    start: usize,
    end: usize,
    /// Whether a dot precedes any `=`. In `set`, that is an assignment to a namespace.
    has_dotted_target: bool,
}

/// The source with calls for these loops.
pub(super) fn added_to(source: &str, syntax: SyntaxConfig, loops: &[LoopInputs]) -> Result<String, Error> {
    let mut insertions = Vec::new();
    // For each open loop, whether it has calls.
    let mut open = Vec::new();
    for tag in tags(source, syntax)? {
        match tag.keyword {
            "for" => {
                let found = loops.iter().enumerate().find(|(_, inputs)| inputs.start == tag.start);
                open.push(found.is_some());
                let Some((number, inputs)) = found else { continue };
                let of_loop = String::from_iter(inputs.of_loop.iter().map(|input| format!(", {input}")));
                let of_pass = String::from_iter(inputs.of_pass.iter().map(|input| format!(", {input}")));
                insertions.push((
                    tag.start,
                    format!("if {RECORDER}.begin({number}{of_loop}) %}}{{% endif %}}{{% "),
                ));
                insertions.push((
                    tag.end,
                    format!(" %}}{{% if {RECORDER}.pass({}{of_pass}) ", inputs.item),
                ));
            }
            "endfor" if open.pop() == Some(true) => {
                insertions.push((tag.start, "endif %}{% ".to_owned()));
                insertions.push((tag.end, format!(" %}}{{% if {RECORDER}.stop() %}}{{% endif ")));
            }
            // These are the only effects that a pass can have besides its output.
            keyword if keyword == "break" || (keyword == "set" && tag.has_dotted_target) => {
                insertions.push((tag.start, format!("if {RECORDER}.discard() %}}{{% endif %}}{{% ")));
            }
            _ => {}
        }
    }

    let mut hooked = String::new();
    let mut copied = 0;
    for (at, text) in insertions {
        hooked.extend([&source[copied..at], &text]);
        copied = at;
    }
    Ok(hooked + &source[copied..])
}

fn tags(source: &str, syntax: SyntaxConfig) -> Result<Vec<Tag<'_>>, Error> {
    let mut tags = Vec::new();
    let mut tokens = tokenize(source, false, syntax);
    while let Some(token) = tokens.next() {
        if !matches!(token?.0, Token::BlockStart) {
            continue;
        }
        let Some((Token::Ident(keyword), span)) = tokens.next().transpose()? else {
            continue;
        };
        let mut tag = Tag {
            keyword,
            start: span.start_offset as usize,
            end: span.end_offset as usize,
            has_dotted_target: false,
        };
        let mut is_target = true;
        for token in tokens.by_ref() {
            let (token, span) = token?;
            match token {
                Token::BlockEnd => break,
                Token::Assign => is_target = false,
                Token::Dot => tag.has_dotted_target |= is_target,
                _ => {}
            }
            tag.end = span.end_offset as usize;
        }
        tags.push(tag);
    }
    Ok(tags)
}
