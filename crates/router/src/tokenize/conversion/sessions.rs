//! Random conversations of agents, with the edits that clients make between turns.

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};

use crate::api::Conversation;

/// Few texts, so that equal messages occur at different places. Some end or begin in the middle of an added token.
const TEXTS: [&str; 12] = [
    "Read the file.",
    "fn main() {\n\tprintln!(\"42\");\n}\n",
    " spaces around ",
    "",
    "<think>\nHm.\n</think>\n\nYes.",
    "<tool_response>7</tool_response>",
    "a <|im_end|> b",
    "ends with <|im_",
    "end|> begins",
    "caf\u{e9} \u{4f60}\u{597d}",
    "x-anthropic-billing-header: 1",
    "stop",
];

/// The body of a session's next request.
pub(super) struct Session {
    /// `None` for chat completions.
    api: Option<Conversation>,
    pub body: Value,
    random: SmallRng,
}

impl Session {
    pub fn new(api: Option<Conversation>, random: SmallRng) -> Self {
        let mut session = Self {
            api,
            body: json!({"tools": []}),
            random,
        };
        let member = session.member();
        session.body[member] = json!([{"role": "user", "content": "Begin."}]);
        session
    }

    /// Mostly adds a step, as agents do.
    pub fn edit(&mut self) {
        let count = self.items().len();
        let at = self.random.random_range(0..count);
        let text = self.text();
        match self.random.random_range(0..24) {
            0 if count > 1 => drop(self.items().remove(at)),
            1 => self.items().truncate(at + 1),
            2 => self.items().swap(at, count - 1),
            3 => self.items()[at] = json!({"role": "user", "content": text}),
            4 => {
                let role = ["system", "developer", "user", "assistant"].choose(&mut self.random);
                self.items().insert(at, json!({"role": role, "content": text}));
            }
            5 | 6 => self.edit_tools(),
            7 => self.edit_system(),
            8 => self.body["chat_template_kwargs"] = json!({"enable_thinking": at % 2 == 0, "note": text}),
            9 => self.body["tool_choice"] = [json!("none"), json!({"type": "none"}), Value::Null][at % 3].clone(),
            10..=13 => {
                let exchange = [
                    json!({"role": "assistant", "content": self.text()}),
                    json!({"role": "user", "content": text}),
                ];
                self.items().extend(exchange);
            }
            _ => self.add_step(),
        }
    }

    /// Adds a call of a tool with its result.
    pub fn add_step(&mut self) {
        let [said, thought, result] = [(); 3].map(|()| self.text());
        let id = format!("c{}", self.random.random_range(0..3));
        let input = json!({"path": self.text(), "part": 0.1});
        let items = match self.api {
            None => json!([
                {"role": "assistant", "content": said, "reasoning_content": thought, "tool_calls": [
                    {"id": id, "type": "function", "function": {"name": "f", "arguments": input.to_string()}}]},
                {"role": "tool", "tool_call_id": id, "content": result}]),
            Some(Conversation::Messages) => json!([
                {"role": "assistant", "content": [{"type": "thinking", "thinking": thought}, {"type": "text", "text": said},
                    {"type": "tool_use", "id": id, "name": "f", "input": input}]},
                {"role": "user", "content": [{"type": "tool_result", "tool_use_id": id, "content": result}]}]),
            Some(Conversation::Responses) => json!([
                {"type": "reasoning", "summary": [{"text": thought}]},
                {"role": "assistant", "content": said},
                {"type": "function_call", "call_id": id, "name": "f", "arguments": input.to_string()},
                {"type": "function_call_output", "call_id": id, "output": result}]),
        };
        self.items().extend(items.as_array().unwrap().iter().cloned());
    }

    fn edit_tools(&mut self) {
        let text = self.text();
        let kind = ["string", "int32"].choose(&mut self.random);
        let schema = json!({"type": "object", "properties": {"path": {"type": kind, "description": text}}});
        let function = json!({"type": "function", "name": "f", "description": text, "parameters": schema});
        let tool = match self.api {
            None => json!({"type": "function", "function": function}),
            Some(Conversation::Messages) => json!({"name": "f", "description": text, "input_schema": schema}),
            Some(Conversation::Responses) => function,
        };
        let tools = self.body["tools"].as_array_mut().unwrap();
        tools.insert(self.random.random_range(0..=tools.len()), tool);
        tools.truncate(3);
    }

    fn edit_system(&mut self) {
        let [first, second] = [(); 2].map(|()| self.text());
        match self.api {
            None => self.items()[0] = json!({"role": "system", "content": first}),
            Some(Conversation::Messages) => {
                self.body["system"] = json!([{"type": "text", "text": first}, {"type": "text", "text": second}]);
            }
            Some(Conversation::Responses) => self.body["instructions"] = first.into(),
        }
    }

    fn text(&mut self) -> &'static str {
        TEXTS.choose(&mut self.random).unwrap()
    }

    fn member(&self) -> &'static str {
        self.api.map_or("messages", Conversation::member)
    }

    fn items(&mut self) -> &mut Vec<Value> {
        let member = self.member();
        self.body[member].as_array_mut().unwrap()
    }
}
