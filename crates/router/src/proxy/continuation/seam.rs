//! Finds stop strings that span a cut. The next engine searches only its own output.

use super::options::Options;

/// The text around a cut.
pub(super) struct Seam {
    /// Ends when no stop string can reach across the cut any more.
    text: String,
    /// Bytes of the text that the client has.
    sent: usize,
    /// Where the next engine's text begins.
    cut: usize,
    /// Length of the longest stop string in bytes; 0 once the search is over.
    longest: usize,
}

/// The end of an answer.
pub(super) struct Stopped {
    /// The last text for the client.
    pub text: String,
    pub stop: String,
}

impl Seam {
    /// The client has `sent`, and `owed` follows up to the cut.
    pub(super) fn new(sent: &str, owed: &str, options: &Options) -> Self {
        let longest = options.stop.iter().map(String::len).max().unwrap_or(0);
        let mut starts = sent.len().saturating_sub(longest)..;
        let tail = starts.find_map(|start| sent.get(start..)).unwrap_or_default();
        Self {
            text: [tail, owed].concat(),
            sent: tail.len(),
            cut: tail.len() + owed.len(),
            longest,
        }
    }

    /// The client has got this many further bytes.
    pub(super) fn add_sent(&mut self, bytes: usize) {
        self.sent += bytes;
    }

    /// Reads the text of the answer's token with this number, counted from 1. Chooses among stop strings as vLLM does.
    pub(super) fn push(&mut self, text: &str, number: usize, options: &Options) -> Option<Stopped> {
        let before = self.text.len();
        if before >= self.cut + self.longest {
            return None;
        }
        self.text.push_str(text);
        let find = |stop| {
            let from = (before + 1).saturating_sub(String::len(stop));
            let start = from + memchr::memmem::find(&self.text.as_bytes()[from..], stop.as_bytes())?;
            Some((start, start + stop.len(), stop))
        };
        let found = options.stop.iter().filter_map(find).min_by_key(|(_, end, _)| *end);
        if number <= options.min_tokens {
            return None;
        }
        let (start, end, stop) = found?;
        self.longest = 0;
        let last = if options.includes_stop { end } else { start };
        (start < self.cut).then(|| Stopped {
            text: self.text.get(self.sent..last).unwrap_or_default().to_owned(),
            stop: stop.clone(),
        })
    }
}
