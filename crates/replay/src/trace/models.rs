//! The models that a trace names, and the user's choice of model.

use std::cmp::Reverse;
use std::collections::HashMap;

use serde::{Deserialize, Serialize};

use super::error::{TraceError, invalid};

/// Most models in a message, and most letters of each name.
const LISTED_MAX: usize = 12;
const LETTERS_MAX: usize = 120;

/// A model of a trace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TraceModel {
    /// The model's name; empty for requests that name none.
    pub name: String,
    /// Number of the model's requests in the file.
    pub requests: u64,
}

/// Counts the requests of each model.
#[derive(Default)]
pub(super) struct Models {
    chosen: Option<String>,
    all: Vec<TraceModel>,
    positions: HashMap<String, usize>,
    current: usize,
}

impl Models {
    pub(super) fn new(chosen: Option<&str>) -> Self {
        Self {
            chosen: chosen.map(str::to_owned),
            ..Self::default()
        }
    }

    /// Sets the model of the next request. Returns `false`, and counts the request, if the user chose another model.
    pub(super) fn select(&mut self, name: &str) -> bool {
        self.current = self.positions.get(name).copied().unwrap_or(self.all.len());
        if self.current == self.all.len() {
            self.positions.insert(name.to_owned(), self.current);
            self.all.push(TraceModel {
                name: name.to_owned(),
                requests: 0,
            });
        }
        let is_wanted = self.wants(name);
        if !is_wanted {
            self.count();
        }
        is_wanted
    }

    /// Counts a request of the selected model.
    pub(super) fn count(&mut self) {
        if let Some(model) = self.all.get_mut(self.current) {
            model.requests += 1;
        }
    }

    /// Whether the file had no request so far, of any model.
    pub(super) fn is_empty(&self) -> bool {
        self.all.iter().all(|model| model.requests == 0)
    }

    fn wants(&self, name: &str) -> bool {
        self.chosen.as_ref().is_none_or(|chosen| chosen == name)
    }

    /// The models that are replayed, largest first. Adds a note if there are several, or if some were left out.
    pub(super) fn finish(&self, notes: &mut Vec<String>) -> Result<Vec<TraceModel>, TraceError> {
        let mut all: Vec<_> = self.all.iter().filter(|model| model.requests > 0).cloned().collect();
        all.sort_by(|a, b| (Reverse(a.requests), &a.name).cmp(&(Reverse(b.requests), &b.name)));
        let has_names = all.iter().any(|model| !model.name.is_empty());
        let (kept, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|model| self.wants(&model.name));
        if let Some(chosen) = self.chosen.as_ref().filter(|_| kept.is_empty() && !others.is_empty()) {
            let remedy = match has_names {
                true => format!("choose one of {}", listed(&others)),
                false => "the file names no models, so leave the option out, or add --field model=NAME".into(),
            };
            return Err(invalid(
                0,
                "--trace-model",
                format!("is {chosen:?}, which no request has; {remedy}"),
            ));
        }
        if !others.is_empty() {
            notes.push(format!("--trace-model leaves out {}", listed(&others)));
        }
        if kept.len() > 1 {
            notes.push(format!(
                "the file has {} models: {}. They share no cached blocks, but run on the same engines here, as adapters do. \
                 To size the engines of one model, choose it with --trace-model",
                kept.len(),
                listed(&kept)
            ));
        }
        Ok(if has_names { kept } else { Vec::new() })
    }
}

fn listed(models: &[TraceModel]) -> String {
    let named = models.iter().take(LISTED_MAX).map(|model| {
        let name: String = model.name.chars().take(LETTERS_MAX).collect();
        format!("{name:?} ({} requests)", model.requests)
    });
    let more = (models.len() > LISTED_MAX).then(|| format!("and {} more", models.len() - LISTED_MAX));
    named.chain(more).collect::<Vec<_>>().join(", ")
}
