//! The requests of a trace, scaled in length and time. Bodies are made when sent.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use bytes::Bytes;
use cairn_fleet::engine_model::Micros;
use cairn_replay::Conversations;
use cairn_replay::trace::Trace;

use crate::live::text::{self, Words};

/// Most tenants; each is a column of the report.
const TENANTS_MAX: usize = 16;

/// The endpoints to which requests go.
pub const CHAT: &str = "/v1/chat/completions";
pub const COMPLETIONS: &str = "/v1/completions";

/// A trace, and how it is sent.
pub struct Traffic {
    /// The trace, with the recorded times and lengths.
    pub trace: Arc<Trace>,
    pub conversations: Conversations,
    pub path: &'static str,
    /// Makes the body of a row.
    body: Box<dyn Fn(usize) -> Bytes + Send + Sync>,
    /// Times and outputs are this many times shorter than recorded.
    speed: f64,
    /// Prompts are this many times as long as recorded.
    factor: f64,
    /// Whether each session is a tenant.
    has_tenants: bool,
}

impl Traffic {
    /// A trace with unchanged times.
    pub fn new(trace: Arc<Trace>, path: &'static str, body: impl Fn(usize) -> Bytes + Send + Sync + 'static) -> Self {
        Self {
            conversations: Conversations::of(&trace),
            trace,
            path,
            body: Box::new(body),
            speed: 1.0,
            factor: 1.0,
            has_tenants: false,
        }
    }

    /// Chats at a `speed`. `prompt_tokens` is the mean length of the prompts; `None` keeps the recorded lengths.
    pub fn of_chats(trace: Trace, speed: f64, prompt_tokens: Option<u32>, is_streamed: bool) -> anyhow::Result<Self> {
        let factor = prompt_tokens.map_or(1.0, |tokens| f64::from(tokens) / recorded_mean(&trace));
        let (trace, words) = (Arc::new(trace), Words::embedded()?);
        let source = Arc::clone(&trace);
        let body = move |row| words.chat(&source, row, factor, speed, is_streamed);
        Ok(Self {
            speed,
            factor,
            ..Self::new(trace, CHAT, body)
        })
    }

    /// Makes each session a tenant.
    pub fn use_tenants(&mut self) -> anyhow::Result<()> {
        let (name, sessions) = (&self.trace.name, self.trace.sessions.len());
        if sessions > TENANTS_MAX || self.trace.rows.iter().any(|row| row.session == 0) {
            bail!(
                "--tenants needs a trace whose requests all belong to at most {TENANTS_MAX} sessions; {name} has {sessions}"
            );
        }
        self.has_tenants = true;
        Ok(())
    }

    pub fn prompt_tokens_mean(&self) -> u32 {
        text::scaled(1, recorded_mean(&self.trace) * self.factor)
    }

    /// Prompt and output tokens of the longest request.
    pub fn longest(&self) -> u32 {
        text::longest(&self.trace, self.factor, self.speed)
    }

    pub fn tenants(&self) -> &[String] {
        if self.has_tenants { &self.trace.sessions } else { &[] }
    }

    /// Index of a request's tenant.
    pub fn tenant(&self, row: usize) -> Option<usize> {
        self.has_tenants.then(|| self.trace.rows[row].session as usize - 1)
    }

    pub fn body(&self, row: usize) -> Bytes {
        (self.body)(row)
    }

    /// How long a recorded time takes.
    pub fn time(&self, recorded: Micros) -> Duration {
        Duration::from_micros((recorded.0 as f64 / self.speed) as u64)
    }
}

fn recorded_mean(trace: &Trace) -> f64 {
    trace.prompt_tokens() as f64 / trace.rows.len().max(1) as f64
}
