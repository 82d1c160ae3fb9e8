//! Finds the earlier request with which a prompt is compared, and remembers served prompts.

use std::sync::Arc;

use cairn_blocks::BlockKey;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::chat::{Chat, Earlier, LOSS_TOKENS_MIN, Link};
use crate::habits::Habits;
use crate::hash::join;
use crate::outline::Turn;
use crate::prefixes::{Prefixes, samples};
use crate::records::{Marks, Record, Records};
use crate::{Comparison, Hits, Outline};

/// A request's prompt.
#[derive(Clone, Copy)]
pub struct Prompt<'a> {
    /// Empty without tenants. Prompts are only compared within a tenant and a pool.
    pub tenant: &'a str,
    /// The pool's name.
    pub pool: &'a str,
    /// `None` unless the prompt is a chat.
    pub outline: Option<&'a Arc<Outline>>,
    /// The key above the first block.
    pub root: BlockKey,
    /// The keys of the prompt's blocks.
    pub keys: &'a [BlockKey],
    /// Whether all keys come from the engine's token ids. Other keys may differ between turns without a change.
    pub has_exact_keys: bool,
    /// The length of a block in tokens.
    pub block_tokens: u32,
    /// The length of the prompt.
    pub tokens: u32,
    /// The longest prefix that any worker has, in tokens.
    pub best_tokens: u32,
}

/// One router's memory of the prompts that it has served: hashes only, in at most 17 MiB.
pub struct Detector {
    secret: u64,
    records: Records,
    prefixes: Prefixes,
    habits: Habits,
}

impl Detector {
    /// The `secret` keeps a tenant from computing the names of another tenant's entries.
    #[must_use]
    pub fn new(secret: u64) -> Self {
        Self {
            secret,
            records: Records::default(),
            prefixes: Prefixes::default(),
            habits: Habits::default(),
        }
    }

    /// Compares a prompt with those that were served before.
    #[must_use]
    pub fn compare(&self, prompt: &Prompt<'_>) -> Comparison {
        let of_tenant = xxh3_64_with_seed(prompt.tenant.as_bytes(), self.secret);
        let scope = xxh3_64_with_seed(prompt.pool.as_bytes(), of_tenant);
        let block_tokens = prompt.block_tokens.max(1);
        let samples = samples(scope, prompt.keys, block_tokens, prompt.best_tokens);
        let marks = prompt
            .outline
            .map(|outline| (outline, Marks::of(prompt.keys, block_tokens)));
        let chat = marks.map(|(outline, marks)| {
            let root = prompt.root.0 as u32;
            let found = self.earlier_turn(scope, outline).or_else(|| {
                let record = head_names(scope, root, outline).find_map(|name| self.records.get(name))?;
                Some((record, None))
            });
            Chat {
                outline: Arc::clone(outline),
                root,
                marks,
                has_exact_keys: prompt.has_exact_keys,
                habit: application_names(scope, outline).find_map(|name| self.habits.get(name)),
                earlier: found.map(|(record, link)| Earlier {
                    shared: record.marks.shared_with(prompt.keys, block_tokens),
                    record: Arc::clone(record),
                    link,
                }),
            }
        });
        Comparison {
            scope,
            tokens: prompt.tokens,
            known_tokens: self.prefixes.longest(&samples),
            samples,
            chat,
        }
    }

    /// Remembers a prompt that an engine has computed, with these `hits`.
    pub fn remember(&mut self, comparison: &Comparison, hits: Hits) {
        self.prefixes.insert(&comparison.samples);
        let Some(chat) = &comparison.chat else { return };
        let Some(last) = chat.outline.turns.last() else { return };
        let scope = comparison.scope;
        if let Some(link) = chat.earlier.as_ref().and_then(|earlier| earlier.link) {
            turn_names(scope, &link.turn).for_each(|name| self.records.remove(name));
            let verdict = comparison.verdict(hits);
            let has_loss = verdict.up_to >= hits.longest().saturating_add(LOSS_TOKENS_MIN);
            if verdict.is_proven && link.turns_ago > 0 {
                let loss = has_loss.then_some(verdict.cause);
                application_names(scope, &chat.outline).for_each(|name| self.habits.count(name, loss));
            }
        }
        let record = Arc::new(Record {
            head: chat.outline.head,
            root: chat.root,
            history: last.history as u32,
            tokens: comparison.tokens,
            marks: chat.marks,
            has_exact_keys: chat.has_exact_keys,
        });
        for name in turn_names(scope, last).chain(head_names(scope, chat.root, &chat.outline)) {
            self.records.insert(name, &record);
        }
    }

    /// The last request of the conversation that this router has served.
    fn earlier_turn(&self, scope: u64, outline: &Outline) -> Option<(&Arc<Record>, Option<Link>)> {
        // Many conversations begin with the same words.
        outline.history_bytes?;
        for (turns_ago, turn) in outline.turns.iter().rev().enumerate() {
            for (at, name) in turn_names(scope, turn).enumerate() {
                if let Some(record) = self.records.get(name) {
                    let link = Link {
                        turn: *turn,
                        turns_ago,
                        is_whole: at == 0,
                    };
                    return Some((record, Some(link)));
                }
            }
        }
        None
    }
}

/// The names of the request that ended with a turn: that of the whole turn, then that of its opening.
fn turn_names(scope: u64, turn: &Turn) -> impl Iterator<Item = u64> + use<> {
    std::iter::once(turn.whole)
        .chain(turn.opening)
        .map(move |name| join(scope, name))
}

/// The names of an application. One outlasts a change near the start of the system prompt, and the other a change near
/// its end. Without a long system prompt, the tools name the application.
fn application_names(scope: u64, outline: &Outline) -> impl Iterator<Item = u64> + use<> {
    let head = &outline.head;
    let names = match head.system.beginning {
        0 => [None, Some(head.tool_set)],
        beginning => [Some(head.system.ending), Some(!beginning)],
    };
    names.into_iter().flatten().map(move |name| join(scope, name.into()))
}

/// The names of an application's last request with the same salt, adapter and tools.
fn head_names(scope: u64, root: u32, outline: &Outline) -> impl Iterator<Item = u64> + use<> {
    let scope = join(scope, (u64::from(root) << 32) | u64::from(outline.head.tool_set));
    application_names(scope, outline)
}
