//! A compiled chat template, in an environment that behaves like the environment of Python's `transformers`.

mod hooks;
mod json;
mod later_system;
mod loop_inputs;
mod python;
mod recorder;
mod templates;
mod time;

pub(crate) use later_system::LaterSystem;
pub(crate) use templates::{CALL_ARGUMENTS, Templates};

use crate::error::ChatError;
use crate::format::{self, ContentFormat};
use crate::options::WallClock;
use crate::passes::{KeptItem, Marks};
use crate::small_map::mapping;
use minijinja::machinery;
use minijinja::syntax::SyntaxConfig;
use minijinja::{Environment, Error, ErrorKind, UndefinedBehavior, Value};
use recorder::{RECORDER, Recorder};
use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Maximum size of a template. Chat templates in use have 0.3 to 15 KiB.
const TEMPLATE_BYTES_MAX: usize = 256 << 10;

/// Name of the template in the environment. The name has no file extension, so that nothing is HTML-escaped.
const NAME: &str = "chat";
/// Name of the same template with [`hooks`].
const HOOKED_NAME: &str = "hooked";

/// The number of templates that were ever compiled.
static COMPILED: AtomicU64 = AtomicU64::new(0);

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
    /// No other template has this number.
    number: u64,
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
        let loops = loop_inputs::of_template(&tree);
        drop(tree);
        let hooked = hooks::added_to(&prepared, syntax.clone(), &loops).map_err(|e| e.to_string())?;
        let mut environment = Environment::new();
        environment.set_syntax(syntax);
        environment.set_debug(false);
        environment.set_undefined_behavior(UndefinedBehavior::Lenient);
        environment.set_fuel(Some(fuel));
        environment.add_filter("tojson", json::tojson);
        environment.add_test("sameas", is_same);
        environment.add_function("raise_exception", raise_exception);
        let clock = clock.clone();
        environment.add_function("strftime_now", move |format: &str| time::strftime(format, &(clock.0)()));
        python::install(&mut environment);
        environment
            .add_template_owned(NAME, prepared)
            .map_err(|e| e.to_string())?;
        if !loops.is_empty() {
            // The hooks nest one level deeper. A template at the parser's limit does without them.
            let _ = environment.add_template_owned(HOOKED_NAME, hooked);
        }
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
            number: COMPILED.fetch_add(1, Ordering::Relaxed),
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

    /// Like [`Self::render`]. With `marks`, skips the passes of loops that their items remember, and marks the text.
    pub fn render_marked(&self, variables: &[(&str, Value)], marks: Option<&mut Marks>) -> Result<String, ChatError> {
        let (Some(marks), Ok(template)) = (marks, self.environment.get_template(HOOKED_NAME)) else {
            return self.render(variables);
        };
        let recorder = Recorder::new(marks.scope.then(&self.number.to_le_bytes()));
        let own = (RECORDER, Value::from_dyn_object(Arc::clone(&recorder)));
        let rendered = template.render_captured_to(mapping(variables.iter().cloned().chain([own])), &*recorder);
        rendered
            .and_then(|_| recorder.finish(marks))
            .map_err(|e| client_error(&e))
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

/// The test `sameas`. Equal messages are one kept object, so only an engine can tell whether two are the same message.
fn is_same(value: &Value, other: &Value) -> Result<bool, Error> {
    let is_same = minijinja::tests::is_sameas(value, other);
    if is_same && KeptItem::of(value).is_some() {
        return Err(Error::new(ErrorKind::InvalidOperation, "identity of a kept item"));
    }
    Ok(is_same)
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
