//! The messages and the tools of a chat, and the place where each keeps the form that templates get.

use crate::error::ChatError;
use crate::format::ContentFormat;
use crate::passes::KeptItem;
use crate::request::ChatRules;
use crate::small_map::SmallMap;
use minijinja::Value as Jinja;
use serde_json::Value as Json;
use std::fmt::Debug;
use std::sync::OnceLock;

/// A list of messages, or of tools.
pub trait Items: Debug + Sync {
    /// The number of items.
    fn count(&self) -> usize;

    /// The item at a position below [`Self::count`].
    fn item(&self, at: usize) -> Item<'_>;
}

/// A message or a tool.
#[derive(Debug, Clone, Copy)]
pub struct Item<'a> {
    /// The item as a chat completion has it.
    pub json: &'a Json,
    /// The memo of an item that outlives its request. It must always come with the same `json`.
    pub memo: Option<&'a Memo>,
}

/// Keeps the first form that an item gets for a template, and what the template writes for it. Later requests then needn't convert,
/// render or encode the item again.
#[derive(Debug)]
pub struct Memo {
    form: OnceLock<(Shape, Jinja)>,
    output_bytes_max: usize,
}

/// Everything besides the item that its form depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    Message(ChatRules, ContentFormat),
    Tool { rules: ChatRules, keeps_schema: bool },
}

/// A message of a conversation that is being prepared for a template.
#[derive(Debug, Clone)]
pub(crate) enum Slot<M> {
    /// The message has its final form.
    Settled(Jinja),
    /// The engine's rules may still change the message.
    Open(M),
}

/// One engine's reading of a message.
pub(crate) trait Reading {
    /// Whether the form depends only on the message itself.
    fn is_settled(&self) -> bool;

    fn to_jinja(&self) -> Jinja;
}

/// The empty list.
pub(crate) static NO_ITEMS: Vec<Json> = Vec::new();

impl Memo {
    /// An empty memo. It keeps at most `output_bytes_max` of the template's text and token ids, in addition to the form.
    pub fn new(output_bytes_max: usize) -> Self {
        Self {
            form: OnceLock::new(),
            output_bytes_max,
        }
    }
}

impl Items for Vec<Json> {
    fn count(&self) -> usize {
        self.len()
    }

    fn item(&self, at: usize) -> Item<'_> {
        Item {
            json: &self[at],
            memo: None,
        }
    }
}

impl dyn Items + '_ {
    pub(crate) fn iter(&self) -> impl Iterator<Item = Item<'_>> {
        (0..self.count()).map(|at| self.item(at))
    }
}

impl Item<'_> {
    /// The form of a tool: from the memo, or else from `convert`.
    pub(crate) fn form(
        self,
        shape: Shape,
        convert: impl FnOnce(&Json) -> Result<Jinja, ChatError>,
    ) -> Result<Jinja, ChatError> {
        match self.kept(shape) {
            Some(form) => Ok(form),
            None => Ok(self.keep(shape, convert(self.json)?)),
        }
    }

    fn kept(self, shape: Shape) -> Option<Jinja> {
        let (own, form) = self.memo?.form.get()?;
        (*own == shape).then(|| form.clone())
    }

    fn keep(self, shape: Shape, form: Jinja) -> Jinja {
        let (Some(memo), Some(map)) = (self.memo, form.downcast_object_ref::<SmallMap>()) else {
            return form;
        };
        let (own, kept) = memo.form.get_or_init(|| {
            let is_message = matches!(shape, Shape::Message(..));
            let item = KeptItem::new(map.clone(), is_message, memo.output_bytes_max);
            (shape, Jinja::from_object(item))
        });
        if *own == shape { kept.clone() } else { form }
    }
}

impl<M: Reading> Slot<M> {
    /// A slot for each message. Only the first `settling` messages may settle. `read` doesn't get those that settled before.
    pub fn all<'a>(
        messages: &'a dyn Items,
        shape: Shape,
        settling: usize,
        mut read: impl FnMut(&'a Json) -> Result<M, ChatError>,
    ) -> Result<Vec<Self>, ChatError> {
        let mut slots = Vec::with_capacity(messages.count());
        for item in messages.iter() {
            let may_settle = slots.len() < settling;
            if may_settle && let Some(form) = item.kept(shape) {
                slots.push(Self::Settled(form));
                continue;
            }
            let message = read(item.json)?;
            slots.push(if may_settle && message.is_settled() {
                Self::Settled(item.keep(shape, message.to_jinja()))
            } else {
                Self::Open(message)
            });
        }
        Ok(slots)
    }

    /// The list that a template gets.
    pub fn to_jinja(slots: &[Self]) -> Jinja {
        let form = |slot: &Self| match slot {
            Self::Settled(form) => form.clone(),
            Self::Open(message) => message.to_jinja(),
        };
        slots.iter().map(form).collect::<Vec<_>>().into()
    }

    pub fn open(&self) -> Option<&M> {
        match self {
            Self::Settled(_) => None,
            Self::Open(message) => Some(message),
        }
    }

    pub fn open_mut(&mut self) -> Option<&mut M> {
        match self {
            Self::Settled(_) => None,
            Self::Open(message) => Some(message),
        }
    }
}
