//! Checks that all times of a trace are of one kind, and names the records that differ.

use std::cmp::Reverse;

use super::clock::Arrival;
use super::error::{TraceError, invalid};

const MISSING: &str = "missing";

/// The kinds of the requests' times, in the order of their first lines.
#[derive(Default)]
pub(super) struct TimeKinds {
    kinds: Vec<Kind>,
    /// The JSON field with the times.
    pub(super) field: Option<String>,
}

struct Kind {
    name: &'static str,
    first_line: usize,
    requests: usize,
}

impl TimeKinds {
    pub(super) fn add(&mut self, line: usize, arrival: Arrival) {
        let name = name_of(arrival);
        match self.kinds.iter_mut().find(|kind| kind.name == name) {
            Some(kind) => kind.requests += 1,
            None => self.kinds.push(Kind {
                name,
                first_line: line,
                requests: 1,
            }),
        }
    }

    /// Whether no request has a time.
    pub(super) fn are_all_missing(&self) -> bool {
        matches!(self.kinds[..], [Kind { name: MISSING, .. }])
    }

    /// Fails if no request so far has such a time.
    pub(super) fn check_next(&self, line: usize, arrival: Arrival) -> Result<(), TraceError> {
        let name = name_of(arrival);
        if self.kinds.is_empty() || self.kinds.iter().any(|kind| kind.name == name) {
            return Ok(());
        }
        let problem = format!("is {name}, unlike the times above it; correct it, or remove the record");
        Err(invalid(line, "time", problem))
    }

    /// Fails for several kinds. The error names the records without a time, or else those of the rarer kind.
    pub(super) fn check(&self) -> Result<(), TraceError> {
        let mut kinds = Vec::from_iter(&self.kinds);
        kinds.sort_by_key(|kind| (kind.name == MISSING, Reverse(kind.requests)));
        let [usual, .., odd] = kinds[..] else {
            return Ok(());
        };

        let remedy = match &self.field {
            Some(field) if odd.name == MISSING => format!("--field time={field} leaves out the records without one"),
            Some(_) | None => "correct the former, or remove their records".to_owned(),
        };
        let problem = format!(
            "is {} in {} of the requests, and {} in {} (first in line {}); {remedy}",
            odd.name, odd.requests, usual.name, usual.requests, usual.first_line
        );
        Err(invalid(odd.first_line, "time", problem))
    }
}

fn name_of(arrival: Arrival) -> &'static str {
    match arrival {
        Arrival::Date(_) => "a date",
        Arrival::Number(_) => "a number",
        Arrival::Unknown | Arrival::NextTurn => MISSING,
    }
}
