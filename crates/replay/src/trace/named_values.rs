//! The values that `--field` names in JSON records. Single records may lack a field, as failed requests do. A name that no record has is
//! an error.

use std::collections::BTreeSet;

use serde_json::Value;

use super::error::{TraceError, invalid};
use super::fields::{NamedField, member, names_in};
use super::names::Field;
use super::number;
use super::request_log::text_of;
use super::separators::Separators;

/// Which names the file has.
#[derive(Default)]
pub(super) struct NamedValues {
    found: BTreeSet<String>,
    /// The line and the fields of a record that lacked a name, and whether the record was an ordinary request.
    example: Option<(usize, String, bool)>,
}

impl NamedValues {
    /// The values of each field; none where the record lacks an optional field. `None` if the record lacks a time or a
    /// length.
    pub(super) fn of<'v>(
        &mut self,
        line: usize,
        record: &'v Value,
        named: &[NamedField],
        is_ordinary: bool,
    ) -> Option<Vec<Vec<&'v Value>>> {
        let (mut all, mut is_usable) = (Vec::new(), true);
        for NamedField { field, names } in named {
            let mut values = Vec::new();
            for name in names {
                if let Some(value) = member(record, name) {
                    self.mark_found(name);
                    values.push(value);
                } else if self.example.as_ref().is_none_or(|(.., was)| is_ordinary && !was) {
                    self.example = Some((line, names_in(record), is_ordinary));
                }
            }
            is_usable &= match field {
                Field::Time(_) => values.iter().any(|time| !time.is_null()),
                Field::Input | Field::Output => !values.is_empty(),
                _ => true,
            };
            all.push(values);
        }
        is_usable.then_some(all)
    }

    pub(super) fn mark_found(&mut self, name: &str) {
        if !self.found.contains(name) {
            self.found.insert(name.to_owned());
        }
    }

    /// Fails for a name that no record had.
    pub(super) fn check(&self, named: &[NamedField]) -> Result<(), TraceError> {
        let mut names = named.iter().flat_map(|field| &field.names);
        match (&self.example, names.find(|name| !self.found.contains(*name))) {
            (Some((line, own, _)), Some(name)) => Err(invalid(
                *line,
                "the record",
                format!("has no field {name:?}, which --field names, and neither has another; it has {own}"),
            )),
            _ => Ok(()),
        }
    }
}

/// The sum of several numbers of tokens, or the body of a chat; `None` if the value can be used unchanged.
pub(super) fn combined(
    line: usize,
    field: Field,
    values: &[&Value],
    separators: &mut Separators,
) -> Result<Option<Value>, TraceError> {
    match (field, values) {
        (_, []) => Ok(Some(Value::Null)),
        (Field::Messages, [value]) => {
            let messages = match value {
                Value::String(text) => serde_json::from_str(text).ok().filter(Value::is_array),
                value => (value.is_array() || value.is_null()).then(|| (*value).clone()),
            };
            let problem = "is no list; name the field with the messages, or use prompt=NAME for a text";
            let messages = messages.ok_or_else(|| invalid(line, "the field of --field messages", problem))?;
            Ok(Some(serde_json::json!({ "messages": messages })))
        }
        (_, [_]) => Ok(None),
        (_, values) => {
            let given = values.iter().filter(|value| !number::is_missing(&text_of(value)));
            let sum = given
                .map(|value| separators.count_of(line, value).map(u64::from))
                .sum::<Result<u64, _>>()
                .map_err(|problem| invalid(line, "a part of the tokens", problem))?;
            Ok(Some(sum.into()))
        }
    }
}
