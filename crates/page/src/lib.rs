//! Reports as HTML pages that need no other file, for light and dark screens of any width.
//!
//! Callers pass only text. The crate escapes all text, so a name from a user's file never becomes markup.

mod axis;
mod chart;
mod page;
mod text;

pub use axis::{Axis, Scale};
pub use chart::{Chart, Series};
pub use page::Page;
pub use text::{grouped, milliseconds, percent};
