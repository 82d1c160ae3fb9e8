//! Routers that don't follow the index, or make other token ids than the engines.

use cairn_checks::thresholds::VIEW_AGE_MS_MAX;
use cairn_checks::{Check, Severity};
use cairn_router::pages::status::{API_KEY_MISSING, Pool, View};

use super::finding::Findings;
use super::fleet::{Engine, Fleet};

/// Checks all routers.
pub fn check(fleet: &Fleet, findings: &mut Findings) {
    for router in &fleet.routers {
        check_view(fleet, &router.url, &router.status.view, findings);
        for pool in router
            .status
            .pools
            .iter()
            .filter(|pool| !fleet.is_training && needs_token_ids(fleet, pool))
        {
            check_pool(&router.url, pool, findings);
        }
        let workers = router.status.workers.iter();
        for worker in workers.filter(|worker| worker.why_not.as_deref() == Some(API_KEY_MISSING)) {
            findings.add(
                Severity::Error,
                Check::ApiKey,
                &*worker.engine_url,
                format!(
                    "the router {} has no API key for it, so it gets no requests",
                    router.url
                ),
                "`engine_api_key_file` in the router's configuration",
            );
        }
    }
}

/// Routers need no token ids for a pool of generic servers or of a pooling model.
fn needs_token_ids(fleet: &Fleet, pool: &Pool) -> bool {
    let engines = || fleet.engines.iter().filter(|engine| pool.pool == engine.pool);
    engines().next().is_none() || engines().any(Engine::is_routed_by_blocks)
}

fn check_view(fleet: &Fleet, router: &str, view: &View, findings: &mut Findings) {
    if view.age_ms > VIEW_AGE_MS_MAX && !fleet.is_training {
        findings.add(
            Severity::Warning,
            Check::RouterView,
            router,
            "it has lost the index, and decides by its last view",
            "`index` in its configuration: list all index nodes, and check that it can reach them",
        );
    }
    if fleet.diverged.iter().any(|url| url == router) {
        findings.add(
            Severity::Error,
            Check::RouterView,
            router,
            "its copy of the index differs from the index: it follows another cluster, or hasn't noticed a restore",
            "`index` in its configuration. If that is right, restart the router",
        );
    }
}

fn check_pool(router: &str, pool: &Pool, findings: &mut Findings) {
    let place = format!("{router}, pool {}", pool.pool);
    let differing = &pool.tokens_differ;
    if !differing.is_empty() {
        let keys = match differing.iter().any(|kind| kind == "text") {
            true => "`tokenizer` under [[pool]] in the router's configuration: the directory of the engines' tokenizer",
            false => {
                "under [[pool]] in the router's configuration, the values of the engines' flags: `chat_template` \
                 (--chat-template), `chat_template_content_format`, `default_chat_template_kwargs`, \
                 `exclude_tools_when_tool_choice_none`. If they are equal already, no setting helps: this release of Cairn \
                 doesn't have the rules of the engines' release or model (docs/tokens.md#chat-templates)"
            }
        };
        findings.add(
            Severity::Warning,
            Check::RouterTokens,
            place,
            format!(
                "its token ids differ from those of the engines for {}, so it requests them for each prompt, or follows conversations by their content",
                differing.join(", ")
            ),
            keys,
        );
    } else if pool.tokenizer_loading {
        findings.add(
            Severity::Note,
            Check::RouterTokenizer,
            place,
            "it is still loading the tokenizer for this pool, so its token ids aren't checked yet",
            "nothing; run `cairn doctor` again in a few seconds",
        );
    } else if !pool.tokenizer_loaded {
        findings.add(
            Severity::Warning,
            Check::RouterTokenizer,
            place,
            format!(
                "it has no tokenizer for this pool, so it requests the token ids of each new prompt from an engine, or follows \
                 conversations by their content. It says: {}",
                pool.tokenizer
            ),
            "`tokenizer` under [[pool]] in the router's configuration: a directory with the model's tokenizer.json",
        );
    }
}
