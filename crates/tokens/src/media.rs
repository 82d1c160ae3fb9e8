//! Finds the part of a rendered conversation that precedes the first media item.
//!
//! Engines replace each image, audio or video with as many tokens as the model's processor computes. Only the text
//! before the first item is therefore known here. To find that text, the conversation is rendered twice: unchanged, and
//! with a marker in place of every media item. The two texts are equal up to the first item that the template shows.

use crate::messages::MEDIA_MARK;

/// Length in bytes of the text before the first media item, given the same conversation rendered with markers.
pub(crate) fn known_prefix(text: &str, marked: &str) -> usize {
    let same = text.bytes().zip(marked.bytes()).take_while(|(a, b)| a == b).count();
    let mut end = same;
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    end
}

/// Length in bytes of the text before the first marker, for content that contains the marker itself.
pub(crate) fn before_mark(text: &str) -> usize {
    text.find(MEDIA_MARK).unwrap_or(text.len())
}
