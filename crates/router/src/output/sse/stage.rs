//! The stages of a stream.

/// How far the model's output has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum Stage {
    /// There were only comments and announcements, which engines send while the request still waits.
    #[default]
    Waiting,
    /// An event without content has opened the output. Engines send the event with the first token, or instead of the
    /// token on a failure.
    Opened,
    /// There was output.
    Output,
}
