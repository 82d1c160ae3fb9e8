//! The drains whose engine has no worker now.

use cairn_cli::output;
use cairn_proto::v1::AbsentDrain;
use serde_json::{Value, json};

use super::known;
use crate::history::time;

pub(super) fn to_json(drains: &[AbsentDrain]) -> Value {
    let row = |drain: &AbsentDrain| {
        json!({"engine_url": drain.engine_url, "host": known(&drain.host), "author": known(&drain.author),
            "time": since(drain)})
    };
    drains.iter().map(row).collect()
}

pub(super) fn print(drains: &[AbsentDrain]) {
    if drains.is_empty() {
        return;
    }
    let head = ["ABSENT ENGINE", "HOST", "DRAINING SINCE", "AUTHOR"];
    let mut rows = vec![head.map(String::from).to_vec()];
    rows.extend(drains.iter().map(|drain| {
        vec![
            drain.engine_url.clone(),
            known(&drain.host).unwrap_or("-").to_owned(),
            since(drain).unwrap_or_else(|| "-".to_owned()),
            known(&drain.author).unwrap_or("-").to_owned(),
        ]
    }));
    output::line("");
    output::table(&rows);
    output::line("An absent engine still drains when it returns. `cairn drain ENGINE --undo` ends its drain.");
}

/// A drain that began at a lower feature level has no time.
fn since(drain: &AbsentDrain) -> Option<String> {
    (drain.at_ms > 0).then(|| time(drain.at_ms))
}
