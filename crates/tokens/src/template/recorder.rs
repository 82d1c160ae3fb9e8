//! Follows one rendering. Skips each pass of a loop whose item remembers a pass with the same inputs, and marks the others.

use crate::digest::Digest;
use crate::passes::{KeptItem, Mark, Marks, NewPass};
use minijinja::value::{Object, ObjectRepr, ValueKind};
use minijinja::{Error, ErrorKind, State, Value};
use parking_lot::Mutex;
use std::sync::Arc;

/// The variable under which a template finds the recorder.
pub(super) const RECORDER: &str = "__cairn";
/// Most values in the inputs of a loop or a pass: a namespace, and a list of some hundred tools.
const VALUES_MAX: usize = 1_024;
/// Deepest nesting in those inputs. A namespace can contain itself.
const DEPTH_MAX: usize = 8;

/// The object that a template calls, and the place of the template's output.
#[derive(Debug)]
pub(super) struct Recorder(Mutex<Recording>);

#[derive(Debug)]
struct Recording {
    /// Stands for the scope, the vocabulary and the template.
    root: Digest,
    output: Vec<u8>,
    marks: Vec<Mark>,
    /// The number of the running loop, and the digest of its inputs. `None` once these may have changed.
    running: Option<(usize, Digest)>,
    /// The pass that the template is rendering.
    open: Option<NewPass>,
    /// A buffer for the bytes of inputs.
    inputs: Vec<u8>,
}

impl Recorder {
    pub fn new(root: Digest) -> Arc<Self> {
        Arc::new(Self(Mutex::new(Recording {
            root,
            output: Vec::with_capacity(32 * 1024),
            marks: Vec::new(),
            running: None,
            open: None,
            inputs: Vec::new(),
        })))
    }

    /// Returns the output, and gives its marks to `marks`.
    pub fn finish(&self, marks: &mut Marks) -> Result<String, Error> {
        let mut recording = self.0.lock();
        let text = String::from_utf8(std::mem::take(&mut recording.output));
        let text = text.map_err(|_| Error::from(ErrorKind::WriteFailure))?;
        marks.list = std::mem::take(&mut recording.marks);
        Ok(text)
    }
}

/// What a template captures, as in a macro, doesn't arrive here.
impl std::io::Write for &Recorder {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().output.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Object for Recorder {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Plain
    }

    fn call_method(self: &Arc<Self>, _: &mut State<'_, '_>, method: &str, args: &[Value]) -> Result<Value, Error> {
        let mut recording = self.0.lock();
        match (method, args) {
            ("pass", [item, inputs @ ..]) => return Ok(Value::from(!recording.skips(item, inputs))),
            ("begin", [number, inputs @ ..]) => {
                let root = recording.root.then_value(&number.as_usize());
                recording.running = number.as_usize().zip(recording.digest(root, inputs));
            }
            ("stop", []) => {
                recording.close();
                recording.running = None;
            }
            ("discard", []) => {
                recording.open = None;
                recording.running = None;
            }
            _ => return Err(Error::from(ErrorKind::UnknownMethod)),
        }
        Ok(Value::from(false))
    }
}

impl Recording {
    /// Begins a pass. If its output is known, writes that and returns `true`.
    fn skips(&mut self, item: &Value, inputs: &[Value]) -> bool {
        self.close();
        let (Some((of_loop, start)), Some(kept)) = (self.running, KeptItem::of(item)) else {
            return false;
        };
        let Some(inputs) = self.digest(start, inputs) else {
            return false;
        };
        let Some(pass) = kept.pass_with(inputs) else {
            self.open = item.downcast_object().map(|item| NewPass {
                item,
                of_loop,
                inputs,
                output: self.output.len()..self.output.len(),
            });
            return false;
        };

        let (head, tail) = pass.text.split_at(pass.head_bytes);
        self.output.extend_from_slice(head.as_bytes());
        let at = self.output.len();
        self.output.extend_from_slice(tail.as_bytes());
        if !pass.ids.is_empty() {
            self.marks.push(Mark::Known { at, pass });
        }
        true
    }

    fn close(&mut self) {
        if let Some(mut pass) = self.open.take() {
            pass.output.end = self.output.len();
            self.marks.push(Mark::New(pass));
        }
    }

    /// `None` if an input has a state that can't be seen, is too large, or changes with every turn.
    fn digest(&mut self, start: Digest, inputs: &[Value]) -> Option<Digest> {
        if inputs.is_empty() {
            return Some(start);
        }
        self.inputs.clear();
        let mut left = VALUES_MAX;
        for input in inputs {
            write_input(input, &mut self.inputs, 0, &mut left)?;
        }
        Some(start.then(&self.inputs))
    }
}

/// Writes different bytes for any two values that a template can tell apart.
fn write_input(value: &Value, out: &mut Vec<u8>, depth: usize, left: &mut usize) -> Option<()> {
    *left = left.checked_sub(1).filter(|_| depth < DEPTH_MAX)?;
    let mut write = |tag: u8, bytes: &[u8]| {
        out.push(tag);
        out.extend_from_slice(&bytes.len().to_le_bytes());
        out.extend_from_slice(bytes);
    };
    if let Some(kept) = KeptItem::of(value) {
        write(b'k', &kept.number.to_le_bytes());
        // A list of messages grows with every turn, so no pass would ever be found again.
        return (depth == 0 || !kept.is_message).then_some(());
    }
    match value.kind() {
        ValueKind::Undefined => write(b'u', &[]),
        ValueKind::None => write(b'n', &[]),
        ValueKind::Bool => write(b'b', &[value.is_true().into()]),
        ValueKind::Number if value.is_integer() => write(b'i', &i128::try_from(value.clone()).ok()?.to_le_bytes()),
        ValueKind::Number => write(b'f', &f64::try_from(value.clone()).ok()?.to_le_bytes()),
        ValueKind::String => write(if value.is_safe() { b'S' } else { b's' }, value.as_str()?.as_bytes()),
        ValueKind::Seq => {
            write(if value.is_tuple() { b'(' } else { b'[' }, &[]);
            for item in value.try_iter().ok()? {
                write_input(&item, out, depth + 1, left)?;
            }
            out.push(b']');
        }
        ValueKind::Map => {
            write(b'{', &[]);
            for key in value.try_iter().ok()? {
                write_input(&key, out, depth + 1, left)?;
                write_input(&value.get_item(&key).ok()?, out, depth + 1, left)?;
            }
            out.push(b'}');
        }
        _ => return None,
    }
    Some(())
}
