//! What the responses of an engine family have, and what they hide.

/// The facts about a family's responses.
pub struct Outputs {
    /// Whether a stream has as many choices as `n` says.
    pub obeys_n: bool,
    /// Whether a flag can make each event of a stream report usage, whatever the request says.
    pub may_force_usage: bool,
    /// Where an abort after the first token looks like the end of the response.
    pub hidden_aborts: &'static [HiddenAbort],
}

/// The responses of one API in which an engine gives an abort an ordinary reason.
pub struct HiddenAbort {
    /// The API's path.
    pub path: &'static str,
    /// The finish reasons, stop reasons or statuses that such an abort gets.
    pub reasons: &'static [&'static str],
    /// Whether streams hide the abort too.
    pub in_streams: bool,
    /// The request must set one of these members; empty if any request is concerned.
    pub with_members: &'static [&'static str],
    /// The major and minor number of the first release that is known to report the abort.
    pub reported_since: Option<(u32, u32)>,
}

impl Outputs {
    /// For servers whose responses show no more than their API promises.
    pub(crate) const PLAIN: Self = Self {
        obeys_n: false,
        may_force_usage: false,
        hidden_aborts: &[],
    };
}
