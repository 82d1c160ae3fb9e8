//! Encodes one input with a tokenizer.

use std::sync::Arc;
use std::time::Instant;

use cairn_tokens::{ChatRequest, ChatRules, ModelTokens, Prompt, PromptEnd, Scope, Terms};

use super::input::EncodeInput;
use super::kinds::{Kinds, variants};
use super::tokens::{Degraded, Tokens};
use crate::fleet::chat_rules::RuleSet;

/// The template or the tokenizer failed. The message may quote the prompt, and so is dropped; the engine's response
/// names the error.
pub(super) struct EncodeFailed;

/// How to encode an input for the engines of a pool.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    /// The rules of the pool's engines. If there are several, the common ids are used.
    pub rules: RuleSet,
    /// The kinds that the engines render differently. Only the ids before such content are used.
    pub doubtful: Kinds,
}

/// One encode, which any thread can run.
pub(super) struct Encode {
    pub tokens: Arc<ModelTokens>,
    pub input: Arc<EncodeInput>,
    pub plan: Plan,
    pub scope: Scope,
    pub deadline: Instant,
}

impl Encode {
    /// The tokens that are known by the deadline. `None` if more than `bytes_max` of the text aren't cached.
    pub(super) fn up_to(&self, bytes_max: usize) -> Option<Result<Tokens, EncodeFailed>> {
        let mut left = Some(bytes_max);
        let encoded = run(&self.tokens, &self.input, self.plan, self.scope, &mut |bytes| {
            left = left.and_then(|left| left.checked_sub(bytes));
            left.is_some() && Instant::now() < self.deadline
        });
        left.map(|_| encoded)
    }
}

/// Token ids of a sample, however long they take. `None` if the template or the tokenizer fails.
pub(crate) fn ids(tokens: &ModelTokens, input: &EncodeInput, rules: RuleSet) -> Option<Vec<Vec<u32>>> {
    let plan = Plan {
        rules,
        doubtful: Kinds::default(),
    };
    let found = run(tokens, input, plan, Scope::default(), &mut |_| true);
    found.ok().map(|found| found.prompts)
}

/// See [`Terms`] for `scope` and `keep_going`.
pub(super) fn run(
    tokens: &ModelTokens,
    input: &EncodeInput,
    plan: Plan,
    scope: Scope,
    keep_going: &mut dyn FnMut(usize) -> bool,
) -> Result<Tokens, EncodeFailed> {
    let mut terms = Terms { scope, keep_going };
    let mut prompts = Vec::new();
    match input {
        EncodeInput::Texts { texts, add_special } => {
            for text in texts {
                let prompt = tokens.encode_prompt_within(text, *add_special, &mut terms);
                prompts.push(prompt.map_err(|_| EncodeFailed)?);
                if prompts.last().is_some_and(|prompt| prompt.end != PromptEnd::Whole) {
                    break;
                }
            }
        }
        EncodeInput::PlainChat(turns) => {
            let messages = turns.messages();
            let encode = |rules: ChatRules| tokens.encode_plain_within(rules, &messages, &mut terms);
            prompts.extend(common(plan.rules.iter().map(encode))?);
        }
        EncodeInput::Chat(chat) => {
            let request = chat.request().map_err(|_| EncodeFailed)?;
            let mut encode = |request: &ChatRequest<'_>| tokens.encode_chat_within(request, &mut terms);
            prompts.extend(match plan.rules.only() {
                Some(rules) if plan.doubtful.is_empty() => common([encode(&request.with_rules(rules))])?,
                Some(_) | None => common(variants(request, plan.rules, plan.doubtful).iter().map(encode))?,
            });
        }
    }
    Ok(Tokens {
        degraded: match prompts.last().map_or(PromptEnd::Whole, |prompt| prompt.end) {
            PromptEnd::Whole => None,
            PromptEnd::Media => Some(Degraded::Media),
            PromptEnd::Budget => Some(Degraded::Budget),
            PromptEnd::Difference => Some(Degraded::Mismatch),
        },
        prompts: prompts.into_iter().map(|prompt| prompt.ids).collect(),
        ..Tokens::default()
    })
}

/// The ids that all prompts start with.
fn common<E>(prompts: impl IntoIterator<Item = Result<Prompt, E>>) -> Result<Option<Prompt>, EncodeFailed> {
    let mut common: Option<Prompt> = None;
    for prompt in prompts {
        let prompt = prompt.map_err(|_| EncodeFailed)?;
        match &mut common {
            None => common = Some(prompt),
            Some(common) => common.keep_common(&prompt),
        }
    }
    Ok(common)
}
