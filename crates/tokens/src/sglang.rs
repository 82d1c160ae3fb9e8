//! Renders chats as SGLang 0.5.23 and 1.0.1 do.
//!
//! SGLang passes validated request objects to the template: known fields in a fixed order, others dropped. SGLang's
//! rules differ from vLLM's in many places; each is described where it applies.

mod definitions;
mod effort;
mod messages;
mod schema;
mod tools;

use crate::error::ChatError;
use crate::format::ContentFormat;
use crate::media;
use crate::model::Rendered;
use crate::passes::Marks;
use crate::request::{ChatRequest, PlainMessage, SglangRelease, invalid};
use crate::template::{CALL_ARGUMENTS, Template, Templates};
use messages::Messages;
use minijinja::Value as Jinja;
use serde_json::Value as Json;
use std::sync::Arc;

pub use schema::rewrites_schema;

/// Renders a request. See [`Templates::render`] for `marks`.
pub(crate) fn render(
    templates: &Templates,
    request: &ChatRequest<'_>,
    release: SglangRelease,
    marks: Option<&mut Marks>,
) -> Result<Rendered, ChatError> {
    // A template may only be sent among the template's arguments.
    let request = &ChatRequest {
        chat_template: None,
        ..*request
    };
    let tools = tools::shown(request, release)?;
    let template = templates.choose(request, tools.is_some())?;
    let mut messages = Messages::read(request.messages, template.sglang_format, release)?;
    let appended = messages
        .close(request.continue_final_message, release)
        .unwrap_or_default();
    let mut variables = templates.base_variables();
    add_options(&mut variables, templates, request, &template, release)?;
    let mut scene = Scene {
        template,
        variables,
        tools,
    };
    // Media are searched in the whole text.
    let text = scene.render(&messages, marks.filter(|_| !messages.has_media))?;
    let known_bytes = match (messages.has_media, scene.template.sglang_format) {
        (false, _) => None,
        // The engine decides where the media go.
        (true, ContentFormat::String) => Some(0),
        (true, ContentFormat::OpenAi) => Some(media::known_prefix(&text, &scene.render(&messages.with_marks(), None)?)),
    };
    Ok(Rendered {
        text,
        known_bytes,
        appended,
    })
}

/// Renders a conversation that consists only of roles and texts, with default options.
pub(crate) fn render_plain(
    templates: &Templates,
    messages: &[PlainMessage<'_>],
    release: SglangRelease,
) -> Result<String, ChatError> {
    let request = ChatRequest::default();
    let template = templates.choose(&request, false)?;
    let mut messages = Messages::plain(messages)?;
    messages.close(false, release);
    let mut variables = templates.base_variables();
    add_options(&mut variables, templates, &request, &template, release)?;
    Scene {
        template,
        variables,
        tools: None,
    }
    .render(&messages, None)
}

/// A value of a request. SGLang reads integers beyond 64 bits as floats.
fn to_jinja(value: &Json) -> Jinja {
    crate::messages::convert(value, |integer| Jinja::from(integer as f64))
}

/// Everything that a rendering needs besides the messages.
struct Scene<'r> {
    template: Arc<Template>,
    variables: Vec<(&'r str, Jinja)>,
    tools: Option<Vec<Jinja>>,
}

impl Scene<'_> {
    /// If the template fails, SGLang tries once more with bare functions in place of tools.
    fn render(&mut self, messages: &Messages<'_>, mut marks: Option<&mut Marks>) -> Result<String, ChatError> {
        let before = self.variables.len();
        self.variables.push(("messages", messages.to_jinja()));
        let mut rendered = self.render_with_tools(false, marks.as_deref_mut());
        if self.tools.is_some() && matches!(rendered, Err(ChatError::Template { .. })) {
            rendered = self.render_with_tools(true, marks);
        }
        self.variables.truncate(before);
        rendered
    }

    fn render_with_tools(&mut self, bare: bool, marks: Option<&mut Marks>) -> Result<String, ChatError> {
        if let Some(tools) = &self.tools {
            let form = if bare { tools::bare } else { Jinja::clone };
            let tools: Vec<Jinja> = tools.iter().map(form).collect();
            self.variables.push(("tools", tools.into()));
        }
        self.template.render_marked(&self.variables, marks)
    }
}

/// Adds the template's arguments: the request's, then the engine's defaults.
fn add_options<'r>(
    out: &mut Vec<(&'r str, Jinja)>,
    templates: &'r Templates,
    request: &ChatRequest<'r>,
    template: &Template,
    release: SglangRelease,
) -> Result<(), ChatError> {
    let effort = effort::of(request, release)?;
    let own = request.chat_template_kwargs.into_iter().flatten();
    let own = own.filter(|(name, _)| *name != "reasoning_effort");
    let mut given: Vec<(&str, Jinja)> = own.map(|(name, value)| (name.as_str(), to_jinja(value))).collect();
    let mut add_missing = |name: &'r str, value: Jinja| {
        if !given.iter().any(|(known, _)| *known == name) {
            given.push((name, value));
        }
    };
    if let Some(thinking) = effort.thinking {
        add_missing("thinking", thinking.into());
        add_missing("enable_thinking", thinking.into());
    }
    for (name, value) in templates.default_kwargs() {
        add_missing(name, crate::messages::to_jinja(value));
    }
    // Templates of this kind know one more level than the default: low.
    let has_low = template.mentions("low_effort") && template.mentions("truncate_history_thinking");
    if has_low && effort.level.as_ref().and_then(Json::as_str) == Some("low") {
        add_missing("low_effort", true.into());
    }
    if given
        .iter()
        .any(|(name, _)| ["messages", "conversation", "tools"].contains(name))
    {
        return Err(invalid("chat_template_kwargs", "can't replace the messages or tools"));
    }
    out.extend(effort.level.map(|level| ("reasoning_effort", to_jinja(&level))));
    out.extend(given.into_iter().filter(|(name, _)| !CALL_ARGUMENTS.contains(name)));
    // A chat completion has no option for `add_generation_prompt`.
    out.push(("add_generation_prompt", true.into()));
    Ok(())
}
