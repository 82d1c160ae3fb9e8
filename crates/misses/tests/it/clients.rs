//! Clients that send conversations turn by turn, soundly or with one kind of change.

use cairn_misses::Cause;
use cairn_numbers::SplitMix;
use serde_json::{Value, json};

use crate::fleet::Template;

/// What a user or a tool said, and the model's answer.
#[derive(Clone)]
pub struct Step {
    pub input: String,
    pub answer: String,
    /// Whether the answer calls a tool, whose result is the next input.
    pub calls: bool,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Client {
    Sound,
    /// Sends some requests twice.
    Retries,
    /// Sends some requests with another last message first.
    Edits,
    /// Goes back some turns now and then.
    Rewinds,
    /// Puts documents into the last message, and leaves them out of the history.
    RagInLastMessage,
    /// Single turns, with documents between two instructions of the system prompt.
    RagInSystem,
    /// Single turns, with a table of numbers as the system prompt.
    Tables,
    /// Single turns after three of twelve examples.
    Examples,
    /// Moves `cache_control`, and writes the last text as a part.
    CacheMarks,
    /// Three applications with their own system prompts.
    Applications,
    Timestamp,
    IdAtTheEnd,
    /// A part of the system prompt changes in every third turn.
    Memory,
    DocumentsInSystem,
    SingleTurnsWithTime,
    SingleTurnsWithName,
    ShuffledTools,
    ShuffledKeys,
    AddedTools,
    ShuffledArguments,
    SlidingWindow,
    ClearedResults,
    StrippedReasoning,
    TimeInFirstMessage,
    Salts,
    Efforts,
    TemplateDropsReasoning,
    LaterSystemMessages,
}

use Client::*;

pub const SOUND: [Client; 10] = [
    Sound,
    Retries,
    Edits,
    Rewinds,
    RagInLastMessage,
    RagInSystem,
    Tables,
    Examples,
    CacheMarks,
    Applications,
];

pub const CHANGING: [(Client, Cause); 18] = [
    (Timestamp, Cause::SystemPrompt),
    (IdAtTheEnd, Cause::SystemPrompt),
    (Memory, Cause::SystemPrompt),
    (DocumentsInSystem, Cause::SystemPrompt),
    (SingleTurnsWithTime, Cause::SystemPrompt),
    (SingleTurnsWithName, Cause::SystemPrompt),
    (ShuffledTools, Cause::ToolsOrder),
    (ShuffledKeys, Cause::ToolsOrder),
    (AddedTools, Cause::Tools),
    (ShuffledArguments, Cause::History),
    (SlidingWindow, Cause::History),
    (ClearedResults, Cause::History),
    (StrippedReasoning, Cause::History),
    (TimeInFirstMessage, Cause::History),
    (Salts, Cause::Settings),
    (Efforts, Cause::Settings),
    (TemplateDropsReasoning, Cause::Template),
    (LaterSystemMessages, Cause::Template),
];

pub fn say(role: &str, text: &str) -> Value {
    json!({"role": role, "content": text})
}

/// The texts and the form of one application's requests.
pub struct Application<'a> {
    /// Supplies system prompts, tools, documents and reasoning.
    pub corpus: &'a str,
    /// Without tools, chats have only roles and texts.
    pub has_tools: bool,
    pub has_tools_first: bool,
}

/// One turn of a conversation.
#[derive(Clone, Copy)]
pub struct Turn<'a> {
    pub conversation: usize,
    /// Ends with the step whose answer is requested.
    pub steps: &'a [Step],
}

impl Client {
    pub fn needs_tools(self) -> bool {
        matches!(
            self,
            ShuffledTools | ShuffledKeys | AddedTools | ShuffledArguments | ClearedResults | TemplateDropsReasoning
        )
    }
}

impl Application<'_> {
    pub fn template(&self, client: Client) -> Template {
        Template {
            has_tools_first: self.has_tools_first,
            drops_reasoning: client == TemplateDropsReasoning,
            moves_system: client == LaterSystemMessages,
        }
    }

    fn passage(&self, number: usize, bytes: usize) -> &str {
        &self.corpus[SplitMix(number as u64).index(self.corpus.len() - bytes)..][..bytes]
    }

    fn tool(&self, number: usize) -> Value {
        let field = |n: usize| json!({"type": "string", "description": self.passage(100 * number + n, 40)});
        let fields = json!({"id": field(1), "date": field(2), "note": field(3)});
        json!({"type": "function", "function": {"name": format!("tool_{number}"), "description": self.passage(number, 200),
            "parameters": {"type": "object", "properties": fields}}})
    }

    /// The request that a client without its change would send.
    pub fn sound_body(&self, client: Client, turn: Turn<'_>) -> Value {
        let application = if client == Applications {
            turn.conversation % 3
        } else {
            0
        };
        let mut messages = vec![say("system", self.passage(50 + application, 5_000))];
        let is_single = matches!(
            client,
            RagInSystem | Tables | Examples | SingleTurnsWithTime | SingleTurnsWithName
        );
        let steps = &turn.steps[if is_single { turn.steps.len() - 1 } else { 0 }..];
        let mut call = None;
        for (at, step) in steps.iter().enumerate() {
            messages.push(match call.take() {
                Some(id) => json!({"role": "tool", "tool_call_id": id, "content": step.input}),
                None => say("user", &step.input),
            });
            if client == LaterSystemMessages {
                messages.push(say("system", &format!("Reminder {at} of {}.", turn.conversation)));
            }
            if at + 1 == steps.len() {
                break;
            }
            let number = 1_000 * (turn.conversation + 1) + at;
            let mut answer = say("assistant", &step.answer);
            if step.calls && self.has_tools {
                // The ids are only unique within a conversation.
                let id = format!("call_{at}");
                let arguments = json!({"id": number, "note": self.passage(number, 30)}).to_string();
                answer["tool_calls"] = json!([{"id": id, "function": {"name": "tool_1", "arguments": arguments}}]);
                call = Some(id);
            }
            if matches!(client, StrippedReasoning | TemplateDropsReasoning) {
                answer["reasoning_content"] = json!(self.passage(number, 600));
            }
            messages.push(answer);
        }
        let mut body = json!({"messages": messages});
        if self.has_tools {
            body["tools"] = (0..8).map(|number| self.tool(number)).collect();
        }
        body
    }

    /// The requests of a turn, in order.
    pub fn bodies(&self, client: Client, turn: Turn<'_>, random: &mut SplitMix) -> Vec<Value> {
        let mut body = self.sound_body(client, turn);
        let mut first = None;
        match client {
            Retries if random.happens(30) => first = Some(body.clone()),
            Edits | Rewinds if random.happens(30) => {
                let kept = if client == Edits {
                    turn.steps.len()
                } else {
                    1 + random.index(turn.steps.len())
                };
                let mut steps = turn.steps[..kept].to_vec();
                steps[kept - 1].input = self.passage(random.index(1 << 30), 300).to_owned();
                first = Some(self.sound_body(client, Turn { steps: &steps, ..turn }));
            }
            ShuffledTools => shuffle(body["tools"].as_array_mut().unwrap(), random),
            ShuffledKeys => {
                for tool in body["tools"].as_array_mut().unwrap() {
                    shuffle_keys(&mut tool["function"]["parameters"]["properties"], random);
                }
            }
            AddedTools => {
                let added = (0..turn.steps.len() / 3).map(|n| self.tool(100 * (turn.conversation + 1) + n));
                body["tools"].as_array_mut().unwrap().extend(added);
            }
            Salts => body["cache_salt"] = json!(random.draw().to_string()),
            Efforts => body["reasoning_effort"] = json!(if turn.steps.len() > 4 { "high" } else { "low" }),
            _ => {
                let messages = body["messages"].as_array_mut().unwrap();
                if let Some(system) =
                    self.changed_system(client, turn, messages[0]["content"].as_str().unwrap(), random)
                {
                    messages[0]["content"] = json!(system);
                }
                self.change_history(client, messages, random);
            }
        }
        first.into_iter().chain([body]).collect()
    }

    /// Three documents of a collection of thirty.
    fn documents(&self, random: &mut SplitMix) -> String {
        (0..3).map(|_| self.passage(500 + random.index(30), 1_000)).collect()
    }

    fn changed_system(&self, client: Client, turn: Turn<'_>, system: &str, random: &mut SplitMix) -> Option<String> {
        let number = random.range(1 << 40, 1 << 41);
        Some(match client {
            Timestamp | SingleTurnsWithTime => format!("Time: {number}\n{system}"),
            IdAtTheEnd => format!("{system}\nRequest {number:x}"),
            SingleTurnsWithName => format!(
                "The user is {}.\n{system}",
                self.passage(number as usize, 5 + random.index(9))
            ),
            Memory => {
                let version = 100 * turn.conversation + turn.steps.len() / 3;
                format!(
                    "{}{}{}",
                    &system[..1_500],
                    self.passage(version, 200 + version % 7),
                    &system[1_500..]
                )
            }
            DocumentsInSystem => format!("{system}{}", self.passage(number as usize, 2_000 + random.index(1_000))),
            RagInSystem => format!("{}{}{}", &system[..800], self.documents(random), &system[800..1_400]),
            Tables => (0..200)
                .map(|row| format!("{row} | {}\n", random.range(1_000, 9_999)))
                .collect(),
            _ => return None,
        })
    }

    fn change_history(&self, client: Client, messages: &mut Vec<Value>, random: &mut SplitMix) {
        let last = messages.len() - 1;
        let prefixed = |prefix: String, message: &Value| json!(prefix + message["content"].as_str().unwrap());
        match client {
            RagInLastMessage if messages[last]["role"] == "user" => {
                messages[last]["content"] = prefixed(self.documents(random), &messages[last]);
            }
            TimeInFirstMessage => messages[1]["content"] = prefixed(random.draw().to_string(), &messages[1]),
            CacheMarks => {
                let text = messages[last]["content"].take();
                messages[last]["content"] =
                    json!([{"type": "text", "text": text, "cache_control": {"type": "ephemeral"}}]);
            }
            Examples => {
                for _ in 0..3 {
                    let number = 700 + random.index(12);
                    let example = [
                        say("user", self.passage(number, 600)),
                        say("assistant", self.passage(number + 20, 300)),
                    ];
                    messages.splice(1..1, example);
                }
            }
            SlidingWindow => drop(messages.drain(1..last.saturating_sub(8).max(1))),
            ClearedResults => {
                for result in messages
                    .iter_mut()
                    .filter(|message| message["role"] == "tool")
                    .rev()
                    .skip(2)
                {
                    result["content"] = json!("[cleared]");
                }
            }
            StrippedReasoning => {
                for answer in messages
                    .iter_mut()
                    .filter(|message| message["role"] == "assistant")
                    .rev()
                    .skip(2)
                {
                    answer["reasoning_content"] = Value::Null;
                }
            }
            ShuffledArguments => {
                let all = messages
                    .iter_mut()
                    .filter_map(|m| m.pointer_mut("/tool_calls/0/function/arguments"));
                for arguments in all {
                    let mut parsed = serde_json::from_str(arguments.as_str().unwrap()).unwrap();
                    shuffle_keys(&mut parsed, random);
                    *arguments = json!(parsed.to_string());
                }
            }
            _ => {}
        }
    }
}

fn shuffle<T>(items: &mut [T], random: &mut SplitMix) {
    for at in 1..items.len() {
        items.swap(at, random.index(at + 1));
    }
}

fn shuffle_keys(object: &mut Value, random: &mut SplitMix) {
    let mut members = Vec::from_iter(std::mem::take(object.as_object_mut().unwrap()));
    shuffle(&mut members, random);
    *object = Value::Object(members.into_iter().collect());
}
