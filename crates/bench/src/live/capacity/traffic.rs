//! The requests of a trace for a measurement of capacity, scaled in length and time. Bodies are made when they are sent.

use std::time::Duration;

use anyhow::bail;
use bytes::Bytes;
use cairn_fleet::engine_model::Micros;
use cairn_replay::Conversations;
use cairn_replay::trace::Trace;

use crate::live::text::{self, Words};

/// Most tenants; each is a column of the report.
const TENANTS_MAX: usize = 16;

/// A trace, and how it is sent.
pub struct Traffic {
    /// With its recorded times and lengths.
    pub trace: Trace,
    pub conversations: Conversations,
    words: Words,
    /// Times and outputs are this many times shorter than recorded.
    speed: f64,
    /// Prompts are this many times as long as recorded.
    factor: f64,
    /// Whether each session is a tenant.
    has_tenants: bool,
    pub is_streamed: bool,
}

impl Traffic {
    /// `prompt_tokens` is the mean length of the prompts, if it isn't the recorded one.
    pub fn new(trace: Trace, speed: f64, prompt_tokens: Option<u32>, has_tenants: bool) -> anyhow::Result<Self> {
        let (name, sessions) = (&trace.name, trace.sessions.len());
        if has_tenants && (sessions > TENANTS_MAX || trace.rows.iter().any(|row| row.session == 0)) {
            bail!(
                "--tenants needs a trace whose requests all belong to at most {TENANTS_MAX} sessions; {name} has {sessions}"
            );
        }
        Ok(Self {
            conversations: Conversations::of(&trace),
            words: Words::embedded()?,
            factor: prompt_tokens.map_or(1.0, |tokens| f64::from(tokens) / recorded_mean(&trace)),
            trace,
            speed,
            has_tenants,
            is_streamed: true,
        })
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
        self.words
            .chat(&self.trace, row, self.factor, self.speed, self.is_streamed)
    }

    /// How long a recorded time takes.
    pub fn time(&self, recorded: Micros) -> Duration {
        Duration::from_micros((recorded.0 as f64 / self.speed) as u64)
    }
}

fn recorded_mean(trace: &Trace) -> f64 {
    trace.prompt_tokens() as f64 / trace.rows.len().max(1) as f64
}
