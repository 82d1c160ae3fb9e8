//! Finds the requests in the results of `vllm bench serve --save-detailed`, which have a list for each field, and recognises
//! results that have only totals.

use serde_json::{Map, Value};

use super::error::{TraceError, invalid};

/// The name of each list, and of its field in a request.
const LISTS: [(&str, &str); 4] = [
    ("input_lens", "input_len"),
    ("output_lens", "output_len"),
    ("start_times", "start_time_s"),
    ("errors", "error"),
];

/// The number of a run's requests and their rate, as vLLM, SGLang, aiperf and LLMPerf name them.
const COUNTS: [&str; 4] = [
    "completed",
    "num_requests",
    "request_count",
    "results_num_completed_requests",
];
const RATES: [&str; 3] = [
    "request_throughput",
    "requests_per_second",
    "results_num_completed_requests_per_min",
];

/// Whether an object has the totals of a benchmark's run. Its settings may look like the lengths of a request.
pub(super) fn is_summary(results: &Map<String, Value>) -> bool {
    let has_any = |names: &[&str]| names.iter().any(|name| results.contains_key(*name));
    has_any(&COUNTS) && has_any(&RATES)
}

/// The error for a file that has nothing but such totals.
pub(super) fn only_summary(line: usize) -> TraceError {
    let problem = "is a benchmark's summary, and has no single requests; run the benchmark with --save-detailed (vLLM) or \
                   --output-details (SGLang), or replay its file with a record for each request";
    invalid(line, "the record", problem)
}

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
