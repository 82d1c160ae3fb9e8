//! The request bodies of coding agents: tools, a long system prompt, and one more call with its result in each turn.

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::prompts::MODEL;

/// Texts are random lines of this source code, so that none repeats.
const CODE: [&str; 6] = [
    include_str!("../router.rs"),
    include_str!("cached_prefixes.rs"),
    include_str!("../cluster/measure.rs"),
    include_str!("../decide/dispatch.rs"),
    include_str!("../live/client.rs"),
    include_str!("../live/compare/report.rs"),
];
const TOOLS: usize = 20;
const SYSTEM_BYTES: usize = 10_000;
/// The length of a tool's result in bytes.
const RESULT_BYTES: std::ops::Range<usize> = 200..7_200;

/// The APIs that agents use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    Chat,
    Messages,
    Responses,
}

/// Sessions with the same tools and system prompt. The same seed gives the same bodies.
pub struct Sessions {
    api: Api,
    random: SmallRng,
    lines: Vec<&'static str>,
    bodies: Vec<Value>,
    turns: usize,
}

impl Api {
    pub const ALL: [Self; 3] = [Self::Chat, Self::Messages, Self::Responses];

    pub fn path(self) -> &'static str {
        match self {
            Self::Chat => "/v1/chat/completions",
            Self::Messages => "/v1/messages",
            Self::Responses => "/v1/responses",
        }
    }

    fn conversation(self) -> &'static str {
        match self {
            Self::Chat | Self::Messages => "messages",
            Self::Responses => "input",
        }
    }
}

impl Sessions {
    pub fn new(api: Api, count: usize, seed: u64) -> Self {
        let lines = CODE.iter().flat_map(|code| code.split_inclusive('\n'));
        let mut sessions = Self {
            api,
            random: SmallRng::seed_from_u64(seed),
            // Routers that compare characters take longer for text that isn't ASCII.
            lines: lines.filter(|line| line.is_ascii()).collect(),
            bodies: Vec::new(),
            turns: 0,
        };
        let system = sessions.code(SYSTEM_BYTES);
        let tools = Vec::from_iter((0..TOOLS).map(|number| sessions.tool(number)));
        for _ in 0..count {
            let task = json!({"role": "user", "content": sessions.code(600)});
            let mut body = match api {
                Api::Chat => json!({"max_tokens": 4, "messages": [{"role": "system", "content": system}, task]}),
                Api::Messages => json!({"max_tokens": 4, "system": system, "messages": [task]}),
                Api::Responses => json!({"max_output_tokens": 4, "instructions": system, "input": [task]}),
            };
            body["tools"] = tools.clone().into();
            body["model"] = MODEL.into();
            sessions.bodies.push(body);
        }
        sessions
    }

    /// The next body of each session.
    pub fn next_turn(&mut self) -> Vec<Vec<u8>> {
        self.turns += 1;
        for at in 0..self.bodies.len() {
            let step = self.step();
            if let Some(items) = self.bodies[at][self.api.conversation()].as_array_mut() {
                items.extend(step);
            }
        }
        self.bodies.iter().map(|body| body.to_string().into_bytes()).collect()
    }

    fn tool(&mut self, number: usize) -> Value {
        let name = format!("tool{number}");
        let description = self.code(300);
        let property = |at| {
            (
                format!("arg{at}"),
                json!({"type": "string", "description": self.code(40)}),
            )
        };
        let schema =
            json!({"type": "object", "required": ["arg0"], "properties": Value::from_iter((0..4).map(property))});
        match self.api {
            Api::Chat => {
                json!({"type": "function", "function": {"name": name, "description": description, "parameters": schema}})
            }
            Api::Messages => json!({"name": name, "description": description, "input_schema": schema}),
            Api::Responses => {
                json!({"type": "function", "name": name, "description": description, "parameters": schema})
            }
        }
    }

    /// The items for a call of a tool and its result.
    fn step(&mut self) -> Vec<Value> {
        let id = format!("c{}", self.turns);
        let said = self.code(100);
        let input = json!({"arg0": self.code(60)});
        let result_bytes = self.random.random_range(RESULT_BYTES);
        let result = self.code(result_bytes);
        match self.api {
            Api::Chat => vec![
                json!({"role": "assistant", "content": said, "tool_calls": [
                    {"id": id, "type": "function", "function": {"name": "tool1", "arguments": input.to_string()}}]}),
                json!({"role": "tool", "tool_call_id": id, "content": result}),
            ],
            Api::Messages => vec![
                json!({"role": "assistant", "content": [
                    {"type": "text", "text": said}, {"type": "tool_use", "id": id, "name": "tool1", "input": input}]}),
                json!({"role": "user", "content": [{"type": "tool_result", "tool_use_id": id, "content": result}]}),
            ],
            Api::Responses => vec![
                json!({"role": "assistant", "content": said}),
                json!({"type": "function_call", "call_id": id, "name": "tool1", "arguments": input.to_string()}),
                json!({"type": "function_call_output", "call_id": id, "output": result}),
            ],
        }
    }

    /// Whole lines, with at least `bytes`.
    fn code(&mut self, bytes: usize) -> String {
        let mut text = String::new();
        while text.len() < bytes
            && let Some(line) = self.lines.choose(&mut self.random)
        {
            text.push_str(line);
        }
        text
    }
}
