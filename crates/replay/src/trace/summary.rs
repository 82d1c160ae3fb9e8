//! A summary of a trace, in numbers and in words.

use std::fmt;

use cairn_page::grouped;
use serde::{Deserialize, Serialize};

use super::{Trace, TraceModel, UsedFields};

/// The content of a trace. Reports start with this summary, so that users see whether the file was understood.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct TraceSummary {
    /// Name of the trace.
    pub name: String,
    /// Name of the trace's format.
    pub format: String,
    /// Number of requests.
    pub requests: u64,
    /// Seconds from the first request to the last.
    pub duration_s: f64,
    /// Requests per second; 0 if all arrive at once.
    pub rate_rps: f64,
    /// Sum of all prompt tokens.
    pub prompt_tokens: u64,
    /// Share of prompt tokens that repeat the start of an earlier prompt. `None` if the trace doesn't show prefixes.
    pub repeated: Option<f64>,
    /// The assumed unit of numeric times in words, if neither the user nor the file named a unit.
    pub assumed_time_unit: Option<String>,
    /// The meaning given to each field, if the format has named fields.
    #[serde(default)]
    pub fields: Option<UsedFields>,
    /// Assumptions, and requests that were left out.
    pub notes: Vec<String>,
    /// The models that are replayed, largest first; empty if the file names none.
    #[serde(default)]
    pub models: Vec<TraceModel>,
    /// Everything that was guessed or left out, as sentences that belong next to each verdict. The list includes
    /// `notes`.
    #[serde(default)]
    pub doubts: Vec<String>,
}

impl Trace {
    /// Summarises the trace.
    #[must_use]
    pub fn summary(&self) -> TraceSummary {
        let duration_s = self.rows.last().map_or(0.0, |row| row.at.as_seconds());
        let requests = self.rows.len() as u64;
        TraceSummary {
            name: self.name.clone(),
            format: self.origin.format.clone(),
            requests,
            duration_s,
            rate_rps: if duration_s > 0.0 {
                requests as f64 / duration_s
            } else {
                0.0
            },
            prompt_tokens: self.prompt_tokens(),
            repeated: self.origin.prefixes_known.then(|| self.oracle_hit()),
            assumed_time_unit: self.origin.assumed_time_unit.map(|unit| unit.name().to_owned()),
            fields: self.origin.fields.clone(),
            notes: self.origin.notes.clone(),
            models: self.origin.models.clone(),
            doubts: self.doubts(duration_s),
        }
    }

    fn doubts(&self, duration_s: f64) -> Vec<String> {
        let (origin, mut doubts) = (&self.origin, Vec::new());
        if let Some(unit) = origin.assumed_time_unit.filter(|_| origin.time_unit_is_guessed) {
            doubts.push(format!(
"The file doesn't name the unit of its times. They are read as {}, and the replay covers {}. If that is wrong, set --time-unit.",
unit.name(), duration(duration_s)));
        }
        if !origin.prefixes_known {
            doubts.push("The trace doesn't show which prompts share a prefix. Every prompt counts as new, so no gain from caches can appear.".into());
        }
        if let Some(fields) = origin.fields.as_ref().filter(|fields| !fields.unused.is_empty()) {
            doubts.push(format!("These fields aren't used, and may be times or numbers of tokens: {}. Name the right ones with --field.", fields.unused.join(", ")));
        }
        doubts.extend(origin.notes.iter().map(|note| {
            let mut letters = note.chars();
            let first: String = letters.next().into_iter().flat_map(char::to_uppercase).collect();
            format!("{first}{}.", letters.as_str())
        }));
        doubts
    }
}

impl fmt::Display for TraceSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (requests, tokens) = (grouped(self.requests), grouped(self.prompt_tokens));
        write!(f, "{} ({}): {requests} requests ", self.name, self.format)?;
        if self.duration_s > 0.0 {
            write!(
                f,
                "in {}, {} per second",
                duration(self.duration_s),
                rate(self.rate_rps)
            )?;
        } else {
            write!(f, "at one time")?;
        }
        write!(f, "; {tokens} prompt tokens, ")?;
        match self.repeated {
            Some(share) => write!(
                f,
                "{:.1} % of them repeat the start of an earlier prompt",
                share * 100.0
            )?,
            None => write!(
                f,
                "and the trace doesn't show how many of them repeat earlier ones, so every prompt counts as new"
            )?,
        }
        if let Some(unit) = &self.assumed_time_unit {
            write!(f, "; times are assumed to be {unit} (--time-unit changes it)")?;
        }
        if let Some(UsedFields { used, unused, .. }) = &self.fields {
            write!(f, "\nfields: {}", used.join(", "))?;
            if !unused.is_empty() {
                let names = unused.join(", ");
                write!(
                    f,
                    "\nnote: these fields aren't used, and may be times or numbers of tokens: {names}. "
                )?;
                write!(
                    f,
                    "--field names others, as in --field time=NAME or --field prompt-tokens=NAME+NAME"
                )?;
            }
        }
        self.notes.iter().try_for_each(|note| write!(f, "\nnote: {note}"))
    }
}

pub(super) fn duration(seconds: f64) -> String {
    match seconds {
        _ if seconds < 1.0 => format!("{:.0} ms", seconds * 1e3),
        _ if seconds < 120.0 => format!("{seconds:.1} s"),
        _ if seconds < 7_200.0 => format!("{:.1} min", seconds / 60.0),
        _ if seconds < 172_800.0 => format!("{:.1} h", seconds / 3_600.0),
        _ => format!("{:.1} days", seconds / 86_400.0),
    }
}

fn rate(per_second: f64) -> String {
    if per_second < 1.0 {
        format!("{per_second:.3}")
    } else {
        format!("{per_second:.1}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_tells_size_rate_and_repeated_share() {
        let mut summary = TraceSummary {
            name: "a.csv".into(),
            format: "table".into(),
            requests: 12_031,
            duration_s: 3_540.0,
            rate_rps: 3.4,
            prompt_tokens: 1_234_567,
            repeated: Some(0.374),

            notes: vec!["3 requests that failed were left out".into()],
            ..TraceSummary::default()
        };
        assert_eq!(
            summary.to_string(),
            "a.csv (table): 12,031 requests in 59.0 min, 3.4 per second; 1,234,567 prompt tokens, 37.4 % of them repeat \
             the start of an earlier prompt\nnote: 3 requests that failed were left out"
        );
        summary.repeated = None;
        assert!(summary.to_string().contains("doesn't show"));
    }
}
