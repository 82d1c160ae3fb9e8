//! The chat templates of a model: selection for a request, variables and rendering.

use super::{LaterSystem, Template};
use crate::error::{ChatError, LoadError};
use crate::files::Files;
use crate::format::ContentFormat;
use crate::items::Items;
use crate::media;
use crate::messages::{Content, Conversation, PartKind, to_jinja, tools_to_jinja};
use crate::model::Rendered;
use crate::options::{ContentFormatOption, LoadOptions};
use crate::passes::Marks;
use crate::request::{ChatRequest, ChatRules, PlainMessage, invalid};
use crate::sglang;
use minijinja::Value as Jinja;
use serde_json::Value as Json;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Appended to the message that the model is to continue, to find the end of that message in the rendered text. The
/// marker's last character is a space, which shows whether the template trimmed the message.
const CONTINUE_MARK: &str = "\u{10FFFD}\u{F8FFE}continue\u{F8FFE}\u{10FFFD} ";

/// Arguments of `transformers`' rendering call that aren't passed to the template.
pub(crate) const CALL_ARGUMENTS: [&str; 11] = [
    "chat_template",
    "tokenize",
    "padding",
    "truncation",
    "max_length",
    "return_tensors",
    "return_dict",
    "return_assistant_tokens_mask",
    "tokenizer_kwargs",
    "continue_final_message",
    "add_generation_prompt",
];

/// The chat templates of a model.
#[derive(Debug, Clone)]
pub(crate) struct Templates {
    /// The model's own templates by name. A compile error is reported when a request needs that template.
    by_name: BTreeMap<String, Result<Arc<Template>, String>>,
    /// The template from the options, which replaces the model's own.
    configured: Option<Arc<Template>>,
    special: Vec<(String, String)>,
    options: LoadOptions,
}

impl Templates {
    /// Compiles the model's templates.
    pub fn new(files: &Files, options: LoadOptions) -> Result<Self, LoadError> {
        let compile = |source: &str| Template::compile(source, options.template_fuel, &options.clock);
        let by_name = files
            .templates
            .iter()
            .map(|(name, source)| (name.clone(), compile(source).map(Arc::new)))
            .collect();
        let configured = match &options.chat_template {
            None => None,
            Some(source) => Some(Arc::new(compile(source).map_err(|reason| LoadError::Template {
                name: "--chat-template".to_owned(),
                reason,
            })?)),
        };
        Ok(Self {
            by_name,
            configured,
            special: files.named.clone(),
            options,
        })
    }

    /// The same, as if the options had this template.
    pub fn with_configured(&self, source: &str) -> Result<Self, ChatError> {
        let template = Template::compile(source, self.options.template_fuel, &self.options.clock);
        let template = template.map_err(|reason| ChatError::Template { reason })?;
        Ok(Self {
            configured: Some(Arc::new(template)),
            ..self.clone()
        })
    }

    /// Renders a request by the rules of its engine. With `marks`, the text may lack the parts that these stand for.
    pub fn render(&self, request: &ChatRequest<'_>, marks: Option<&mut Marks>) -> Result<Rendered, ChatError> {
        match request.rules {
            ChatRules::Vllm => self.render_vllm(request, marks),
            ChatRules::Sglang(release) => sglang::render(self, request, release, marks),
        }
    }

    fn render_vllm(&self, request: &ChatRequest<'_>, marks: Option<&mut Marks>) -> Result<Rendered, ChatError> {
        if request.continue_final_message && request.add_generation_prompt {
            let reason = "can't be combined with add_generation_prompt, which is true unless set to false";
            return Err(invalid("continue_final_message", reason));
        }
        let tools = self.tools_for_vllm(request);
        let template = self.choose(request, tools.is_some())?;
        let format = self.format(&template);
        let mut conversation = Conversation::read(request.messages, format, request.continue_final_message)?;
        if !template.knows_developer {
            conversation.developer_to_system();
        }
        let mut variables = self.variables(request, tools, &template)?;
        let at = variables.len();
        variables.push(("messages", Jinja::from(())));
        let continued = match request.continue_final_message {
            true => Some(mark_continuation(&mut conversation, &template)?),
            false => None,
        };
        // Media and a continued message are searched in the whole text.
        let mut marks = marks.filter(|_| !conversation.has_media && continued.is_none());
        let mut render = |conversation: &Conversation<'_>| -> Result<String, ChatError> {
            variables[at].1 = conversation.to_jinja();
            let text = template.render_marked(&variables, marks.take())?;
            match &continued {
                Some(last) => truncate_at_continuation(text, last),
                None => Ok(text),
            }
        };
        let text = render(&conversation)?;
        let known_bytes = match (conversation.has_media, format) {
            (false, _) => None,
            (true, ContentFormat::String) => Some(media::before_mark(&text)),
            (true, ContentFormat::OpenAi) => Some(media::known_prefix(&text, &render(&conversation.with_marks())?)),
        };
        Ok(Rendered {
            text,
            known_bytes,
            appended: String::new(),
        })
    }

    /// The tools that vLLM shows to the model.
    pub fn tools_for_vllm<'r>(&self, request: &ChatRequest<'r>) -> Option<&'r dyn Items> {
        let excluded = self.options.exclude_tools_when_tool_choice_none && request.forbids_tools();
        request.tools.filter(|_| !excluded)
    }

    /// Renders a conversation that consists only of roles and texts, with default options.
    pub fn render_plain(&self, rules: ChatRules, messages: &[PlainMessage<'_>]) -> Result<String, ChatError> {
        match rules {
            ChatRules::Vllm => self.render_plain_vllm(messages),
            ChatRules::Sglang(release) => sglang::render_plain(self, messages, release),
        }
    }

    fn render_plain_vllm(&self, messages: &[PlainMessage<'_>]) -> Result<String, ChatError> {
        let request = ChatRequest {
            add_generation_prompt: true,
            ..ChatRequest::default()
        };
        let template = self.choose(&request, false)?;
        let mut conversation = Conversation::plain(messages, self.format(&template))?;
        if !template.knows_developer {
            conversation.developer_to_system();
        }
        let mut variables = self.variables(&request, None, &template)?;
        variables.push(("messages", conversation.to_jinja()));
        template.render(&variables)
    }

    fn format(&self, template: &Template) -> ContentFormat {
        match self.options.content_format {
            ContentFormatOption::Auto => template.format,
            ContentFormatOption::String => ContentFormat::String,
            ContentFormatOption::OpenAi => ContentFormat::OpenAi,
        }
    }

    /// Renders the model's own template with these variables, the special tokens and nothing else.
    pub fn render_variables(&self, variables: &serde_json::Map<String, Json>) -> Result<String, ChatError> {
        let has_tools = variables.get("tools").is_some_and(|tools| !tools.is_null());
        let template = self.choose(&ChatRequest::default(), has_tools)?;
        let mut all = self.base_variables();
        all.extend(variables.iter().map(|(name, value)| (name.as_str(), to_jinja(value))));
        template.render(&all)
    }

    /// The form in which an engine passes message content to the model's own template.
    pub fn content_format(&self, rules: ChatRules) -> Result<ContentFormat, ChatError> {
        let template = self.choose(&ChatRequest::default(), false)?;
        Ok(match rules {
            ChatRules::Vllm => self.format(&template),
            ChatRules::Sglang(_) => template.sglang_format,
        })
    }

    /// Whether an engine passes system messages in the middle of a chat of `/v1/messages` to the model's own template.
    /// Otherwise the engine moves these texts to the start.
    pub fn keeps_later_system(&self, rules: ChatRules) -> Result<bool, ChatError> {
        let of = |tools| {
            let template = self.choose(&ChatRequest::default(), tools)?;
            Ok::<_, ChatError>(template.later_system())
        };
        Ok(match rules {
            // vLLM doesn't notice that a text is missing.
            ChatRules::Vllm => of(false)? != LaterSystem::Rejected && of(true)? != LaterSystem::Rejected,
            ChatRules::Sglang(_) => of(false)? == LaterSystem::Shown,
        })
    }

    /// Whether the model's own template reads the `reasoning_content` of messages.
    pub fn reads_reasoning(&self) -> Result<bool, ChatError> {
        Ok(self.choose(&ChatRequest::default(), false)?.reads_reasoning)
    }

    /// The template for a request; `tools`: whether the model sees any.
    pub fn choose(&self, request: &ChatRequest<'_>, tools: bool) -> Result<Arc<Template>, ChatError> {
        let in_kwargs = request
            .chat_template_kwargs
            .and_then(|k| k.get("chat_template"))
            .filter(|v| !v.is_null());
        let sent = request.chat_template.or_else(|| in_kwargs.and_then(Json::as_str));
        if (request.chat_template.is_some() || in_kwargs.is_some()) && !self.options.trust_request_chat_template {
            return Err(ChatError::RequestTemplateRejected);
        }
        match sent.filter(|s| !s.is_empty()) {
            Some(name) => self.named_by_request(name),
            None => match &self.configured {
                Some(template) => Ok(Arc::clone(template)),
                None => {
                    let tool_use = self.by_name.get("tool_use").filter(|_| tools && self.by_name.len() > 1);
                    let found = tool_use.or_else(|| self.by_name.get("default"));
                    compiled(found.ok_or(ChatError::NoTemplate)?)
                }
            },
        }
    }

    /// The model's template that a request names.
    ///
    /// Any other text is a client's program, and is never compiled. Fuel bounds only the steps of a template. No limit inside
    /// this process bounds the stack that parsing it or dropping its values needs, or the memory and time of one step.
    fn named_by_request(&self, name: &str) -> Result<Arc<Template>, ChatError> {
        let named = self.by_name.get(name).filter(|_| self.by_name.len() > 1);
        compiled(named.ok_or(ChatError::RequestTemplateRejected)?)
    }

    /// Returns all template variables except the messages. If a name is repeated, the last value counts.
    fn variables<'r>(
        &'r self,
        request: &ChatRequest<'r>,
        tools: Option<&dyn Items>,
        template: &Template,
    ) -> Result<Vec<(&'r str, Jinja)>, ChatError> {
        let mut out = self.base_variables();
        add_kwargs(&mut out, &self.options.default_chat_template_kwargs, template)?;
        if let Some(tools) = tools {
            out.push(("tools", tools_to_jinja(tools)?));
        }
        let thinking = request
            .chat_template_kwargs
            .is_some_and(|k| k.contains_key("enable_thinking"));
        if let Some(kwargs) = request.chat_template_kwargs {
            add_kwargs(&mut out, kwargs, template)?;
        }
        if let Some(documents) = request.documents {
            out.push(("documents", to_jinja(documents)));
        }
        if let Some(effort) = request.reasoning_effort {
            let effort = effort
                .as_str()
                .ok_or_else(|| invalid("reasoning_effort", "must be a string"))?;
            out.push(("reasoning_effort", Jinja::from(effort)));
            if !thinking {
                out.push(("enable_thinking", Jinja::from(effort != "none")));
            }
        }
        out.push(("add_generation_prompt", Jinja::from(request.add_generation_prompt)));
        Ok(out)
    }

    /// The variables that every rendering has: no tools, no documents, and the special tokens by name.
    pub fn base_variables(&self) -> Vec<(&str, Jinja)> {
        let special = self.special.iter();
        let special = special.map(|(name, token)| (name.as_str(), Jinja::from(token.as_str())));
        // Callers add a few.
        let mut variables = Vec::with_capacity(special.len() + 8);
        variables.extend([("tools", Jinja::from(())), ("documents", Jinja::from(()))]);
        variables.extend(special);
        variables
    }

    /// Template variables that the engines add to every request.
    pub fn default_kwargs(&self) -> &serde_json::Map<String, Json> {
        &self.options.default_chat_template_kwargs
    }

    /// The date that engines show to the model.
    pub fn today(&self) -> String {
        (self.options.clock.0)().format("%Y-%m-%d").to_string()
    }
}

/// Adds the template arguments of a request that the engine passes to the template.
fn add_kwargs<'r>(
    out: &mut Vec<(&'r str, Jinja)>,
    kwargs: &'r serde_json::Map<String, Json>,
    template: &Template,
) -> Result<(), ChatError> {
    for (name, value) in kwargs {
        // The engine treats these two values as "not given".
        if value.is_null() || value == "auto" || CALL_ARGUMENTS.contains(&name.as_str()) {
            continue;
        }
        if (name == "messages" && template.reads("messages")) || name == "conversation" {
            return Err(invalid("chat_template_kwargs", "can't replace the messages"));
        }
        out.push((name, to_jinja(value)));
    }
    Ok(())
}

fn compiled(template: &Result<Arc<Template>, String>) -> Result<Arc<Template>, ChatError> {
    template.clone().map_err(|reason| ChatError::Template { reason })
}

/// Appends [`CONTINUE_MARK`] to the text of the last message, and returns the original text.
fn mark_continuation(conversation: &mut Conversation<'_>, template: &Template) -> Result<String, ChatError> {
    let reject = |reason: &str| Err(invalid("continue_final_message", reason));
    if !template.mentions("content") {
        return reject("this model's template has no content to continue");
    }
    let Some(last) = conversation.last_mut() else {
        return reject("there is no message to continue");
    };
    let open = |text: &mut std::borrow::Cow<'_, str>| {
        let before = text.to_string();
        *text = format!("{before}{CONTINUE_MARK}").into();
        before
    };
    match &mut last.content {
        Content::Text(text) => Ok(open(text)),
        Content::Parts(parts) => {
            let text = parts.iter_mut().rev().find_map(|part| match &mut part.kind {
                PartKind::Text(text) => Some(open(text)),
                PartKind::Media(_) | PartKind::ToolReference(_) => None,
            });
            text.map_or_else(|| reject("the last message has no text to continue"), Ok)
        }
    }
}

/// Truncates the rendered text after the message that the model is to continue.
fn truncate_at_continuation(mut text: String, last: &str) -> Result<String, ChatError> {
    let mark = CONTINUE_MARK.trim_end();
    let at = text.rfind(mark).filter(|_| text.contains(last.trim()));
    let Some(at) = at else {
        return Err(invalid(
            "continue_final_message",
            "the chat template drops or changes the last message",
        ));
    };
    let kept = text[at..].starts_with(CONTINUE_MARK);
    text.truncate(at);
    if !kept {
        text.truncate(text.trim_end().len());
    }
    Ok(text)
}
