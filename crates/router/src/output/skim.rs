//! Finds the usage and an early end in JSON that is too long to keep. Log probabilities or routed experts can come before,
//! between and after these members, with many megabytes.

use memchr::memmem;

use super::fault::Fault;
use super::usage::Usage;

/// More than any of the wanted members takes.
const MEMBER_BYTES_MAX: usize = 256;

/// The values found so far. The last of several members with the same name counts.
#[derive(Debug, Default)]
pub(super) struct Skim {
    /// The last bytes, in which a member may have begun.
    rest: Vec<u8>,
    pub usage: Option<Usage>,
    /// The first early end that a finish reason shows.
    pub fault: Option<Fault>,
}

impl Skim {
    /// Reads the next bytes. No key is found inside a string, where the key's closing quote would follow a backslash.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.rest.extend_from_slice(bytes);
        let text = &self.rest;
        let values =
            |key: &'static str| memmem::find_iter(text, key).map(move |at| text[at + key.len()..].trim_ascii_start());
        let count = |key| values(key).filter_map(number).last();
        let prompt = count("\"prompt_tokens\":");
        let output = count("\"completion_tokens\":");
        let cached = count("\"cached_tokens\":");
        if prompt.or(output).or(cached).is_some() {
            let usage = self.usage.get_or_insert_default();
            usage.prompt_tokens = prompt.unwrap_or(usage.prompt_tokens);
            usage.completion_tokens = output.or(usage.completion_tokens);
            usage.cached_tokens = cached.or(usage.cached_tokens);
        }
        let fault = values("\"finish_reason\":").find_map(|reason| {
            let kind = reason.strip_prefix(b"{\"type\":").unwrap_or(reason);
            let kind = kind.trim_ascii_start().strip_prefix(b"\"")?;
            Fault::of_reason(&kind[..memchr::memchr(b'"', kind)?])
        });
        self.fault = self.fault.take().or(fault);
        self.rest.drain(..self.rest.len().saturating_sub(MEMBER_BYTES_MAX));
    }
}

/// The number at the start, if the number ends within the text.
fn number(text: &[u8]) -> Option<u64> {
    let end = text.iter().position(|byte| !byte.is_ascii_digit())?;
    std::str::from_utf8(&text[..end]).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use serde_json::json;

    use super::*;

    #[test]
    fn any_frames_give_the_numbers_of_the_whole_text() {
        let mut random = rand::rngs::SmallRng::seed_from_u64(1);
        for round in 0..300 {
            let [prompt, output, cached] = [(); 3].map(|()| random.random_range(0..100_000u64));
            let decoy = r#""cached_tokens":7,"finish_reason":"abort"\"#.repeat(random.random_range(0..30));
            let reason = &[
                json!("abort"),
                json!({"type": "abort"}),
                json!("error"),
                json!({"type": "length"}),
            ][round % 4];
            let text = json!({"finish_reason": reason, "prompt_tokens": prompt, "a": decoy,
                "completion_tokens": output, "cached_tokens": cached, "b": decoy})
            .to_string();
            let mut skim = Skim::default();
            text.as_bytes()
                .chunks(random.random_range(1..400))
                .for_each(|frame| skim.push(frame));
            let usage = skim.usage.unwrap();
            assert_eq!(
                (usage.prompt_tokens, usage.completion_tokens, usage.cached()),
                (prompt, Some(output), Some(cached))
            );
            assert_eq!(
                skim.fault.map(|fault| fault.status),
                [Some(200), Some(200), Some(500), None][round % 4]
            );
        }
    }
}
