//! Finds the records that belong to one request, such as the lines that Claude Code writes for each content block of a response.
//!
//! Only an id that a server has issued proves that. Other ids also repeat in retries, or count from 0 in each run of a benchmark,
//! and parallel samples share even an issued id. Such a file is an error until `--field request-id` says what its ids mean.

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::Row;
use super::builder::hash_text;
use super::clock::Arrival;
use super::error::{TraceError, invalid};
use super::fields::{member, shortened};
use super::names::{Field, is_record_id, plain, plain_letters};
use super::number;
use super::outcome::Marker;
use super::reading::Reading;
use super::request_log::{known_field, meaning_of, text_of};

/// The value of `--field request-id` with which each record is a request.
const NO_ID: &str = "none";
/// The starts of the ids that the APIs of OpenAI, Anthropic, vLLM and OpenRouter give to one call.
const ISSUED_PREFIXES: [&str; 6] = ["chatcmpl-", "cmpl-", "resp_", "msg_", "req_", "gen-"];
/// The starts of the ids of responses that can't have parallel samples.
const SINGLE_OUTPUT_PREFIXES: [&str; 2] = ["msg_", "resp_"];
/// The `target` of a router's access log. The log has one line for each request, and clients choose the ids.
pub(super) const ACCESS_LOG: &str = "cairn_router::access";
/// Fewest bytes after such a start. Shorter ids are counters, or come from a mock.
const ISSUED_BYTES_MIN: usize = 16;
/// Depth of the id in `response.body.id`.
const DEPTH_MAX: u32 = 2;
/// Equal requests without ids get a note if they have at least this many different lengths.
const COPIED_LENGTHS_MIN: usize = 10;
/// That note also needs at least one such request in 20.
const COPIED_ONE_IN: usize = 20;

/// The value of a field that may identify a request.
pub(super) struct LoggedId {
    field: String,
    hash: u64,
    is_issued: bool,
    /// Whether this is the own id of a response that has one output.
    has_single_output: bool,
}

/// What one record says about a request.
pub(super) struct Mention {
    pub(super) line: usize,
    pub(super) ids: Vec<LoggedId>,
    pub(super) arrival: Arrival,
    /// Whether the record counts its prompt tokens. Otherwise they are estimated from the text.
    pub(super) has_input: bool,
    pub(super) output: Option<u32>,
}

/// The requests that have ids, and the records that repeat them.
#[derive(Default)]
pub(super) struct Repeats {
    /// The position in `requests` of the last request with each id.
    positions: HashMap<u64, usize>,
    requests: Vec<Identified>,
    /// Hashes of the `type` of the records that have a prompt.
    request_types: HashSet<u64>,
    lengthless: Vec<Lengthless>,
    merged: Option<RepeatCount>,
    doubtful: Option<RepeatCount>,
    /// Records that are about something else than a request.
    others: usize,
    has_named_id: bool,
}

struct Identified {
    row: usize,
    /// The hashes of the field and of the value of each issued id.
    issued: Vec<[u64; 2]>,
    has_input: bool,
    output: Option<u32>,
}

/// A record without a prompt length. Only the whole file shows whether it stands for a request of its own.
struct Lengthless {
    mention: Mention,
    type_hash: Option<u64>,
    reason: &'static str,
}

/// A number of records, with the line and the id field of the first.
struct RepeatCount {
    records: usize,
    line: usize,
    field: String,
}

impl Mention {
    /// A record of which only the ids are known.
    pub(super) fn bare(line: usize, ids: Vec<LoggedId>) -> Self {
        Self {
            line,
            ids,
            arrival: Arrival::Unknown,
            has_input: false,
            output: None,
        }
    }

    /// See [`Identified::issued`].
    fn issued(&self) -> impl Iterator<Item = [u64; 2]> {
        let issued = self.ids.iter().filter(|id| id.is_issued);
        issued.map(|id| [hash_text(0, &id.field), id.hash])
    }
}

impl LoggedId {
    /// `None` for a placeholder, such as `-`.
    fn new(field: String, value: &str) -> Option<Self> {
        let mut rests = ISSUED_PREFIXES.iter().filter_map(|prefix| value.strip_prefix(*prefix));
        let is_issued = rests.any(|rest| rest.len() >= ISSUED_BYTES_MIN);
        let is_own = field
            .rsplit('.')
            .next()
            .is_some_and(|name| plain_letters(name).eq("id".chars()));
        let has_single_output = is_own && SINGLE_OUTPUT_PREFIXES.iter().any(|prefix| value.starts_with(prefix));
        let is_given = !number::is_missing(value) && plain_letters(value).next().is_some();
        is_given.then(|| Self {
            // Counters in two fields have the same values by chance.
            hash: hash_text(if is_issued { 0 } else { hash_text(0, &field) }, value),
            is_issued,
            has_single_output,
            field,
        })
    }
}

impl Identified {
    /// Whether a record has another issued id in one of the request's fields. An id that the two share then names something
    /// else, such as the message that both answer.
    fn contradicts(&self, mention: &Mention) -> bool {
        let differs = |[field, value]: [u64; 2]| self.issued.iter().any(|own| own[0] == field && own[1] != value);
        mention.issued().any(differs)
    }

    /// Whether a record with this id may be a parallel sample of the request.
    fn may_have_sample(&self, mention: &Mention, id: &LoggedId) -> bool {
        let has_output = |output: Option<u32>| output.is_some_and(|tokens| tokens > 0);
        !id.has_single_output && has_output(self.output) && has_output(mention.output)
    }
}

impl RepeatCount {
    fn add(tally: &mut Option<Self>, line: usize, id: &LoggedId) {
        let first = || Self {
            records: 0,
            line,
            field: shortened([id.field.as_str()].into_iter()).concat(),
        };
        tally.get_or_insert_with(first).records += 1;
    }
}

impl Repeats {
    /// Notes the `type` of a JSON record that has a prompt.
    pub(super) fn add_request_type(&mut self, record: &Value) {
        self.request_types.extend(type_hash(record));
    }

    pub(super) fn notes(&self) -> impl Iterator<Item = String> {
        let merged = self.merged.as_ref().map(|RepeatCount { records, line, field }| {
            format!(
                "{records} records repeat the {field} of an earlier one (first in line {line}), and were merged with it; if they \
                 are separate requests, add --field request-id={NO_ID}"
            )
        });
        let others = (self.others > 0).then(|| {
            format!(
                "{} records were left out, because they have no lengths, no request id, and another type than the requests",
                self.others
            )
        });
        [merged, others].into_iter().flatten()
    }
}

/// The note about a trace that seems to have lines twice, as exports do that overlap. `rows` are in order.
pub(super) fn copies_note(rows: &[Row]) -> Option<String> {
    let copies = || {
        rows.windows(2)
            .filter(|pair| pair[0] == pair[1])
            .map(|pair| pair[0].input)
    };
    let lengths = HashSet::<u32>::from_iter(copies());
    let count = copies().count();
    // Benchmarks send requests of a few lengths at the same time.
    (lengths.len() >= COPIED_LENGTHS_MIN && count * COPIED_ONE_IN >= rows.len()).then(|| {
        format!("{count} requests have the same time and lengths as another one; if the file repeats lines, remove the duplicates")
    })
}

fn type_hash(record: &Value) -> Option<u64> {
    Some(hash_text(0, record.get("type")?.as_str()?))
}

impl Reading<'_> {
    /// Whether a column, or a member of a flat record, may identify the request.
    pub(super) fn is_id_field(&mut self, name: &str) -> bool {
        match self.layout.request_id {
            Some(NO_ID) => false,
            Some(named) => plain(named) == plain(name),
            None => matches!(known_field(name, &mut self.names), Some((Field::RequestId, _))),
        }
    }

    /// The id in such a field.
    pub(super) fn logged_id(&mut self, field: &str, value: &str) -> Option<LoggedId> {
        self.repeats.has_named_id = true;
        LoggedId::new(field.to_owned(), value)
    }

    /// The ids in a JSON record.
    pub(super) fn ids_of(&mut self, record: &Value) -> Vec<LoggedId> {
        let mut ids = Vec::new();
        match self.layout.request_id {
            Some(NO_ID) => {}
            Some(named) => ids.extend(member(record, named).and_then(|id| self.logged_id(named, &text_of(id)))),
            None if record["target"] == ACCESS_LOG => {}
            None => self.find_ids(record, "", 0, &mut ids),
        }
        ids
    }

    fn find_ids(&mut self, object: &Value, path: &str, depth: u32, ids: &mut Vec<LoggedId>) {
        for (name, value) in object.as_object().into_iter().flatten() {
            match meaning_of(name, value, &mut self.names) {
                Some((Field::RequestId, _)) if value.is_string() || value.is_number() => {
                    ids.extend(LoggedId::new(format!("{path}{name}"), &text_of(value)));
                }
                Some((Field::Container | Field::Status(Marker::Group), _)) if depth < DEPTH_MAX => {
                    self.find_ids(value, &format!("{path}{name}."), depth + 1, ids);
                }
                _ if depth < DEPTH_MAX && value.is_object() && self.has_named_field_in(&format!("{path}{name}.")) => {
                    self.find_ids(value, &format!("{path}{name}."), depth + 1, ids);
                }
                _ => {}
            }
        }
    }

    /// Whether `--field` names a length inside the object at `path`. That object describes the request, whatever its name.
    fn has_named_field_in(&self, path: &str) -> bool {
        let lengths = self.options.fields.iter().filter(|field| field.means(Field::Input));
        lengths
            .flat_map(|field| &field.names)
            .any(|name| name.starts_with(path))
    }

    /// Adds a request, unless the record belongs to an earlier request.
    pub(super) fn add_once(&mut self, mention: &Mention, row: Row, rank: u64) -> Result<(), TraceError> {
        if let Some(position) = self.earlier(mention, Some(&row)) {
            self.merge(position, mention, Some(&row));
            self.remember(mention, position);
            return Ok(());
        }
        self.add(mention.line, mention.arrival, row, rank)?;
        self.outputs_unknown += usize::from(mention.output.is_none());
        self.outputs_empty += usize::from(mention.output == Some(0));
        if !mention.ids.is_empty() {
            self.repeats.requests.push(Identified {
                row: self.builder.rows.len() - 1,
                issued: Vec::new(),
                has_input: mention.has_input,
                output: mention.output,
            });
            self.remember(mention, self.repeats.requests.len() - 1);
        }
        Ok(())
    }

    /// Counts a record without a prompt length. `record` is absent for the row of a table.
    pub(super) fn leave_lengthless(&mut self, mention: Mention, record: Option<&Value>, reason: &'static str) {
        let type_hash = record.and_then(type_hash);
        if mention.ids.is_empty() && type_hash.is_none() {
            return self.leave_unread(reason);
        }
        self.repeats.lengthless.push(Lengthless {
            mention,
            type_hash,
            reason,
        });
    }

    /// Decides what the records without a prompt length are. Fails if ids repeat for an unknown reason, or if no record has
    /// the field that `--field request-id` names.
    pub(super) fn finish_repeats(&mut self) -> Result<(), TraceError> {
        for record in std::mem::take(&mut self.repeats.lengthless) {
            let types = &self.repeats.request_types;
            let has_other_type = !types.is_empty() && record.type_hash.is_some_and(|hash| !types.contains(&hash));
            let has_request_id = record.mention.ids.iter().any(|id| !is_record_id(&id.field));
            if let Some(position) = self.earlier(&record.mention, None) {
                self.merge(position, &record.mention, None);
            } else if has_other_type && !has_request_id && !self.repeats.requests.is_empty() {
                self.repeats.others += 1;
            } else {
                self.leave_unread(record.reason);
            }
        }

        if let Some(RepeatCount { records, line, field }) = &self.repeats.doubtful {
            let problem = format!(
                "has {records} records that repeat the {field} of an earlier one (first in line {line}). If they are separate \
                 requests, such as parallel samples or retries, add --field request-id={NO_ID}. To merge the records of each id, \
                 add --field request-id={}",
                field.replace(' ', "_")
            );
            return Err(invalid(0, "the file", problem));
        }
        match self.layout.request_id {
            Some(name) if name != NO_ID && !self.repeats.has_named_id && !self.builder.rows.is_empty() => {
                let problem = format!("has no field {name:?}, which --field request-id names; correct the name");
                Err(invalid(0, "the file", problem))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn remember(&mut self, mention: &Mention, position: usize) {
        let ids = mention.ids.iter();
        self.repeats.positions.extend(ids.map(|id| (id.hash, position)));
        let known = &mut self.repeats.requests[position].issued;
        for id in mention.issued() {
            if !known.contains(&id) {
                known.push(id);
            }
        }
    }

    /// The position of the request that a record certainly belongs to. Counts the record if it repeats an id.
    fn earlier(&mut self, mention: &Mention, row: Option<&Row>) -> Option<usize> {
        let mut doubtful = None;
        for id in &mention.ids {
            let Some(&position) = self.repeats.positions.get(&id.hash) else {
                continue;
            };
            let request = &self.repeats.requests[position];
            let input = self.builder.rows[request.row].input;
            // An estimate never equals the count.
            let has_same_prompt = row.is_none_or(|row| row.input == input || mention.has_input != request.has_input);
            if self.layout.request_id.is_none() && request.contradicts(mention) {
                continue;
            }

            let is_proven = id.is_issued && has_same_prompt && !request.may_have_sample(mention, id);
            if self.layout.request_id.is_some() || is_proven {
                RepeatCount::add(&mut self.repeats.merged, mention.line, id);
                return Some(position);
            }
            if id.is_issued || has_same_prompt {
                doubtful.get_or_insert(id);
            }
        }
        RepeatCount::add(&mut self.repeats.doubtful, mention.line, doubtful?);
        None
    }

    /// Gives a request the earliest time and the greatest lengths of its records, so that their order doesn't matter.
    fn merge(&mut self, position: usize, mention: &Mention, other: Option<&Row>) {
        let request = &mut self.repeats.requests[position];
        let row = &mut self.builder.rows[request.row];
        self.clock.keep_earlier(request.row, &mut row.at, mention.arrival);
        if let Some(output) = mention.output.filter(|output| Some(*output) > request.output) {
            self.outputs_unknown -= usize::from(request.output.is_none());
            self.outputs_empty -= usize::from(request.output == Some(0));
            self.outputs_empty += usize::from(output == 0);
            request.output = Some(output);
            row.output = output.max(1);
        }
        let Some(other) = other else { return };
        (request.has_input, row.input) = (request.has_input, row.input).max((mention.has_input, other.input));
        if row.last == 0 {
            row.last = other.last;
        }
        if row.session == 0 {
            row.session = other.session;
        }
    }
}
