//! One tenant's text makes no other tenant's text quicker.

use cairn_tokens::{ChatRequest, ChatRules, LoadOptions, ModelTokens, Scope, SglangRelease, Shared, Terms};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::time::{ClockId, clock_gettime};
use serde_json::json;

const PAIRS: usize = 60;

fn identifiers(random: &mut SmallRng) -> String {
    let character = |at: usize| {
        if at.is_multiple_of(13) {
            ' '
        } else {
            random.random_range('a'..='z')
        }
    };
    (0..1_300).map(character).collect()
}

/// The CPU time in ns.
fn encode(tokens: &ModelTokens, scope: Scope, text: &str) -> i64 {
    let keep_going = &mut |_| true;
    let start = clock_gettime(ClockId::ThreadCPUTime);
    tokens
        .encode_prompt_within(text, false, &mut Terms { scope, keep_going })
        .unwrap();
    let took = clock_gettime(ClockId::ThreadCPUTime) - start;
    took.tv_sec * 1_000_000_000 + took.tv_nsec
}

/// The median time of a text that `sender` has sent, as a share of a new text's time.
fn time_of_sent_text(fast: bool, sender: Scope, guesser: Scope) -> f64 {
    let options = LoadOptions {
        fast,
        shared: Shared::new(0),
        ..LoadOptions::default()
    };
    let tokens = ModelTokens::embedded_with(options).unwrap();
    let mut random = SmallRng::seed_from_u64(1);
    let mut shares = Vec::from_iter((0..PAIRS).map(|_| {
        let [sent, between, new] = [(); 3].map(|()| identifiers(&mut random));
        encode(&tokens, sender, &sent);
        encode(&tokens, guesser, &between);
        encode(&tokens, guesser, &sent) as f64 / encode(&tokens, guesser, &new) as f64
    }));
    shares.sort_by(f64::total_cmp);
    shares[PAIRS / 2]
}

#[test]
fn rare_words_of_another_scope_take_as_long_as_new_ones() {
    let [anybody, a, b] = [None, Some("a"), Some("b")].map(Scope::of);
    let control = time_of_sent_text(true, anybody, anybody);
    assert!(control < 0.7, "{control}");
    for (fast, sender, guesser) in [(true, a, b), (true, anybody.within(&"salt"), anybody), (false, a, b)] {
        let share = time_of_sent_text(fast, sender, guesser);
        assert!(share > 0.85, "fast: {fast}, {share}");
    }
}

#[test]
fn continued_message_is_cached_only_for_its_tenant() {
    let tokens = ModelTokens::embedded().unwrap();
    let messages = json!([{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "The secret is"}]);
    let body = json!({"messages": messages, "continue_final_message": true});
    let request = ChatRequest::from_body(&body).unwrap();
    let request = request.with_rules(ChatRules::Sglang(SglangRelease::V0_5));
    assert_eq!(tokens.render_chat(&request).unwrap().appended, "The secret is");

    let misses = ["a", "b"].map(|tenant| {
        let before = tokens.cache_stats().misses;
        let mut terms = Terms {
            scope: Scope::of(Some(tenant)),
            keep_going: &mut |_| true,
        };
        tokens.encode_chat_within(&request, &mut terms).unwrap();
        tokens.cache_stats().misses - before
    });
    assert_eq!(misses[0], misses[1]);
}
