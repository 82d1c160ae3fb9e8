//! The streams of an engine that fails and of the engine that continues, divided by a zero byte.
#![no_main]

use std::sync::{Arc, LazyLock};

use cairn_fuzz::{memory_for, parts, within};
use cairn_router::testing::continue_stream;
use cairn_tokens::ModelTokens;
use libfuzzer_sys::fuzz_target;

static TOKENS: LazyLock<Arc<ModelTokens>> =
    LazyLock::new(|| Arc::new(ModelTokens::embedded().expect("it is built in")));

fuzz_target!(|data: &[u8]| {
    let (first, next) = data.split_at(data.iter().position(|byte| *byte == 0).unwrap_or(data.len()));
    let ((first, whole_first), (next, whole_next)) = (parts(first), parts(next.get(1..).unwrap_or_default()));
    let whole = continue_stream(&TOKENS, "bc", &[whole_first], &[whole_next]);
    assert_eq!(
        within(memory_for(data), || continue_stream(&TOKENS, "bc", &first, &next)),
        whole
    );
});
