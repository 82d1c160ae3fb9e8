//! The lengths of a pool's responses, in tokens.

/// Bytes of text for each token, until a stream has shown them.
const BYTES_PER_TOKEN: f64 = 4.0;

/// The length of a response in tokens.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Length {
    /// Of its longest choice.
    pub longest: u32,
    /// Of all choices together.
    pub total: u32,
}

/// A mean of about the last 32 values.
#[derive(Clone, Copy, Debug, Default)]
struct Mean {
    value: f64,
    count: f64,
}

impl Mean {
    fn add(&mut self, value: f64) {
        self.count = (self.count + 1.0).min(32.0);
        self.value += (value - self.value) / self.count;
    }

    fn get(&self) -> Option<f64> {
        (self.count > 0.0).then_some(self.value)
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lengths {
    ended: Mean,
    /// Share of the responses with a limit that have reached it.
    at_limit: Mean,
    /// What was expected of the latest requests.
    sent: Mean,
    /// Bytes of text for each token of a stream.
    bytes_per_token: Mean,
}

impl Lengths {
    /// `limit` is 0 if the request had none.
    pub(crate) fn on_ended(&mut self, tokens: u32, limit: u32) {
        self.ended.add(tokens.into());
        if limit > 0 {
            self.at_limit.add((tokens >= limit).into());
        }
    }

    pub(crate) fn on_text(&mut self, bytes_per_token: f64) {
        self.bytes_per_token.add(bytes_per_token);
    }

    pub(crate) fn bytes_per_token(&self) -> f64 {
        self.bytes_per_token.get().unwrap_or(BYTES_PER_TOKEN)
    }

    pub(crate) fn on_sent(&mut self, expected: u32) {
        self.sent.add(expected.into());
    }

    /// Mean length of the latest responses; `None` before the first one.
    pub(crate) fn usual(&self) -> Option<f64> {
        self.ended.get()
    }

    /// Mean length of the responses that run now. Those that have ended are the shorter ones, or from before a change of the load.
    pub(crate) fn running(&self) -> Option<f64> {
        Some(self.usual()?.max(self.sent.value))
    }

    /// The expected length of a response with this `limit`. `guess` stands in for what isn't known, and is at most the limit.
    pub(crate) fn expected(&self, limit: u32, guess: u32) -> u32 {
        match (self.usual(), f64::from(limit)) {
            (None, _) => guess,
            (Some(usual), 0.0) => usual as u32,
            (Some(usual), limit) => {
                let further = (f64::from(guess) - usual).max(0.0) * self.at_limit.get().unwrap_or(1.0);
                (usual + further).min(limit) as u32
            }
        }
    }
}
