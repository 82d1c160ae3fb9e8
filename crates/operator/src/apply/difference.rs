//! Says what a version changes, without a key or a secret.

use std::collections::{BTreeMap, BTreeSet};

use cairn_cli::output::counted;
use cairn_index::{CHANGE_TEXT_BYTES_MAX, Change};
use cairn_router::TenantConfig;
use serde::Deserialize;
use serde_json::Value;

use super::version::Content;

/// One line for each section that is added (`+`), removed (`-`) or changed (`~`).
pub(super) fn between(old: &Content, new: &Content) -> Vec<String> {
    let mut lines = Vec::new();
    let queues = [old, new].map(|content| &content.settings.sections["queue"]);
    lines.extend(line('~', "queue", values(queues[0], queues[1], "")));

    for kind in ["pool", "tenant"] {
        let (before, after) = (by_name(old, kind), by_name(new, kind));
        for key @ (name, _) in BTreeSet::from_iter(before.keys().chain(after.keys())) {
            let (was, is) = (before.get(key).copied(), after.get(key).copied());
            let title = format!("{kind} {name}");
            let Some(is) = is else {
                lines.push(Change::plain(&format!("- {title}")));
                continue;
            };
            let mut parts = values(was.unwrap_or(&Value::Null), is, "");
            parts.extend(match kind {
                "pool" => was.and_then(|was| template(old, was, new, is)).into_iter().collect(),
                _ => keys(old, was, new, is),
            });
            match was {
                Some(_) => lines.extend(line('~', &title, parts)),
                None => lines.push(line('+', &title, parts).unwrap_or_else(|| Change::plain(&format!("+ {title}")))),
            }
        }
    }

    let has_tenants = |content| !by_name(content, "tenant").is_empty();
    match (old.keys.had_tenants, has_tenants(old), has_tenants(new)) {
        (false, _, true) => lines.insert(0, "! from now on, clients need the key of a tenant".to_owned()),
        (_, true, false) => lines.insert(0, "! no tenant is left, so every client gets status 401".to_owned()),
        _ => {}
    }
    if lines.is_empty() && old != new {
        lines.push("~ the order or form of sections".to_owned());
    }
    lines
}

/// The changes as one entry of the history: as many as fit, and the number of the others.
pub(super) fn summary(first: Option<String>, changes: &[String]) -> String {
    const ROOM_FOR_COUNT: usize = 32;
    let mut text = first.unwrap_or_default();
    for (shown, change) in changes.iter().enumerate() {
        let separator = if text.is_empty() { "" } else { "; " };
        if text.len() + change.len() + ROOM_FOR_COUNT > CHANGE_TEXT_BYTES_MAX {
            return format!(
                "{text}{separator}{}",
                counted((changes.len() - shown) as u64, "further change")
            );
        }
        text.extend([separator, change]);
    }
    text
}

fn line(sign: char, title: &str, parts: Vec<String>) -> Option<String> {
    let text = format!("{sign} {title}: {}", parts.join(", "));
    (!parts.is_empty()).then(|| text.replace(char::is_control, " "))
}

/// The sections of a kind. A pool may have several, which are numbered.
fn by_name<'a>(content: &'a Content, kind: &str) -> BTreeMap<(&'a str, usize), &'a Value> {
    let mut all = BTreeMap::new();
    for section in content.settings.sections[kind].as_array().into_iter().flatten() {
        let name = section["name"].as_str().unwrap_or_default();
        let earlier = all.range((name, 0)..=(name, usize::MAX)).count();
        all.insert((name, earlier), section);
    }
    all
}

/// The keys of two tables whose values differ. `path` is that of the tables.
fn values(old: &Value, new: &Value, path: &str) -> Vec<String> {
    let keys = BTreeSet::from_iter(
        [old, new]
            .into_iter()
            .filter_map(Value::as_object)
            .flat_map(|table| table.keys()),
    );
    let mut parts = Vec::new();
    for key in keys
        .into_iter()
        .filter(|key| !path.is_empty() || !["name", "keys"].contains(&key.as_str()))
    {
        let is_table = |value: &Value| value.is_object() || value.is_null();
        match (&old[key], &new[key]) {
            (was, is) if was == is => {}
            (was, is) if is_table(was) && is_table(is) => parts.extend(values(was, is, &format!("{path}{key}."))),
            (Value::Null, is) => parts.push(format!("{path}{key} = {is}")),
            (was, Value::Null) => parts.push(format!("{path}{key} unset (was {was})")),
            (was, is) => parts.push(format!("{path}{key} = {is} (was {was})")),
        }
    }
    parts
}

fn template(old: &Content, was: &Value, new: &Content, is: &Value) -> Option<String> {
    let before = old.settings.templates.get(was["chat_template"].as_str()?)?;
    let after = new.settings.templates.get(is["chat_template"].as_str()?)?;
    (before != after).then(|| "another text of the chat template".to_owned())
}

fn keys(old: &Content, was: Option<&Value>, new: &Content, is: &Value) -> Vec<String> {
    let (old, new, name) = (&old.keys, &new.keys, is["name"].as_str().unwrap_or_default());
    let (added, revoked) = (new.beyond(old, name), old.beyond(new, name));
    let listed = |keys: &[_], section: Option<&Value>, verb: &str| {
        let tenant = section.and_then(|section| TenantConfig::deserialize(section).ok());
        let names = Vec::from_iter(keys.iter().filter_map(|key| Some(tenant.as_ref()?.key_name(key))));
        format!("{} {verb} ({})", counted(keys.len() as u64, "key"), names.join(", "))
    };
    let is_renamed = added.is_empty() && revoked.is_empty() && was.is_some_and(|was| was["keys"] != is["keys"]);
    let parts = [
        (!added.is_empty(), listed(&added, Some(is), "added")),
        (!revoked.is_empty(), listed(&revoked, was, "revoked")),
        (is_renamed, "the same keys, with other names of keys".to_owned()),
        (
            new.count(name) == 0 && (was.is_none() || !revoked.is_empty()),
            "no key, so its clients get status 401".to_owned(),
        ),
        (
            new.secret_differs(old, name),
            "another secret, so its caches start empty".to_owned(),
        ),
    ];
    parts
        .into_iter()
        .filter_map(|(applies, part)| applies.then_some(part))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn content(sections: Value) -> Content {
        let mut content = Content::default();
        content.settings.sections = sections;
        content
    }

    #[test]
    fn lines_name_each_changed_value() {
        let old = content(json!({
            "queue": {"deadline_ms": 5, "classes": {"gold": 1}},
            "pool": [{"name": "gone"}, {"name": "m", "aliases": ["a"]}, {"name": "same", "policy": "kv"}],
        }));
        let new = content(json!({
            "queue": {"classes": {"gold": 2, "name": -1}},
            "pool": [{"name": "same", "policy": "kv"}, {"name": "m", "aliases": ["b"]}, {"name": "new\u{1b}"}],
        }));
        let expected = [
            "~ queue: classes.gold = 2 (was 1), classes.name = -1, deadline_ms unset (was 5)",
            "- pool gone",
            r#"~ pool m: aliases = ["b"] (was ["a"])"#,
            "+ pool new ",
        ];
        assert_eq!(between(&old, &new), expected);
        assert_eq!(between(&new, &new), [""; 0]);
    }

    #[test]
    fn summary_fits_and_counts_the_rest() {
        let changes = vec!["+ tenant a".repeat(10); 10_000];
        let summary = summary(Some("rollback to version 1".into()), &changes);
        assert!(
            summary.len() <= CHANGE_TEXT_BYTES_MAX && summary.ends_with("; 9,996 further changes"),
            "{summary}"
        );
    }
}
