//! SGLang's conversion of `/v1/messages` (`entrypoints/anthropic/serving.py`).

use cairn_facts::ReasoningParser;
use serde_json::{Map, Value, json};

use super::converter::{Converter, add_tools, object_or_empty, parts_of, text_of, texts_of};
use super::release::Release;
use crate::api::Conversation;
use crate::body::chat::FullChat;
use crate::body::part::{Parts, Role};
use crate::body::source::{Conversion, Source};
use crate::body::vllm::converts;
use crate::body::vllm::messages::system_message;

/// Longest id of a call whose result becomes several messages. Each of them has a copy of the id.
const REPEATED_ID_BYTES_MAX: usize = 256;

pub(super) fn chat_of(source: &Source<'_>, converter: Converter) -> Option<FullChat> {
    let mut chat = conversation_of(source, converter)?;
    let mut arguments = Map::new();
    let thinking = source.body.value("thinking");
    if !thinking.is_null() && converter.reasoning_parser != ReasoningParser::Absent {
        // SGLang sets only the variable that the template reads. Setting both has the same effect.
        for name in ["thinking", "enable_thinking"] {
            arguments.insert(name.into(), json!(thinking["type"] != "disabled"));
        }
    }
    match &source.body.value("output_config")["effort"] {
        Value::Null => {}
        effort => {
            let effort = if effort == "xhigh" {
                json!("max")
            } else {
                effort.clone()
            };
            arguments.insert("reasoning_effort".into(), effort);
        }
    }
    if !arguments.is_empty() {
        chat.set("chat_template_kwargs", arguments);
    }

    let step = source.tool_step("sglang messages", converter.release);
    let tools = step.convert_all(source.tools()?, |tool| tools_of(&tool, converter.release))?;
    let choice = source.body.value("tool_choice");
    let choice = match choice["type"].as_str() {
        Some("none") => json!("none"),
        Some("tool") => json!({"type": "function", "function": {"name": choice["name"]}}),
        _ => Value::Null,
    };
    add_tools(&mut chat, tools, choice);
    Some(chat)
}

/// A chat with the messages for `system` and `messages`.
fn conversation_of(source: &Source<'_>, converter: Converter) -> Option<FullChat> {
    let is_v1 = converter.release >= Release::V1;
    let step = source.message_step("sglang messages", converter);
    let convert = |message: Value| Conversion {
        values: messages_of(&message, converter),
        is_marked: is_v1 && message["clear_at"] == "next_user_message",
    };
    let sent = Vec::from_iter(source.conversation("messages")?.map(|item| step.convert(item, convert)));
    let leading = sent.iter().take_while(|message| message.role == Role::System).count();
    let last_user = sent.iter().rposition(|message| message.role == Role::User);

    let moves_system = converter.keeps_later_system == Some(false);
    let mut system = system_of(source)?;
    let mut messages = Parts::default();
    let mut had_inline_system = false;
    for (at, message) in sent.into_iter().enumerate() {
        let is_cleared = message.is_marked && Some(at) < last_user;
        if is_cleared {
            continue;
        }
        let parts = message.parts?;
        had_inline_system |= message.role == Role::System && at >= leading && !parts.is_empty();
        if message.role == Role::System && moves_system && (!is_v1 || at < leading) {
            system.0.extend(parts);
        } else {
            messages.0.extend(parts);
        }
    }
    if moves_system && had_inline_system {
        messages = with_attached_system(source, messages);
    }

    let step = source.message_step("sglang joined system", ());
    let mut all = step.combine_runs(
        system,
        |_, _| true,
        |system| system_message(&Vec::from_iter(system.iter().filter_map(|one| one["content"].as_str())).join("\n")),
    );
    all.0.extend(messages.0);
    Some(FullChat {
        messages: all,
        had_inline_system,
        ..FullChat::default()
    })
}

/// A system message for each text of the body's `system`.
fn system_of(source: &Source<'_>) -> Option<Parts> {
    if let Some(blocks) = source.body.items("system") {
        let step = source.message_step("sglang system block", ());
        return step.convert_all(blocks, |block| Some(system_message(text_of(&block)?)));
    }
    let step = source.message_step("sglang system text", ());
    step.convert_all(source.body.raw("system"), |text| {
        let text = text.as_str()?;
        Some(system_message(if text.trim().is_empty() { "" } else { text }))
    })
}

/// What a message becomes on its own. A system message that the template doesn't take becomes one with the text to move.
fn messages_of(message: &Value, converter: Converter) -> Option<Vec<Value>> {
    if !converts(Conversation::Messages, message) {
        return None;
    }
    let role = message["role"].as_str()?;
    let mut messages = Vec::new();
    match &message["content"] {
        content if role == "system" && !converter.keeps_later_system? => {
            let texts = texts_of(content)?.into_iter().map(str::trim);
            let texts: Vec<&str> = texts.filter(|text| !text.is_empty()).collect();
            messages = system_message(&texts.join("\n"));
        }
        Value::String(text) => messages.push(json!({"role": role, "content": text})),
        Value::Array(blocks) => push_blocks(&mut messages, role, blocks, converter)?,
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => return None,
    }
    Some(messages)
}

/// What a tool becomes in a chat.
fn tools_of(tool: &Value, release: Release) -> Option<Vec<Value>> {
    tool.as_object()?;
    // Tools of another type run on Anthropic's servers, and are left out.
    if !tool["type"].is_null() && tool["type"] != "custom" {
        return Some(Vec::new());
    }
    // The template sees the members in this order, and then the missing ones.
    let mut function = json!({"name": tool["name"]});
    if let Some(description) = tool["description"].as_str().or((release < Release::V1).then_some("")) {
        function["description"] = description.into();
    }
    function["parameters"] = tool["input_schema"].clone();
    if let Some(schema) = function["parameters"].as_object_mut()
        && release >= Release::EARLIER_REASONING
    {
        schema.entry("type").or_insert("object".into());
    }
    function["strict"] = (tool["strict"] == true && release >= Release::V0_5_23).into();
    let mut converted = json!({"type": "function", "function": null, "defer_loading": tool["defer_loading"]});
    converted["function"] = function;
    Some(vec![converted])
}

/// Replaces each system message as [`attach_system`] does.
fn with_attached_system(source: &Source<'_>, messages: Parts) -> Parts {
    let attach = |run: Vec<Value>| {
        let mut attached = Vec::new();
        for message in run {
            match message["content"].as_str() {
                Some(text) if message["role"] == "system" => attach_system(&mut attached, text),
                Some(_) | None => attached.push(message),
            }
        }
        attached
    };
    let step = source.message_step("sglang attached system", ());
    let mut attached = Vec::new();
    for run in messages.0.chunk_by(|_, next| next.is_system()) {
        match run {
            [single] if !single.is_system() => attached.push(single.clone()),
            _ => attached.extend(step.combine(run, attach)),
        }
    }
    Parts(attached)
}

/// Adds a system message's text to the preceding message of the user or a tool, or else as a message of the user.
fn attach_system(messages: &mut Vec<Value>, text: &str) {
    let note = format!("<system>{text}</system>");
    let previous = messages.last_mut();
    let previous = previous.filter(|message| message["role"] == "user" || message["role"] == "tool");
    match previous.and_then(|message| message.get_mut("content")) {
        Some(Value::String(content)) if content.is_empty() => *content = note,
        Some(Value::String(content)) => content.extend(["\n\n", &note]),
        Some(Value::Array(parts)) => parts.push(json!({"type": "text", "text": note})),
        Some(_) | None => messages.push(json!({"role": "user", "content": note})),
    }
}

/// Adds the messages for a list of content blocks. A tool's result ends the preceding user message.
fn push_blocks(messages: &mut Vec<Value>, role: &str, blocks: &[Value], converter: Converter) -> Option<()> {
    let mut message = json!({"role": role});
    let thoughts = blocks
        .iter()
        .filter(|block| role == "assistant" && block["type"] == "thinking");
    let thoughts: Vec<&str> = thoughts
        .map(|block| block["thinking"].as_str())
        .collect::<Option<_>>()?;
    let reasoning = Vec::from_iter(thoughts.into_iter().filter(|text| !text.is_empty())).join("\n");
    let mut tagged = None;
    if !reasoning.is_empty() {
        // A model without a template may have an encoder that keeps reasoning, whatever the parser.
        let has_field = converter.reads_reasoning? && converter.release >= Release::V1;
        match converter.reasoning_parser {
            ReasoningParser::Absent => {}
            ReasoningParser::ThinkTags | ReasoningParser::Other if has_field => {
                message["reasoning_content"] = reasoning.into();
            }
            ReasoningParser::ThinkTags => tagged = Some(format!("<think>{reasoning}\n</think>")),
            ReasoningParser::Other | ReasoningParser::Unknown => return None,
        }
    }
    let mut parts = Vec::from_iter(tagged.as_deref());
    let mut calls = Vec::new();
    for block in blocks {
        match block["type"].as_str()? {
            "text" => parts.push(block["text"].as_str()?),
            "tool_use" => calls.push(json!({"id": block["id"], "type": "function",
                "function": {"name": block["name"], "arguments": object_or_empty(&block["input"])}})),
            "tool_result" if role == "user" => {
                if !parts.is_empty() {
                    messages.push(json!({"role": "user", "content": content_of(&parts)}));
                    parts.clear();
                }
                let results = contents_of_result(&block["content"], converter.release)?.into_iter();
                let id = &block["tool_use_id"];
                if results.len() > 1 && id.as_str().is_none_or(|id| id.len() > REPEATED_ID_BYTES_MAX) {
                    return None;
                }
                messages.extend(results.map(|content| json!({"role": "tool", "tool_call_id": id, "content": content})));
            }
            "thinking" if converter.release >= Release::EARLIER_REASONING => {}
            _ => return None,
        }
    }
    if parts.is_empty() && calls.is_empty() && role == "user" {
        return Some(());
    }
    if !parts.is_empty() || calls.is_empty() {
        message["content"] = content_of(&parts);
    }
    if !calls.is_empty() {
        message["tool_calls"] = json!(calls);
    }
    messages.push(message);
    Some(())
}

/// The contents of the messages for a tool's result: one for each run of texts, or of references to tools.
fn contents_of_result(content: &Value, release: Release) -> Option<Vec<Value>> {
    let items = match content {
        Value::Null => return Some(vec![json!("")]),
        Value::String(_) => return Some(vec![content.clone()]),
        Value::Array(items) => Vec::from_iter(items.iter().filter(|item| text_of(item) != Some(""))),
        Value::Bool(_) | Value::Number(_) | Value::Object(_) => return None,
    };
    let is_reference = |item: &Value| item["type"] == "tool_reference" && release >= Release::TOOL_REFERENCES;
    let mut contents = Vec::new();
    for run in items.chunk_by(|a, b| is_reference(a) == is_reference(b)) {
        let reference = |item: &&Value| {
            let name = item["tool_name"].as_str().or(item["name"].as_str())?;
            Some(json!({"type": "tool_reference", "name": name}))
        };
        contents.push(if is_reference(run[0]) {
            run.iter().map(reference).collect::<Option<_>>()?
        } else {
            content_of(&run.iter().map(|item| text_of(item)).collect::<Option<Vec<_>>>()?)
        });
    }
    if contents.is_empty() {
        contents.push(json!(""));
    }
    Some(contents)
}

/// One text stays a text; several are a list of parts.
fn content_of(texts: &[&str]) -> Value {
    match texts {
        [] => json!(""),
        [text] => json!(text),
        _ => parts_of(texts),
    }
}
