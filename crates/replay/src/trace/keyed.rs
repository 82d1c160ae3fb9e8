//! Finds the records of a log that is one JSON object, with an id or a row number as the key of each record.

use serde_json::{Map, Value};

use super::clock::REQUESTS_MIN;

/// Each row gets a copy of a column's name.
const NAME_BYTES_MAX: usize = 128;

/// Whether the object, or one of its members, has the form of such a log.
pub(super) fn has_records(object: &Map<String, Value>) -> bool {
    holds_records(object) || object.values().filter_map(Value::as_object).any(has_ids)
}

/// The records of an object for which [`has_records`] holds. Members that aren't objects describe the log.
pub(super) fn records(object: Map<String, Value>) -> Vec<Value> {
    if is_by_column(&object) {
        return rows(object);
    }
    let log = match holds_records(&object) {
        true => object,
        false => {
            let logs = objects(object).filter(has_ids);
            logs.max_by_key(Map::len).unwrap_or_default()
        }
    };
    objects(log).map(Value::Object).collect()
}

fn holds_records(object: &Map<String, Value>) -> bool {
    let has_many = object.len() >= REQUESTS_MIN && object.values().all(Value::is_object);
    has_ids(object) || has_many || is_by_column(object)
}

/// Whether most members are objects with a digit in their keys, unlike the fields of one request.
fn has_ids(object: &Map<String, Value>) -> bool {
    let is_record =
        |(key, value): &(&String, &Value)| value.is_object() && key.bytes().any(|byte| byte.is_ascii_digit());
    let records = object.iter().filter(is_record).count();
    records >= 2 && 2 * records > object.len()
}

/// Whether each member is a column with its values by row number, as pandas writes by default.
fn is_by_column(object: &Map<String, Value>) -> bool {
    let is_column = |(name, column): (&String, &Value)| {
        let has_rows = |column: &Map<String, Value>| !column.is_empty() && column.keys().all(|key| is_number(key));
        name.len() <= NAME_BYTES_MAX && !is_number(name) && column.as_object().is_some_and(has_rows)
    };
    object.len() >= 2 && object.iter().all(is_column)
}

fn is_number(key: &str) -> bool {
    key.parse::<u64>().is_ok()
}

fn rows(columns: Map<String, Value>) -> Vec<Value> {
    let mut rows = Map::new();
    for (name, column) in columns {
        let Value::Object(column) = column else { continue };
        for (number, value) in column {
            rows.entry(number).or_insert(Value::Null)[&name] = value;
        }
    }
    rows.into_values().collect()
}

fn objects(object: Map<String, Value>) -> impl Iterator<Item = Map<String, Value>> {
    object.into_values().filter_map(|value| match value {
        Value::Object(inner) => Some(inner),
        _ => None,
    })
}
