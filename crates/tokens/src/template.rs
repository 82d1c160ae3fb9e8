//! A compiled chat template, in an environment that behaves like the environment of Python's `transformers`.

mod json;
mod later_system;
mod python;
mod templates;
mod time;

pub(crate) use later_system::LaterSystem;
pub(crate) use templates::{CALL_ARGUMENTS, Templates};

use crate::error::ChatError;
use crate::format::{self, ContentFormat};
use crate::options::WallClock;
use crate::small_map::mapping;
use minijinja::machinery;
use minijinja::syntax::SyntaxConfig;
use minijinja::{Environment, Error, ErrorKind, UndefinedBehavior, Value};
use std::collections::HashSet;
use std::sync::{Arc, OnceLock};

/// Maximum size of a template. Chat templates in use have 0.3 to 15 KiB.
const TEMPLATE_BYTES_MAX: usize = 256 << 10;

/// Name of the template in the environment. The name has no file extension, so that nothing is HTML-escaped.
const NAME: &str = "chat";

/// A compiled template.
#[derive(Debug)]
pub(crate) struct Template {
    environment: Environment<'static>,
    /// The form of message content that vLLM passes to the template.
    pub format: ContentFormat,
    /// The form of message content that SGLang passes to the template.
    pub sglang_format: ContentFormat,
    /// Whether the template handles the developer role.
    pub knows_developer: bool,
    /// Whether the template reads a field `reasoning_content`.
    pub reads_reasoning: bool,
    /// See [`Self::later_system`].
    later_system: OnceLock<LaterSystem>,
    /// Variables that the template reads.
    variables: HashSet<String>,
    source: Arc<str>,
}

impl Template {
    /// Compiles a template. `fuel` limits the work of one rendering.
    ///
    /// # Errors
    /// The parser's message, with the line.
    pub fn compile(source: &str, fuel: u64, clock: &WallClock) -> Result<Self, String> {
        if source.len() > TEMPLATE_BYTES_MAX {
            return Err(format!(
                "it has {} bytes, more than the limit of {TEMPLATE_BYTES_MAX}",
                source.len()
            ));
        }
        let prepared = prepare(source);
        let syntax = syntax().map_err(|e| e.to_string())?;
        let tree = machinery::parse(&prepared, NAME, syntax.clone()).map_err(|e| e.to_string())?;
        let format = format::detect(&tree);
        let sglang_format = format::detect_sglang(&tree, source);
        let reads_reasoning = format::reads_field(&tree, "reasoning_content");
        drop(tree);
        let mut environment = Environment::new();
        environment.set_syntax(syntax);
        environment.set_debug(false);
        environment.set_undefined_behavior(UndefinedBehavior::Lenient);
        environment.set_fuel(Some(fuel));
        environment.add_filter("tojson", json::tojson);
        environment.add_function("raise_exception", raise_exception);
        let clock = clock.clone();
        environment.add_function("strftime_now", move |format: &str| time::strftime(format, &(clock.0)()));
        python::install(&mut environment);
        environment
            .add_template_owned(NAME, prepared)
            .map_err(|e| e.to_string())?;
        let variables = environment
            .get_template(NAME)
            .map_err(|e| e.to_string())?
            .undeclared_variables(false);
        Ok(Self {
            later_system: OnceLock::new(),
            environment,
            format,
            sglang_format,
            reads_reasoning,
            knows_developer: source.contains("\"developer\"") || source.contains("'developer'"),
            variables,
            source: source.into(),
        })
    }

    /// What the template does with a system message that isn't the first message. Only rendered when needed.
    pub fn later_system(&self) -> LaterSystem {
        *self
            .later_system
            .get_or_init(|| later_system::probe(&self.environment, &self.source))
    }

    /// Whether the template reads this variable.
    pub fn reads(&self, variable: &str) -> bool {
        self.variables.contains(variable)
    }

    /// Whether the source of the template contains this word.
    pub fn mentions(&self, word: &str) -> bool {
        self.source.contains(word)
    }

    /// Renders the template with the given variables.
    pub fn render(&self, variables: &[(&str, Value)]) -> Result<String, ChatError> {
        let context = mapping(variables.iter().cloned());
        let template = self.environment.get_template(NAME).map_err(|e| client_error(&e))?;
        template.render(context).map_err(|e| client_error(&e))
    }
}

/// Removes line breaks after tags and white space before tags, as `transformers` does.
fn syntax() -> Result<SyntaxConfig, Error> {
    SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build()
}

/// Converts a render error for the client: the message that the template raised, or else the kind of error and the
/// line. Values from the request are left out.
fn client_error(error: &Error) -> ChatError {
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(at) = cause {
        if let Some(raised) = at.downcast_ref::<Raised>() {
            return ChatError::Template {
                reason: raised.0.clone(),
            };
        }
        cause = at.source();
    }
    if error.kind() == ErrorKind::OutOfFuel {
        return ChatError::TooMuchWork;
    }
    let line = error
        .line()
        .map(|line| format!(" in line {line} of the template"))
        .unwrap_or_default();
    ChatError::Template {
        reason: format!("{}{line}", error.kind()),
    }
}

/// An error raised by `raise_exception`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Raised(String);

fn raise_exception(message: Value) -> Result<Value, Error> {
    /// Limits the message, which may quote the request at length.
    const MESSAGE_CHARS_MAX: usize = 1_000;
    let message: String = message.to_string().chars().take(MESSAGE_CHARS_MAX).collect();
    Err(Error::new(ErrorKind::InvalidOperation, "raised by the template").with_source(Raised(message)))
}

/// Normalizes line breaks as Jinja does. Replaces `generation` blocks, which only mark text for training, with scopes.
fn prepare(source: &str) -> String {
    let unix = if source.contains('\r') {
        source.replace("\r\n", "\n").replace('\r', "\n")
    } else {
        source.to_owned()
    };
    let mut out = String::with_capacity(unix.len());
    let mut rest = unix.as_str();
    while let Some(at) = rest.find("{%") {
        let (before, tag) = rest.split_at(at);
        out.push_str(before);
        match generation_tag(tag) {
            Some((replacement, length)) => {
                out.push_str(&replacement);
                rest = &tag[length..];
            }
            None => {
                out.push_str("{%");
                rest = &tag[2..];
            }
        }
    }
    out.push_str(rest);
    out
}

/// Parses `{%- generation -%}` or its end tag at the start of `tag`. Returns the replacement and the tag's length.
fn generation_tag(tag: &str) -> Option<(String, usize)> {
    // Searched after the opening bracket: in `{%}`, both would share the percent sign.
    let end = 2 + tag[2..].find("%}")? + 2;
    let inner = &tag[2..end - 2];
    let open = if inner.starts_with(['-', '+']) { &inner[..1] } else { "" };
    let inner = &inner[open.len()..];
    let close = if inner.ends_with(['-', '+']) {
        &inner[inner.len() - 1..]
    } else {
        ""
    };
    let word = match inner[..inner.len() - close.len()].trim() {
        "generation" => "with",
        "endgeneration" => "endwith",
        _ => return None,
    };
    Some((format!("{{%{open} {word} {close}%}}"), end))
}
