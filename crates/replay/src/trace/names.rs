//! Names of columns and JSON fields in the traces and logs that people have.

use super::clock::TimeUnit;
use super::outcome::Marker;

/// The meaning of a column or field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Field {
    /// Arrival time, with the unit if given in the name.
    Time(Option<TimeUnit>),
    /// Number of prompt tokens, or the prompt itself.
    Input,
    /// Number of output tokens, or the output itself.
    Output,
    /// Name of the session.
    Session,
    /// Block ids, as in Mooncake traces.
    Ids,
    /// A conversation in OpenAI's format.
    Messages,
    /// The text of a prompt.
    Prompt,
    /// Whether the request succeeded.
    Status(Marker),
    /// Name of the model.
    Model,
    /// Name or number of the priority class.
    Class,
    /// An adapter or a cache salt: only requests with equal values share blocks.
    Salt,
    /// Whether a proxy answered from its own cache, so that no engine got the request.
    ProxyCacheHit,
    /// An id that all records of one request share.
    RequestId,
    /// The list that holds the requests of a document.
    Requests,
    /// An object with more fields.
    Container,
}

/// Known names without spaces and punctuation, best first where a file has several.
const TIMES: [&str; 17] = [
    "arrivedat",
    "timestamp",
    "starttime",
    "arrivaltime",
    "arrivaltimestamp",
    "arrived",
    "requesttime",
    "requesttimestamp",
    "receivedat",
    "startedat",
    "time",
    "ts",
    "datetime",
    "at",
    "createdat",
    "date",
    "created",
];
const INPUTS: [&str; 12] = [
    "contexttokens",
    "requesttokens",
    "inputlength",
    "inputtokens",
    "prompttokens",
    "numprompttokens",
    "numprefilltokens",
    "promptlength",
    "promptlen",
    "inputlen",
    "tokensin",
    "input",
];
const OUTPUTS: [&str; 12] = [
    "generatedtokens",
    "responsetokens",
    "outputlength",
    "outputtokens",
    "completiontokens",
    "numgeneratedtokens",
    "numdecodetokens",
    "completionlength",
    "outputlen",
    "generationtokens",
    "tokensout",
    "output",
];
const SESSIONS: [&str; 6] = [
    "sessionid",
    "session",
    "conversationid",
    "chatid",
    "threadid",
    "promptcachekey",
];
const MODELS: [&str; 8] = [
    "model",
    "modelname",
    "servedmodelname",
    "requestmodel",
    "genairequestmodel",
    "llmmodel",
    "modelgroup",
    "modelid",
];
/// `priority` is missing, because vLLM serves the lower number first, and SGLang the higher.
const CLASSES: [&str; 4] = ["class", "priorityclass", "xcairnclass", "servicetier"];
const SALTS: [&str; 6] = ["cachesalt", "loraname", "lorapath", "loraid", "lora", "adapter"];
const REQUEST_IDS: [&str; 16] = [
    "requestid",
    "reqid",
    "rid",
    "requestuuid",
    "correlationid",
    "xrequestid",
    "messageid",
    "responseid",
    "completionid",
    "generationid",
    "callid",
    "litellmcallid",
    "spanid",
    "genairesponseid",
    "attributesgenairesponseid",
    "id",
];
/// Ids of a single record. They repeat where exports overlap, or where a resumed session copies its history.
const RECORD_IDS: [&str; 5] = ["uuid", "guid", "eventid", "logid", "recordid"];
const CONTAINERS: [&str; 12] = [
    "fields",
    "request",
    "requestbody",
    "response",
    "responsebody",
    "body",
    "usage",
    "kwargs",
    "params",
    "payload",
    "proxyserverrequest",
    "standardloggingobject",
];
const UNITS: [(&str, TimeUnit); 13] = [
    ("milliseconds", TimeUnit::Milliseconds),
    ("millis", TimeUnit::Milliseconds),
    ("ms", TimeUnit::Milliseconds),
    ("microseconds", TimeUnit::Microseconds),
    ("micros", TimeUnit::Microseconds),
    ("us", TimeUnit::Microseconds),
    ("nanoseconds", TimeUnit::Nanoseconds),
    ("nanos", TimeUnit::Nanoseconds),
    ("ns", TimeUnit::Nanoseconds),
    ("seconds", TimeUnit::Seconds),
    ("secs", TimeUnit::Seconds),
    ("sec", TimeUnit::Seconds),
    ("s", TimeUnit::Seconds),
];

/// Returns what a name stands for, and the name's rank among the names for the same thing; 0 is the best.
pub(super) fn field(written: &str) -> Option<(Field, usize)> {
    let name = plain(written);
    let rank = |names: &[&str]| names.iter().position(|known| *known == name);
    let listed = [
        (Field::Time(None), rank(&TIMES)),
        (Field::Input, rank(&INPUTS)),
        (Field::Output, rank(&OUTPUTS)),
        (Field::Session, rank(&SESSIONS)),
        (Field::Container, rank(&CONTAINERS)),
        (Field::Model, rank(&MODELS)),
        (Field::Class, rank(&CLASSES)),
        (Field::Salt, rank(&SALTS)),
        (Field::RequestId, rank(&REQUEST_IDS)),
        (Field::RequestId, rank(&RECORD_IDS)),
        (Field::Ids, rank(&["hashids"])),
        (Field::Messages, rank(&["messages"])),
        (Field::Prompt, rank(&["prompt", "prompttext", "text"])),
        (Field::ProxyCacheHit, rank(&["cachehit"])),
    ];
    if let Some((field, Some(rank))) = listed.into_iter().find(|(_, rank)| rank.is_some()) {
        return Some((field, rank));
    }
    if let Some(marker) = Marker::named(written) {
        return Some((Field::Status(marker), 0));
    }
    UNITS.iter().find_map(|(suffix, unit)| {
        let rank = rank_of_time(name.strip_suffix(suffix)?)?;
        Some((Field::Time(Some(*unit)), rank))
    })
}

/// Whether a field identifies a record, which may be about something else than a request.
pub(super) fn is_record_id(name: &str) -> bool {
    RECORD_IDS.contains(&plain(name).as_str())
}

/// The unit that is the last word of a name, as in `received_ms`.
pub(super) fn unit_in(name: &str) -> Option<TimeUnit> {
    let mut words = name.split(|letter: char| !letter.is_alphanumeric());
    let last = words.rfind(|word| !word.is_empty())?;
    let found = UNITS.iter().find(|(unit, _)| unit.eq_ignore_ascii_case(last));
    found.map(|(_, unit)| *unit)
}

fn rank_of_time(name: &str) -> Option<usize> {
    TIMES.iter().position(|known| *known == name)
}

/// The name in lower case, without spaces and punctuation: `Context Tokens` and `context_tokens` are equal.
pub(super) fn plain(name: &str) -> String {
    plain_letters(name).collect()
}

/// The letters of the [`plain`] name.
pub(super) fn plain_letters(name: &str) -> impl Iterator<Item = char> {
    let letters = name.chars().filter(|letter| letter.is_alphanumeric());
    letters.map(|letter| letter.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_match_in_any_case_and_spacing() {
        for (name, expected) in [
            ("TIMESTAMP", Field::Time(None)),
            (" Context Tokens ", Field::Input),
            ("prompt_tokens", Field::Input),
            ("Response tokens", Field::Output),
            ("Session ID", Field::Session),
            ("timestamp_ms", Field::Time(Some(TimeUnit::Milliseconds))),
            ("Time (s)", Field::Time(Some(TimeUnit::Seconds))),
            ("arrival_time_us", Field::Time(Some(TimeUnit::Microseconds))),
        ] {
            assert_eq!(field(name).map(|(field, _)| field), Some(expected), "{name}");
        }
        assert_eq!(field("Total tokens"), None);
        assert_eq!(field("Elapsed time"), None);
    }
}
