//! The `tojson` filter of `transformers`: Python's `json.dumps`, without HTML escapes.

use crate::small_map::pairs_of;
use minijinja::value::{Kwargs, ValueKind};
use minijinja::{Error, ErrorKind, State, Value};
use std::borrow::Cow;
use std::fmt::Write;

/// Maximum nesting depth. Python is limited by its recursion depth; no JSON schema in use comes near this value.
const DEPTH_MAX: usize = 128;

/// Most tools and arguments fit into this length.
const USUAL_BYTES: usize = 1_000;

/// The filter `x | tojson(ensure_ascii=False, indent=None, separators=None, sort_keys=False)`.
pub(super) fn tojson(state: &State, value: &Value, indent: Option<Value>, kwargs: Kwargs) -> Result<String, Error> {
    let ensure_ascii = match indent.filter(|v| !v.is_undefined()) {
        // The first positional argument after the value is `ensure_ascii`.
        Some(v) => v.is_true(),
        None => kwargs.get::<Option<bool>>("ensure_ascii")?.unwrap_or(false),
    };
    let indent = match kwargs
        .get::<Option<Value>>("indent")?
        .filter(|v| !v.is_none() && !v.is_undefined())
    {
        None => None,
        Some(v) => Some(match v.as_str() {
            Some(text) => text.to_owned(),
            None => " ".repeat(
                usize::try_from(v)
                    .map_err(|_| bad("indent must be a small number"))?
                    .min(64),
            ),
        }),
    };
    let (item, key) = match kwargs.get::<Option<Value>>("separators")?.filter(|v| !v.is_none()) {
        Some(pair) => (
            pair.get_item_by_index(0)?.to_string().into(),
            pair.get_item_by_index(1)?.to_string().into(),
        ),
        None if indent.is_some() => (",".into(), ": ".into()),
        None => (", ".into(), ": ".into()),
    };
    let sort_keys = kwargs.get::<Option<bool>>("sort_keys")?.unwrap_or(false);
    kwargs.assert_all_used()?;
    let mut writer = Writer {
        out: String::with_capacity(USUAL_BYTES),
        ensure_ascii,
        indent,
        item,
        key,
        sort_keys,
        state,
    };
    writer.value(value, 0)?;
    Ok(writer.out)
}

struct Writer<'a, 't, 'e> {
    out: String,
    ensure_ascii: bool,
    indent: Option<String>,
    item: Cow<'static, str>,
    key: Cow<'static, str>,
    sort_keys: bool,
    state: &'a State<'t, 'e>,
}

impl Writer<'_, '_, '_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<(), Error> {
        if depth > DEPTH_MAX {
            return Err(bad("nested too deeply for tojson"));
        }
        // Indentation makes deep values many times as long, so it counts too.
        let indented = self.indent.as_ref().map_or(0, |indent| depth * indent.len());
        self.state.consume_fuel(1 + indented as u64 / 4)?;
        match value.kind() {
            ValueKind::None => self.out.push_str("null"),
            ValueKind::Bool => self.out.push_str(if value.is_true() { "true" } else { "false" }),
            ValueKind::Number => self.out.push_str(&number(value)),
            ValueKind::String => {
                let text = value.as_str().ok_or_else(|| bad("not a string"))?;
                self.state.consume_fuel((text.len() / 64) as u64)?;
                self.string(text);
            }
            ValueKind::Seq | ValueKind::Iterable => self.list(value, depth)?,
            ValueKind::Map => self.object(value, depth)?,
            ValueKind::Undefined => return Err(bad("an undefined value is not JSON serializable")),
            ValueKind::Bytes | ValueKind::Plain | ValueKind::Invalid => {
                return Err(bad("a value is not JSON serializable"));
            }
            _ => return Err(bad("a value is not JSON serializable")),
        }
        Ok(())
    }

    fn list(&mut self, value: &Value, depth: usize) -> Result<(), Error> {
        self.out.push('[');
        let mut empty = true;
        for item in value.try_iter()? {
            self.separate(&mut empty, depth);
            self.value(&item, depth + 1)?;
        }
        self.close(']', empty, depth);
        Ok(())
    }

    fn object(&mut self, value: &Value, depth: usize) -> Result<(), Error> {
        self.out.push('{');
        let mut pairs = match pairs_of(value) {
            Some(pairs) => Cow::Borrowed(pairs),
            None => {
                let pair = |name: Value| value.get_item(&name).map(|item| (name, item));
                Cow::Owned(value.try_iter()?.map(pair).collect::<Result<_, _>>()?)
            }
        };
        if self.sort_keys {
            pairs.to_mut().sort_by(|(a, _), (b, _)| a.cmp(b));
        }
        let mut empty = true;
        for (name, item) in &*pairs {
            self.separate(&mut empty, depth);
            match name.as_str() {
                Some(text) => self.string(text),
                None => {
                    let text = match name.kind() {
                        ValueKind::None => "null".to_owned(),
                        ValueKind::Bool => if name.is_true() { "true" } else { "false" }.to_owned(),
                        ValueKind::Number => number(name),
                        _ => return Err(bad("keys must be strings, numbers, booleans or none")),
                    };
                    self.string(&text);
                }
            }
            self.out.push_str(&self.key);
            self.value(item, depth + 1)?;
        }
        self.close('}', empty, depth);
        Ok(())
    }

    fn separate(&mut self, empty: &mut bool, depth: usize) {
        if !*empty {
            self.out.push_str(&self.item);
        }
        *empty = false;
        self.line(depth + 1);
    }

    fn close(&mut self, bracket: char, empty: bool, depth: usize) {
        if !empty {
            self.line(depth);
        }
        self.out.push(bracket);
    }

    fn line(&mut self, depth: usize) {
        if let Some(indent) = &self.indent {
            self.out.push('\n');
            for _ in 0..depth {
                self.out.push_str(indent);
            }
        }
    }

    fn string(&mut self, mut text: &str) {
        let plain_max = if self.ensure_ascii { b'~' } else { u8::MAX };
        let is_escaped = |byte: &u8| (*byte < b' ') | (*byte == b'"') | (*byte == b'\\') | (*byte > plain_max);
        // A fold without branches compiles to vector instructions.
        let is_plain = |chunk: &&[u8; 16]| !chunk.iter().fold(false, |found, byte| found | is_escaped(byte));
        self.out.push('"');
        loop {
            let bytes = text.as_bytes();
            let checked = 16 * bytes.as_chunks().0.iter().take_while(is_plain).count();
            let found = bytes[checked..].iter().position(is_escaped);
            let (plain, rest) = text.split_at(found.map_or(text.len(), |at| checked + at));
            self.out.push_str(plain);
            let mut rest = rest.chars();
            match rest.next() {
                None => break,
                Some('"') => self.out.push_str("\\\""),
                Some('\\') => self.out.push_str("\\\\"),
                Some('\n') => self.out.push_str("\\n"),
                Some('\r') => self.out.push_str("\\r"),
                Some('\t') => self.out.push_str("\\t"),
                Some('\u{8}') => self.out.push_str("\\b"),
                Some('\u{c}') => self.out.push_str("\\f"),
                Some(other) => {
                    for unit in other.encode_utf16(&mut [0; 2]) {
                        let _ = write!(self.out, "\\u{unit:04x}");
                    }
                }
            }
            text = rest.as_str();
        }
        self.out.push('"');
    }
}

/// Formats a number as `json.dumps` and `repr` do.
pub(super) fn number(value: &Value) -> String {
    if value.is_integer() {
        value.to_string()
    } else {
        f64::try_from(value.clone()).map_or_else(|_| value.to_string(), float)
    }
}

/// Formats a float as Python's `repr` does: the shortest exact digits, with an exponent below 1e-4 and from 1e16.
pub(super) fn float(x: f64) -> String {
    if x.is_nan() {
        return "NaN".to_owned();
    }
    if x.is_infinite() {
        return if x > 0.0 { "Infinity" } else { "-Infinity" }.to_owned();
    }
    let text = format!("{x:e}");
    let Some((mantissa, exponent)) = text.split_once('e') else {
        return text;
    };
    let exponent: i32 = exponent.parse().unwrap_or_default();
    if x != 0.0 && !(-4..16).contains(&exponent) {
        let sign = if exponent < 0 { '-' } else { '+' };
        let even = with_even_tie(x, mantissa, |decimals| format!("{x:.decimals$e}"));
        let mantissa = even
            .as_ref()
            .and_then(|text| text.split('e').next())
            .unwrap_or(mantissa);
        return format!("{mantissa}e{sign}{:02}", exponent.abs());
    }
    let text = x.to_string();
    let text = with_even_tie(x, &text, |decimals| format!("{x:.decimals$}")).unwrap_or(text);
    if text.contains('.') { text } else { text + ".0" }
}

/// Of two shortest texts that are equally near, Python takes the even one, as Rust does only with a given precision.
/// `None` if `shortest` is right already.
fn with_even_tie(x: f64, shortest: &str, with_precision: impl Fn(usize) -> String) -> Option<String> {
    // With fewer than 16 digits, only one text is exact.
    if shortest.len() <= 16 {
        return None;
    }
    let text = with_precision(shortest.split_once('.')?.1.len());
    (text.parse() == Ok(x)).then_some(text)
}

fn bad(reason: &'static str) -> Error {
    Error::new(ErrorKind::BadSerialization, reason)
}

#[cfg(test)]
mod tests {
    use super::float;

    #[test]
    fn floats_are_formatted_as_in_python() {
        let check = |x: f64, expect: &str| assert_eq!(float(x), expect);
        check(1.0, "1.0");
        check(0.1, "0.1");
        check(-0.0, "-0.0");
        check(1e15, "1000000000000000.0");
        check(1e16, "1e+16");
        check(1.5e300, "1.5e+300");
        check(0.0001, "0.0001");
        check(0.00001, "1e-05");
        check(123456.789, "123456.789");
        check(1_600_087_225_927_361.0 + 0.25, "1600087225927361.2");
        check(2f64.powi(-25), "2.9802322387695312e-08");
    }
}
