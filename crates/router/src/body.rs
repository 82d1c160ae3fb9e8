//! Request bodies: one validating scan, the fields that routing needs, and edits by splicing.

mod chat;
mod content;
mod earlier_turn;
mod edit;
mod encoding;
mod fields;
pub(crate) mod form;
mod json;
pub(crate) mod lax;
mod name_scope;
mod names;
mod part;
mod scan;
pub(crate) mod sglang;
mod source;
mod turns;
pub(crate) mod vllm;

pub(crate) use chat::FullChat;
pub(crate) use content::{BYTES_PER_TOKEN, Content, ContentMedia, has_item};
pub(crate) use earlier_turn::earlier_turn;
pub(crate) use edit::{EditPlan, Edited, edit};
pub(crate) use encoding::may_be_object;
pub(crate) use fields::{Chat, Fields, FieldsError, PromptInput};
pub(crate) use json::JsonError;
pub(crate) use name_scope::NameScope;
pub(crate) use names::{RenameError, Renames};
pub(crate) use scan::{ScannedBody, tree};
pub(crate) use source::{PartCache, Source};
pub(crate) use turns::Turns;
