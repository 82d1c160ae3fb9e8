//! What a message or a tool remembers of the passes that a template's loops have made over it (ADR 47).
//!
//! A pass that reads the same inputs writes the same text. Added tokens split a text wherever they occur, so the ids from the first
//! to the last added token of that text are the same in every prompt. A pass keeps these ids, and only the text around them.

use crate::Token;
use crate::digest::Digest;
use crate::small_map::SmallMap;
use minijinja::Value;
use minijinja::value::{Enumerator, Object, ObjectRepr};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of items that were ever kept.
static KEPT: AtomicU64 = AtomicU64::new(0);

/// The form of a message or a tool that outlives its request. Templates see a map.
#[derive(Debug)]
pub(crate) struct KeptItem {
    pub map: SmallMap,
    /// No other item has this number.
    pub number: u64,
    pub is_message: bool,
    /// Most memory of the passes, in bytes.
    bytes_max: usize,
    /// The last pass of up to two loops. Some templates have one loop for system messages, and one for the others.
    passes: Mutex<[Option<Arc<Pass>>; 2]>,
}

/// The output of one pass.
#[derive(Debug)]
pub(crate) struct Pass {
    of_loop: usize,
    inputs: Digest,
    /// The text before the ids, and then the text after them.
    pub text: Box<str>,
    pub head_bytes: usize,
    /// Empty if the output has no added token.
    pub ids: Box<[Token]>,
    /// The digest and the length of the text that the ids stand for.
    middle: Digest,
    pub middle_bytes: usize,
}

/// A pass that the template has just rendered.
#[derive(Debug)]
pub(crate) struct NewPass {
    pub item: Arc<KeptItem>,
    pub of_loop: usize,
    pub inputs: Digest,
    /// Its place in the rendered text.
    pub output: Range<usize>,
}

/// The part of a pass's output from the first to the last added token.
pub(crate) struct Middle<'a> {
    /// Its place in the rendered text.
    pub range: Range<usize>,
    pub digest: Digest,
    pub ids: &'a [Token],
}

/// A place in a rendered text.
#[derive(Debug)]
pub(crate) enum Mark {
    /// The text lacks the part that the ids of this pass stand for.
    Known {
        at: usize,
        pass: Arc<Pass>,
    },
    New(NewPass),
}

/// The marks of one rendering, in the order of the text.
#[derive(Debug)]
pub(crate) struct Marks {
    /// Stands for the scope and the vocabulary.
    pub scope: Digest,
    pub list: Vec<Mark>,
}

impl KeptItem {
    pub fn new(map: SmallMap, is_message: bool, bytes_max: usize) -> Self {
        Self {
            map,
            number: KEPT.fetch_add(1, Ordering::Relaxed),
            is_message,
            bytes_max,
            passes: Mutex::default(),
        }
    }

    pub fn of(value: &Value) -> Option<&Self> {
        value.downcast_object_ref()
    }

    /// The pass that had these inputs.
    pub fn pass_with(&self, inputs: Digest) -> Option<Arc<Pass>> {
        self.find(|pass| pass.inputs == inputs)
    }

    /// A pass whose ids stand for this text. Other inputs often leave the text as it was.
    pub fn pass_of_text(&self, middle: Digest) -> Option<Arc<Pass>> {
        self.find(|pass| pass.middle == middle)
    }

    fn find(&self, is_wanted: impl Fn(&Pass) -> bool) -> Option<Arc<Pass>> {
        self.passes
            .lock()
            .iter()
            .flatten()
            .find(|pass| is_wanted(pass))
            .cloned()
    }
}

impl Object for KeptItem {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Map
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        self.map.find(key.as_str()?)
    }

    fn get_value_by_str(self: &Arc<Self>, key: &str) -> Option<Value> {
        self.map.find(key)
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        self.map.keys()
    }

    fn enumerator_len(self: &Arc<Self>) -> Option<usize> {
        Some(self.map.0.len())
    }
}

impl Pass {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.text.len() + size_of_val(&*self.ids)
    }
}

impl NewPass {
    /// Gives the pass to its item in place of the loop's last one, if the item has room. `text` is the rendered text.
    pub fn keep(&self, text: &str, middle: Option<Middle<'_>>) {
        let Middle { range, digest, ids } = middle.unwrap_or(Middle {
            range: self.output.end..self.output.end,
            digest: Digest::default(),
            ids: &[],
        });
        let head = &text[self.output.start..range.start];
        let pass = Pass {
            of_loop: self.of_loop,
            inputs: self.inputs,
            text: [head, &text[range.end..self.output.end]].concat().into(),
            head_bytes: head.len(),
            ids: ids.into(),
            middle: digest,
            middle_bytes: range.len(),
        };

        let mut passes = self.item.passes.lock();
        let is_replaced = |old: &Option<Arc<Pass>>| old.as_ref().is_none_or(|old| old.of_loop == self.of_loop);
        let Some(place) = passes.iter().position(is_replaced) else {
            return;
        };
        let other_bytes = passes[1 - place].as_ref().map_or(0, |other| other.bytes());
        if other_bytes + pass.bytes() <= self.item.bytes_max {
            passes[place] = Some(Arc::new(pass));
        }
    }
}
