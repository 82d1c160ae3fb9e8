//! The outcome of a stream whose engine fails after the response has begun.

/// The stream is continued, or the reason for ending with an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Interruption {
    /// The client got the rest.
    Continued,
    /// The request is neither a chat nor a text completion.
    Api,
    /// The request asks for several answers.
    Several,
    /// A grammar constrains the output, and would restart on the next engine.
    Structured,
    /// Sampling depends on a state that the next engine lacks.
    Sampling,
    /// The response has details of single tokens or of the prompt, or hides tokens.
    Details,
    /// Token ids don't describe the prompt.
    Prompt,
    /// The router can't decode the pool's ids.
    NoTokenizer,
    /// The memory for kept requests is used up.
    Memory,
    /// The engine sent no ids.
    NoIds,
    /// The client has a part of a tool call.
    ToolCall,
    /// An engine's text doesn't match the token ids.
    TextDiffers,
    /// No equal engine is left.
    NoEngine,
    /// The request has used all attempts, or may be what kills engines.
    Attempts,
    /// The next engine didn't take the ids as the prompt.
    IdsIgnored,
    /// The next engine failed too.
    FailedAgain,
    /// The engine has aborted a trainer's request, and lives on.
    Aborted,
}

impl Interruption {
    /// All variants, each with the metric's label value.
    pub(crate) const ALL: [(Self, &'static str); 17] = [
        (Self::Continued, "continued"),
        (Self::Api, "api"),
        (Self::Several, "several"),
        (Self::Structured, "structured"),
        (Self::Sampling, "sampling"),
        (Self::Details, "details"),
        (Self::Prompt, "prompt"),
        (Self::NoTokenizer, "no_tokenizer"),
        (Self::Memory, "memory"),
        (Self::NoIds, "no_ids"),
        (Self::ToolCall, "tool_call"),
        (Self::TextDiffers, "text_differs"),
        (Self::NoEngine, "no_engine"),
        (Self::Attempts, "attempts"),
        (Self::IdsIgnored, "ids_ignored"),
        (Self::FailedAgain, "failed_again"),
        (Self::Aborted, "aborted"),
    ];

    /// Label value in metrics.
    pub(crate) fn as_str(self) -> &'static str {
        Self::ALL[self as usize].1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_has_its_own_documented_label() {
        let page = include_str!("../../../../docs/failures.md");
        for (interruption, label) in Interruption::ALL {
            assert_eq!(interruption.as_str(), label);
            assert!(page.contains(&format!("| `{label}` |")), "{label}");
        }
    }
}
