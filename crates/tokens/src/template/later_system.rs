//! What a template does with a system message that isn't the first message.
//!
//! Clients of `/v1/messages` add such messages during a conversation. Engines render a small chat at startup to find
//! out whether the template accepts such messages, and otherwise move the texts to the start of the conversation.

use super::NAME;
use crate::small_map::mapping;
use minijinja::{Environment, Value};

/// A text that doesn't occur in templates.
const LATER_TEXT: &str = "\u{10FFFD}later\u{10FFFD}";

/// The result of rendering such a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LaterSystem {
    /// The message's text appears in the prompt.
    Shown,
    /// The message's text is missing.
    Dropped,
    /// The template fails.
    Rejected,
}

/// Renders a chat like the engines' own. The rendering has no variables except the messages, and lacks the functions
/// that `transformers` adds to Jinja, so templates that need these functions fail.
pub(super) fn probe(environment: &Environment<'static>, source: &str) -> LaterSystem {
    // Only `transformers` knows these tags.
    if source.contains("endgeneration") {
        return LaterSystem::Rejected;
    }
    let mut bare = environment.clone();
    for function in ["raise_exception", "strftime_now"] {
        bare.remove_global(function);
    }
    let message = |role: &str, text: &str| mapping([("role", Value::from(role)), ("content", Value::from(text))]);
    let messages = [
        message("system", "t"),
        message("user", "t"),
        message("system", LATER_TEXT),
        message("user", "t"),
    ];
    let variables = mapping([
        ("messages", Value::from(messages.to_vec())),
        ("add_generation_prompt", Value::from(false)),
    ]);
    let rendered = bare.get_template(NAME).and_then(|template| template.render(variables));
    match rendered {
        Ok(text) if text.contains(LATER_TEXT) => LaterSystem::Shown,
        Ok(_) => LaterSystem::Dropped,
        Err(_) => LaterSystem::Rejected,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::WallClock;
    use crate::template::Template;

    #[test]
    fn templates_show_drop_or_reject_a_later_system_message() {
        const LOOP: &str = "{% for m in messages %}{{ m.role }}: {{ m.content }}{% endfor %}";
        let guarded = format!("{{% if not messages %}}{{{{ raise_exception('empty') }}}}{{% endif %}}{LOOP}");
        let first_only = "{% for m in messages %}{% if m.role == 'system' and not loop.first %}\
                          {{ raise_exception('system must be first') }}{% endif %}{{ m.content }}{% endfor %}";
        let dropped = "{% for m in messages if m.role == 'user' %}{{ m.content }}{% endfor %}";
        let joined = format!("{{% set start = bos_token + 'a' %}}{{{{ start }}}}{LOOP}");
        let dated = format!("{{% set date = strftime_now('%d') %}}{LOOP}");
        let with_date = format!("{{% if strftime_now is defined %}}{{{{ strftime_now('%d') }}}}{{% endif %}}{LOOP}");
        let marked = format!("{{% generation %}}{LOOP}{{% endgeneration %}}");
        for (source, expected) in [
            (LOOP, LaterSystem::Shown),
            (&guarded, LaterSystem::Shown),
            (&with_date, LaterSystem::Shown),
            (dropped, LaterSystem::Dropped),
            (first_only, LaterSystem::Rejected),
            (&joined, LaterSystem::Rejected),
            (&dated, LaterSystem::Rejected),
            (&marked, LaterSystem::Rejected),
        ] {
            let template = Template::compile(source, 100_000, &WallClock::default()).unwrap();
            assert_eq!(template.later_system(), expected, "{source}");
        }
    }
}
