//! Lists the settings of a role, for `--print-config`, `cairn config schema` and `docs/configuration.md`.
//!
//! The only source is the type that the role parses: the fields with doc comments and defaults. A field without a
//! useful default has `#[schemars(example = ...)]`.

use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde_json::Value;

/// Longest line of a comment.
const WIDTH: usize = 120;

/// A table of a configuration file.
#[derive(Default)]
pub struct Section {
    /// `[name]` or `[[name]]`; empty for the top of the file.
    pub header: String,
    /// The section's description.
    pub help: String,
    /// The section's keys.
    pub settings: Vec<Setting>,
    /// Whether the default configuration lacks the section.
    is_optional: bool,
}

/// A key of a configuration file.
pub struct Setting {
    /// The key's name.
    pub key: String,
    /// The setting's description.
    pub help: String,
    /// The default or an example, as TOML.
    pub value: String,
    /// Whether `value` is only an example.
    pub is_example: bool,
}

/// All tables of the configuration `T`.
#[must_use]
pub fn sections<T: JsonSchema>() -> Vec<Section> {
    with_subsections(Section::default(), "", &schema::<T>())
}

/// The JSON Schema of the configuration `T`. It follows draft 7, the latest one that all editors of TOML know.
#[must_use]
pub fn schema<T: JsonSchema>() -> Value {
    let settings = SchemaSettings::draft07().with(|settings| settings.inline_subschemas = true);
    settings.into_generator().into_root_schema_for::<T>().to_value()
}

/// The default of `T` as TOML, with a comment on each setting.
#[must_use]
pub fn commented<T: JsonSchema>() -> String {
    let entry =
        |help: &str, is_off: bool, line: &str| format!("{}{}{line}\n", comment(help), if is_off { "# " } else { "" });
    let mut text = String::new();
    for section in sections::<T>() {
        if !section.header.is_empty() {
            text = text + "\n" + &entry(&section.help, section.is_optional, &section.header);
        }
        for setting in section.settings {
            let line = format!("{} = {}", setting.key, setting.value);
            text += &entry(&setting.help, section.is_optional || setting.is_example, &line);
        }
    }
    text
}

fn with_subsections(mut section: Section, path: &str, schema: &Value) -> Vec<Section> {
    let mut below = Vec::new();
    for (key, field) in schema["properties"].as_object().into_iter().flatten() {
        let help = field["description"].as_str().unwrap_or_default().replace('\n', " ");
        let (header, table) = match field.get("items") {
            Some(item) => (format!("[[{path}{key}]]"), item),
            None => (format!("[{path}{key}]"), field),
        };
        if table.get("properties").is_some() {
            let is_optional = section.is_optional || !field["default"].is_object();
            let inner = Section {
                header,
                help,
                settings: Vec::new(),
                is_optional,
            };
            below.extend(with_subsections(inner, &format!("{path}{key}."), table));
        } else {
            let example = field["examples"].get(0);
            let value = toml::Value::try_from(example.unwrap_or(&field["default"]));
            section.settings.push(Setting {
                key: key.clone(),
                help,
                is_example: example.is_some() || value.is_err(),
                value: value.map(|value| value.to_string()).unwrap_or_default(),
            });
        }
    }
    below.insert(0, section);
    below
}

/// Two `#` tell a help text from a setting that is commented out.
fn comment(help: &str) -> String {
    let (mut text, mut line) = (String::new(), "##".to_owned());
    for word in help.split_whitespace() {
        if line.len() + word.len() >= WIDTH {
            text = text + &std::mem::replace(&mut line, "##".to_owned()) + "\n";
        }
        line = line + " " + word;
    }
    text + &line + "\n"
}
