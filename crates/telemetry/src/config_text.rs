//! The rules for the text of every configuration file: encodings, warnings and errors.

use cairn_net::security::without_byte_order_mark;
use toml::Value;

use crate::ConfigWarning;

/// Similarity from which a known key is suggested for an unknown key (Jaro-Winkler, 0 to 1).
const SIMILAR: f64 = 0.85;

/// The text in a file's bytes. Windows PowerShell writes UTF-16.
///
/// # Errors
/// What is wrong with the encoding, and what to do.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let text = without_byte_order_mark(bytes).ok_or("it isn't valid UTF-16 text; save it as UTF-8")?;
    String::from_utf8(text).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = valid.split(|byte| *byte == b'\n').count();
        format!("line {line} isn't UTF-8 text; save the file as UTF-8")
    })
}

/// The warnings that don't depend on the kind of file. A text that isn't valid TOML has none.
#[must_use]
pub fn warnings(text: &str) -> Vec<ConfigWarning> {
    let mut found = Vec::new();
    if let Ok(table) = toml::from_str(text) {
        home_paths("", &Value::Table(table), &mut found);
    }
    found
}

/// Warns of paths in `value` that begin with `~`. Such paths aren't expanded, because data may be in a directory of
/// that name.
fn home_paths(setting: &str, value: &Value, found: &mut Vec<ConfigWarning>) {
    let is_path = ["_dir", "_file", "tokenizer", "chat_template"]
        .iter()
        .any(|end| setting.ends_with(end));
    match value {
        Value::String(path) if is_path && (path == "~" || path.starts_with("~/")) => {
            let problem = "~ is a directory of that name here, not the home directory";
            found.push(ConfigWarning::new(setting, problem, "write the whole path"));
        }
        Value::Array(items) => {
            for (i, item) in items.iter().enumerate() {
                home_paths(&format!("{setting}[{i}]"), item, found);
            }
        }
        Value::Table(table) => {
            for (key, item) in table {
                home_paths(format!("{setting}.{key}").trim_start_matches('.'), item, found);
            }
        }
        _ => {}
    }
}

/// A message that says what to write instead; `None` if the parser's own does. `default` is a configuration with all keys.
#[must_use]
pub fn explain(error: &toml::de::Error, text: &str, default: &str) -> Option<String> {
    let message = error.message();
    let span = error.span()?;
    let start = text[..span.start].rfind('\n').map_or(0, |end| end + 1);
    let line = text[start..].lines().next().unwrap_or_default();
    if let Some(unknown) = message.strip_prefix("unknown field `") {
        return unknown_key(unknown, default);
    }
    let odd = |letter: &char| matches!(letter, '“' | '”' | '„' | '‘' | '’' | '«' | '»' | '\u{a0}' | '\u{200b}');
    if let Some(letter) = line.chars().find(odd) {
        let code = u32::from(letter);
        return Some(format!(
            "{message}; the line has the character U+{code:04X}, as word processors and web pages insert it. Write plain \" and spaces"
        ));
    }
    if message.contains("expected a sequence") {
        let found = text.get(span).unwrap_or_default();
        return Some(match line.trim().strip_prefix('[') {
            Some(section) if !section.starts_with('[') => {
                let section = section.trim_end_matches(']');
                format!("there can be several of these sections; write [[{section}]]")
            }
            _ => format!("expected a list; write [{found}]"),
        });
    }
    if message == "duplicate key" {
        let section = line
            .trim()
            .strip_prefix('[')
            .filter(|section| !section.starts_with('['));
        return Some(match section.map(|section| section.trim_end_matches(']')) {
            Some(section) if default.contains(&format!("[[{section}]]")) => {
                format!("there can be several of these sections; write [[{section}]] for each")
            }
            Some(section) => format!("the section [{section}] is there twice; write its keys under one of them"),
            None => "the key is there twice; remove one of them".to_owned(),
        });
    }
    if message == "invalid socket address syntax" {
        return Some(
            "expected an IP address and a port, such as 127.0.0.1:7400. A name isn't possible here".to_owned(),
        );
    }
    let kinds = [
        ("expected usize", "expected a whole number without quotes"),
        ("expected u64", "expected a whole number without quotes"),
        ("expected u32", "expected a whole number without quotes"),
        ("expected u16", "expected a whole number without quotes"),
        ("expected f64", "expected a number without quotes"),
        ("expected a boolean", "expected true or false without quotes"),
        // An address or a path that begins with a digit.
        ("expected nothing", "expected the end of the line; text needs quotes"),
    ];
    let (name, plain) = kinds.iter().find(|(name, _)| message.contains(name))?;
    Some(message.replace(name, plain))
}

/// `unknown` is the rest of the parser's message: the key, and all keys that are possible there.
fn unknown_key(unknown: &str, default: &str) -> Option<String> {
    let mut names = unknown.split('`').step_by(2);
    let key = names.next()?;
    let sections = sections_with(key, default);
    if !sections.is_empty() {
        return Some(format!("the key `{key}` belongs {}", sections.join(" or ")));
    }
    let score = |name: &str| strsim::jaro_winkler(key, name);
    let best = names.max_by(|a, b| score(a).total_cmp(&score(b)));
    Some(match best.filter(|best| score(best) >= SIMILAR) {
        Some(best) => format!("there is no key `{key}`; did you mean `{best}`?"),
        None => format!("there is no key `{key}` here"),
    })
}

/// Where the default configuration has this key, also in comments.
fn sections_with(key: &str, default: &str) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    let mut place = "above the first [section]".to_owned();
    for line in default.lines() {
        let line = line.strip_prefix("# ").unwrap_or(line);
        let is_header = line.starts_with('[') && line.trim_end().ends_with(']') && !line.contains(['"', ' ']);
        if is_header {
            place = format!("under {}", line.trim_end());
        } else if line.strip_prefix(key).is_some_and(|rest| rest.starts_with(" = ")) && !found.contains(&place) {
            found.push(place.clone());
        }
    }
    found
}

/// The line of an error and its explanation. Unlike the library's own text, it doesn't quote the line, which may hold a secret.
#[must_use]
pub fn fault(error: &toml::de::Error, text: &str, default: &str) -> String {
    let before = text.bytes().take(error.span().map_or(0, |span| span.start));
    let line = 1 + before.filter(|byte| *byte == b'\n').count();
    let explained = explain(error, text, default);
    format!("line {line}: {}", explained.as_deref().unwrap_or(error.message()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_of_windows_are_read() {
        let written = "listen = \"grün:1\"\r\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
            format!("\u{feff}{written}").encode_utf16().flat_map(unit).collect()
        };
        for bytes in [
            written.as_bytes().to_vec(),
            format!("\u{feff}{written}").into_bytes(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).unwrap(), written);
        }
        let error = decode(b"size = 1\n# gr\xfcn\n").unwrap_err();
        assert!(error.contains("line 2") && error.contains("UTF-8"), "{error}");
    }
}
