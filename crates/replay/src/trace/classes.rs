//! The priority classes that a trace names.

use std::str::FromStr;

use super::reading::Reading;
use super::{Recorded, Row, Trace, number};

/// Most classes of a trace. A field with more values means something else.
const CLASSES_MAX: usize = 32;
const LETTERS_MAX: usize = 40;
const DEFAULT_NAME: &str = "default";
/// OpenAI's service tiers, and the usual names of classes.
const KNOWN_PRIORITIES: [(&str, i32); 7] = [
    ("flex", -1),
    ("batch", -1),
    (DEFAULT_NAME, 0),
    ("standard", 0),
    ("scale", 0),
    ("priority", 1),
    ("interactive", 1),
];

/// A priority class of a trace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TraceClass {
    /// The name, or the priority as text.
    pub name: String,
    /// Higher numbers go first.
    pub priority: i32,
    /// Whether the requests only fill spare capacity, so that SLOs don't judge them. Such a class has a negative
    /// priority and no SLO of its own, in a trace that also has other requests.
    pub is_background: bool,
}

impl Default for TraceClass {
    fn default() -> Self {
        Self {
            name: DEFAULT_NAME.to_owned(),
            priority: 0,
            is_background: false,
        }
    }
}

/// `NAME=NUMBER`: the priority of a class that a trace names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClassPriority {
    name: String,
    priority: i32,
}

impl FromStr for ClassPriority {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, number) = text.rsplit_once('=').unwrap_or_default();
        match whole_number(number) {
            Some(priority) if !name.trim().is_empty() => Ok(Self {
                name: class_name(name),
                priority,
            }),
            Some(_) | None => Err("write NAME=NUMBER, such as evals=-1; higher numbers go first"),
        }
    }
}

/// Spreadsheets write whole numbers with decimals, and with a typographic minus.
fn whole_number(text: &str) -> Option<i32> {
    let text = text.trim().replace('\u{2212}', "-");
    let (whole, decimals) = text.split_once(['.', ',']).unwrap_or((&text, ""));
    let is_whole = decimals.bytes().all(|digit| digit == b'0');
    if is_whole { whole.parse().ok() } else { None }
}

/// The same name for each spelling of a class.
fn class_name(value: &str) -> String {
    let value = value.trim();
    match whole_number(value) {
        Some(0) => DEFAULT_NAME.to_owned(),
        Some(priority) => priority.to_string(),
        None if number::is_missing(value) || value.eq_ignore_ascii_case("auto") => DEFAULT_NAME.to_owned(),
        None => {
            let letters = value.chars().filter(|letter| !letter.is_control());
            letters.flat_map(char::to_lowercase).take(LETTERS_MAX).collect()
        }
    }
}

impl Reading<'_> {
    /// The position of the class that a field's `value` names. An empty value is the default class.
    pub(super) fn class(&mut self, value: &str) -> u8 {
        if value.is_empty() && self.options.classes.is_empty() {
            return 0;
        }
        let name = class_name(value);
        let priority = self.priority(&name).unwrap_or(0);
        self.add_class(TraceClass {
            name,
            priority,
            is_background: priority < 0,
        })
    }

    fn priority(&self, name: &str) -> Option<i32> {
        let given = self.options.classes.iter().rfind(|given| given.name == name);
        let known = KNOWN_PRIORITIES.iter().find(|(known, _)| *known == name);
        (given.map(|given| given.priority))
            .or(whole_number(name))
            .or(known.map(|(_, priority)| *priority))
    }

    /// Notes on the classes that have no priority, and on the user's priorities that have no class.
    pub(super) fn class_notes(&self) -> impl Iterator<Item = String> {
        let classes = &self.builder.classes;
        let unknown = (classes.iter().filter(|class| class.priority == 0))
            .map(|class| class.name.as_str())
            .filter(|name| self.priority(name).is_none());
        let unused = (self.options.classes.iter())
            .map(|given| given.name.as_str())
            .filter(|name| classes.iter().all(|class| class.name != *name));
        let notes = [
            (
                "classes of unknown priority count as 0; set each with --class NAME=NUMBER",
                Vec::from_iter(unknown),
            ),
            (
                "--class names classes that no request has; check the spelling, or add --field class=NAME",
                Vec::from_iter(unused),
            ),
        ];
        let notes = notes.into_iter().filter(|(_, names)| !names.is_empty());
        notes.map(|(note, names)| format!("{note} ({})", names.join(", ")))
    }

    /// The position of a recorded request's class.
    pub(super) fn recorded_class(&mut self, recorded: &Recorded) -> u8 {
        let has_own_slo = recorded.target_ttft_ms.max(recorded.target_tpot_ms) > Some(0);
        let name = class_name(&recorded.class.to_string());
        self.add_class(TraceClass {
            name: if recorded.class < 0 && has_own_slo {
                format!("{name} with SLO")
            } else {
                name
            },
            priority: recorded.class,
            is_background: recorded.class < 0 && !has_own_slo,
        })
    }

    fn add_class(&mut self, class: TraceClass) -> u8 {
        let classes = &mut self.builder.classes;
        if let Some(at) = classes.iter().position(|known| *known == class) {
            return at as u8;
        }
        if classes.len() == CLASSES_MAX {
            self.note(
                "the trace has over 32 classes; the further ones count as the default class",
                || class.name,
            );
            return 0;
        }
        classes.push(class);
        (classes.len() - 1) as u8
    }
}

impl Trace {
    /// The priority class of a row.
    #[must_use]
    pub fn class(&self, row: &Row) -> &TraceClass {
        &self.classes[usize::from(row.class)]
    }

    /// A job that has the fleet to itself is judged like any other traffic.
    pub(super) fn judge_lone_background(&mut self) {
        if self.rows.iter().all(|row| self.class(row).is_background) {
            self.classes.iter_mut().for_each(|class| class.is_background = false);
        }
    }
}
