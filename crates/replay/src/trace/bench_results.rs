//! Finds the requests in the results of `vllm bench serve --save-detailed`, which have a list for each field.

use serde_json::{Map, Value};

/// The name of each list, and of its field in a request.
const LISTS: [(&str, &str); 4] = [
    ("input_lens", "input_len"),
    ("output_lens", "output_len"),
    ("start_times", "start_time_s"),
    ("errors", "error"),
];

/// A record for each request; `None` if the object is something else.
pub(super) fn records(results: &Map<String, Value>) -> Option<impl Iterator<Item = Value>> {
    let count = results.get("input_lens")?.as_array()?.len();
    let outputs = results.get("output_lens")?.as_array()?;
    Some((0..count).map(move |at| {
        let field = |(list, name): &(&str, &str)| Some(((*name).to_owned(), results.get(*list)?.get(at)?.clone()));
        let mut record: Map<String, Value> = LISTS.iter().filter_map(field).collect();
        // The error is empty if the server has named no reason, but a failure always has the length 0.
        let has_failed = outputs.get(at).is_some_and(|length| length == 0);
        record.insert("failed".into(), has_failed.into());
        Value::Object(record)
    }))
}
