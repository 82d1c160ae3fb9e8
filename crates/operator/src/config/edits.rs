//! Changes single settings in the files of existing hosts. The user's comments and other settings stay.

use super::cluster::{Cluster, Host, Role};
use super::role_files::{AGENT_METRICS_PORT, METRICS_TOKEN, index_url, index_urls, initial_member};

/// A role's file with the index nodes of `now`. `None` if the user has written a list with other nodes than those of
/// `before`, or in another form.
pub fn with_index_nodes(text: &str, role: Role, before: &Cluster, now: &Cluster) -> Option<String> {
    const SECTION: &str = "\n[[initial_members]]";
    let known = || before.index_nodes().chain(now.index_nodes());
    if role == Role::Index {
        let (head, tail) = text.split_at(text.find(SECTION)?);
        let tail = known().fold(tail.to_owned(), |tail, node| tail.replace(&initial_member(node), ""));
        let members: String = now.index_nodes().map(initial_member).collect();
        return (!tail.contains(SECTION)).then(|| format!("{head}{members}{tail}"));
    }
    let line = text
        .lines()
        .find(|line| line.starts_with("index = [") && line.ends_with(']'))?;
    let listed: toml::Table = toml::from_str(line).ok()?;
    let is_known = |url: &toml::Value| known().any(|node| url.as_str() == Some(index_url(node).as_str()));
    let is_generated = listed.get("index")?.as_array()?.iter().all(is_known);
    is_generated.then(|| replace_line(text, line, &format!("index = {}", index_urls(now))))
}

/// A role's file with the metrics token, and with an agent's metrics port on the host's address. `None` if the file is
/// invalid or lacks the line `[security]`.
pub fn with_monitoring(text: &str, host: &Host) -> Option<String> {
    let has_token = |text: &str| {
        let table: toml::Table = toml::from_str(text).unwrap_or_default();
        table
            .get("security")
            .is_some_and(|section| section.get("metrics_token_file").is_some())
    };
    let open = format!("listen = \"{}\"", host.address.listen(AGENT_METRICS_PORT));
    let text = replace_line(text, &format!("listen = \"127.0.0.1:{AGENT_METRICS_PORT}\""), &open);
    if has_token(&text) {
        return Some(text);
    }
    let section = format!("[security]\nmetrics_token_file = \"/etc/cairn/{METRICS_TOKEN}\"");
    Some(replace_line(&text, "[security]", &section)).filter(|text| has_token(text))
}

/// Replaces the start of each line that starts with `old`.
fn replace_line(text: &str, old: &str, new: &str) -> String {
    let replace = |line: &str| {
        line.strip_prefix(old)
            .map_or_else(|| line.to_owned(), |rest| [new, rest].concat())
    };
    text.split_inclusive('\n').map(replace).collect()
}
