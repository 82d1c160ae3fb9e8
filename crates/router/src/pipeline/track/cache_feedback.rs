//! Reports to agents what an engine's number of cached tokens says about caches whose events are missing or incomplete.

use cairn_blocks::{BlockKey, Depth};
use cairn_facts::FileKind;
use cairn_index::{DegradedReason, IndexState, Reach, SyncState, Tier, WorkerId};
use cairn_proto::limits::REUSED_KEYS_MAX;
use cairn_proto::v1;
use cairn_routing::{Choice, KeySource, Plan};

use crate::fleet::load_sync::LoadSync;
use crate::fleet::pool::Worker;
use crate::fleet::view::View;
use crate::pipeline::prepare::routing_request::RoutingRequest;

/// The reports to send once the engine's number of cached tokens is known.
#[derive(Default)]
pub(crate) struct CacheFeedback {
    /// Report of what a worker reuses of the request, without the number of tokens. Only needed after events of the
    /// worker were lost: the agent learns from the report which blocks exist.
    reuse: Option<v1::Reused>,
    /// Report of the prompt's end, without the numbers of tokens. Only for a worker whose events lack the cached
    /// states.
    end: Option<v1::Reused>,
    /// Keys of the prompt's blocks, if the worker should have loaded some blocks from a cache outside of the GPU. Not
    /// every such cache reports evictions.
    outer: Vec<BlockKey>,
    block_tokens: u32,
    /// The worker's directories, each with the tokens in a file. Their agents compare the credit with the hit.
    directories: Vec<(WorkerId, u32)>,
    last_key: u64,
    /// Whether the worker's own caches are known, so that only files explain a larger hit.
    is_exact: bool,
    /// Whether the worker also loads from a store that the index doesn't list.
    has_unindexed_store: bool,
    /// The predicted tokens in the worker's own caches, and those in files.
    own_tokens: u32,
    file_tokens: u32,
}

impl CacheFeedback {
    /// The feedback for a request that was sent to `worker`.
    pub(crate) fn new(request: &RoutingRequest, choice: &Choice, worker: &Worker) -> Self {
        let whole = matches!(choice.plan, Plan::Whole { .. });
        if !whole || !can_report(request, worker) {
            return Self::default();
        }
        let keys = || request.block_keys().iter().take(REUSED_KEYS_MAX);
        let lost_events = matches!(worker.sync_state, SyncState::Degraded(DegradedReason::Gap));
        let file_tokens = choice.predicted.shared.saturating_sub(choice.inferred_tokens);
        let loads = choice.predicted.cpu + file_tokens > 0;
        let directories = request.pool.directories.of_worker(worker.id);
        Self {
            directories: directories.map(|(store, rule)| (store, rule.tokens())).collect(),
            last_key: request.block_keys().last().map_or(0, |key| key.0),
            is_exact: matches!(worker.sync_state, SyncState::Exact)
                && request.key_source == KeySource::Exact
                && !request.files.is_empty(),
            has_unindexed_store: worker.caches.unindexed_store.is_some(),
            own_tokens: choice.predicted.gpu + choice.predicted.cpu,
            file_tokens,
            reuse: lost_events.then(|| v1::Reused {
                worker: worker.id.0,
                root: request.anchor.0,
                keys: keys().map(|key| key.0).collect(),
                ..v1::Reused::default()
            }),
            end: prompt_end(request, worker, true),
            outer: if loads { keys().copied().collect() } else { Vec::new() },
            block_tokens: request.pool.block_size.tokens(),
        }
    }

    /// Sends the reports. `predicted` and `cached` are numbers of tokens.
    pub(crate) fn send(self, view: &View, load_sync: &LoadSync, worker: WorkerId, predicted: u32, cached: u32) {
        if let Some(report) = self.reuse {
            let tokens = cached;
            load_sync.report_reuse(v1::Reused { tokens, ..report });
        }
        // The store may have had the rest of a longer hit, which then says nothing about the worker's states or files.
        if self.has_unindexed_store && cached > predicted {
            return;
        }
        if let Some(mut report) = self.end {
            report.tokens = cached;
            report.end.iter_mut().for_each(|end| end.predicted = Some(predicted));
            load_sync.report_reuse(report);
        }
        let loaded = cached.saturating_sub(self.own_tokens);
        for (store, chunk_tokens) in self.directories {
            // One chunk more may be the end of the previous turn, whose events or file were still on their way.
            let is_surprise = self.is_exact && loaded >= 2 * chunk_tokens;
            if self.file_tokens == 0 && !is_surprise {
                continue;
            }
            load_sync.report_reuse(v1::Reused {
                worker: store.0,
                tokens: loaded,
                // Equal reports would count once.
                root: self.last_key,
                end: Some(v1::PromptEnd {
                    predicted: Some(self.file_tokens),
                    ..v1::PromptEnd::default()
                }),
                ..v1::Reused::default()
            });
        }
        let blocks = cached.checked_div(self.block_tokens).unwrap_or(0);
        let Some(missed) = self.outer.get(blocks as usize) else {
            return;
        };
        if predicted < cached.saturating_add(self.block_tokens) {
            return;
        }
        let owners = owners(&view.index(), worker, &self.outer, Depth(blocks));
        for owner in owners {
            load_sync.report_reuse(v1::Reused {
                worker: owner.0,
                missed: missed.0,
                ..v1::Reused::default()
            });
        }
    }
}

fn can_report(request: &RoutingRequest, worker: &Worker) -> bool {
    request.key_source != KeySource::Text && request.more_prompts.is_empty() && !worker.source.is_empty()
}

/// Sends the names of a prompt's files to the agents of a worker's directories, because a hit on the GPU touches no file. Sends the
/// last keys of the prompt to the worker's agent, if that agent needs them to place the prompt's tail. The first `cached` tokens get no new file.
pub(crate) fn announce_prompt(request: &RoutingRequest, worker: &Worker, cached: u32, load_sync: &LoadSync) {
    for (store, rule) in request.pool.directories.of_worker(worker.id) {
        if !request.adapter.is_empty() {
            announce_adapter(request, store, rule.tokens(), load_sync);
        }
        let prompts = request
            .files
            .iter()
            .filter(|(of, digests)| *of == rule && !digests.is_empty());
        for (_, digests) in prompts {
            load_sync.report_reuse(v1::Reused {
                worker: store.0,
                keys: digests.iter().map(|words| words[0]).take(REUSED_KEYS_MAX).collect(),
                ..v1::Reused::default()
            });
            // The agent asks for other hosts' files. The first word leads to those of vLLM, and SGLang's need the whole name.
            let known = if request.more_prompts.is_empty() {
                cached / rule.tokens()
            } else {
                0
            };
            let new = digests.get(known as usize..).unwrap_or_default();
            if worker.dialect().files == Some(FileKind::PageHashes)
                && request.pool.directories.is_shared(store)
                && !new.is_empty()
            {
                load_sync.report_reuse(v1::Reused {
                    worker: store.0,
                    end: Some(v1::PromptEnd {
                        keys: new.iter().flatten().copied().take(REUSED_KEYS_MAX).collect(),
                        ..v1::PromptEnd::default()
                    }),
                    ..v1::Reused::default()
                });
            }
        }
    }
    if let Some(report) = prompt_end(request, worker, false)
        && can_report(request, worker)
    {
        load_sync.report_reuse(report);
    }
}

/// The names of an adapter's files are unknown. So block keys stand for them, which the root tells from names.
fn announce_adapter(request: &RoutingRequest, store: WorkerId, chunk_tokens: u32, load_sync: &LoadSync) {
    let blocks = (chunk_tokens / request.pool.block_size.tokens()).max(1) as usize;
    let chunks = request.block_keys().chunks_exact(blocks).take(REUSED_KEYS_MAX);
    let keys = Vec::from_iter(chunks.map(|chunk| chunk[blocks - 1].0));
    if !keys.is_empty() {
        load_sync.report_reuse(v1::Reused {
            worker: store.0,
            root: request.anchor.0,
            keys,
            ..v1::Reused::default()
        });
    }
}

/// The report of a prompt's end, if the worker's agent needs the report at this point: `after_response`, or else before
/// the response.
fn prompt_end(request: &RoutingRequest, worker: &Worker, after_response: bool) -> Option<v1::Reused> {
    let rule = worker.spec.description.reuse;
    if rule.end_tokens == 0 || rule.checks_hits != after_response || request.key_source != KeySource::Exact {
        return None;
    }
    let keys = request.block_keys();
    let count = rule.end_tokens.div_ceil(request.pool.block_size.tokens()) as usize + 1;
    let skipped = keys.len().saturating_sub(count.min(REUSED_KEYS_MAX));
    Some(v1::Reused {
        worker: worker.id.0,
        root: request.anchor.0,
        end: Some(v1::PromptEnd {
            skipped: skipped as u32,
            keys: keys[skipped..].iter().map(|key| key.0).collect(),
            predicted: None,
        }),
        ..v1::Reused::default()
    })
}

/// The workers whose agents reported the block after depth `at` in a cache outside of a GPU that `reader` can read.
fn owners(index: &IndexState, reader: WorkerId, keys: &[BlockKey], at: Depth) -> Vec<WorkerId> {
    let registry = index.registry();
    let Some(reader_spec) = registry.workers.get(&reader) else {
        return Vec::new();
    };
    let outer = registry
        .holders
        .iter()
        .filter(|(_, holder)| holder.spec.tier != Tier::Gpu);
    let mut owners: Vec<WorkerId> = outer
        .filter_map(|(id, holder)| {
            let owner = registry.sources.get(&holder.source)?.worker;
            let can_read = match &holder.spec.reach {
                Reach::Worker => owner == reader,
                Reach::Host(host) => *host == reader_spec.spec.host,
                Reach::Pool => true,
            };
            let has_block = || index.residency().match_from(*id, keys, at) > at;
            (can_read && has_block()).then_some(owner)
        })
        .collect();
    owners.sort_unstable();
    owners.dedup();
    owners
}
