//! Cache settings that are off, or that differ between the engines of a pool.

use std::collections::BTreeMap;

use cairn_checks::{Check, Severity};
use cairn_index::EngineType;
use cairn_proto::v1::{Role, WorkerStatus};

use super::finding::Findings;
use super::fleet::{Engine, Fleet};

/// Checks prefix caching, block sizes and block hashes.
pub fn check(fleet: &Fleet, findings: &mut Findings) {
    let mut pools: BTreeMap<&str, Vec<&Engine>> = BTreeMap::new();
    for engine in fleet.engines.iter().filter(|engine| engine.is_routed_by_blocks()) {
        pools.entry(&engine.pool).or_default().push(engine);
        // A decode engine gets prompts from a prefill engine. A prefix cache would only shorten the transfers.
        let decodes = |worker: &WorkerStatus| worker.engine_url == engine.name && worker.role() == Role::Decode;
        if engine.inspection.prefix_caching == Some(false)
            && !fleet.workers().any(decodes)
            && let Some(advice) = engine.inspection.advice()
        {
            findings.add(
                Severity::Warning,
                Check::PrefixCachingOff,
                &*engine.name,
                "prefix caching is off, so the engine computes every prompt completely",
                advice.prefix_caching,
            );
        }
    }
    for (pool, engines) in pools {
        check_block_sizes(fleet, pool, &engines, findings);
        check_hashes(fleet, pool, &engines, findings);
        check_seeds(fleet, pool, &engines, findings);
    }
}

/// The most frequent value. The smallest value wins a tie.
pub fn most_common<T: Ord>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut counts: BTreeMap<T, usize> = BTreeMap::new();
    for value in values {
        *counts.entry(value).or_default() += 1;
    }
    let most = counts.values().copied().max()?;
    counts
        .into_iter()
        .find(|(_, count)| *count == most)
        .map(|(value, _)| value)
}

fn check_block_sizes(fleet: &Fleet, pool: &str, engines: &[&Engine], findings: &mut Findings) {
    let Some(common) = most_common(engines.iter().map(|engine| engine.inspection.block_size)) else {
        return;
    };
    for engine in engines.iter().filter(|engine| engine.inspection.block_size != common) {
        let Some(advice) = engine.inspection.advice() else {
            continue;
        };
        findings.add(
            Severity::Warning,
            Check::BlockSize,
            &*engine.name,
            format!(
                "the engine has blocks of {} tokens, and the others of pool {pool} have {common}: they can't share blocks, and hits \
                 differ",
                engine.inspection.block_size
            ),
            format!("start the engine with {} {common}", advice.block_size_flag),
        );
    }
    let mut of_routers = fleet.routers.iter().flat_map(|router| &router.status.pools);
    let Some(size) = of_routers
        .find(|known| known.pool == pool)
        .map(|known| known.block_size)
    else {
        return;
    };
    let (small, large) = (size.min(common).max(1), size.max(common));
    if large % small != 0 {
        findings.add(
            Severity::Warning,
            Check::BlockSize,
            format!("pool {pool}"),
            format!(
                "routers compare prompts in blocks of {size} tokens, which don't fit the engines' blocks of {common}"
            ),
            format!("`block_size = {common}` under [[engine]] in the configuration of every agent of the pool"),
        );
    }
}

/// Whether engines of the pool use a shared store. Only then do the engines need equal block hashes.
fn severity_of_hashes(fleet: &Fleet, pool: &str) -> Severity {
    match fleet
        .workers()
        .any(|worker| worker.pool == pool && worker.shared_blocks > 0)
    {
        true => Severity::Warning,
        false => Severity::Note,
    }
}

/// Engine type, block size and hash algorithm: hashes of equal kinds can be compared.
type HashKind<'a> = (EngineType, u32, Option<&'a str>);

/// Compares the hashes of the probe's first block. The hashes depend on the seed, which no engine reports.
fn check_seeds(fleet: &Fleet, pool: &str, engines: &[&Engine], findings: &mut Findings) {
    let mut hashes: BTreeMap<HashKind<'_>, Vec<(&Engine, u64)>> = BTreeMap::new();
    for engine in engines {
        let inspection = &engine.inspection;
        let kind = (
            inspection.engine_type,
            inspection.block_size,
            inspection.hash_algorithm.as_deref(),
        );
        let found = engine
            .probes
            .values()
            .filter_map(|probe| Some((*engine, probe.first_hash?)));
        hashes.entry(kind).or_default().extend(found);
    }
    for hashes in hashes.into_values() {
        let Some(common) = most_common(hashes.iter().map(|(_, hash)| *hash)) else {
            continue;
        };
        for (engine, _) in hashes.iter().filter(|(_, hash)| *hash != common) {
            findings.add(
                severity_of_hashes(fleet, pool),
                Check::HashSeed,
                &*engine.name,
                format!(
                    "the engine has another hash seed than the others of pool {pool}: a shared store can't serve both"
                ),
                "start all engines of the pool with the same PYTHONHASHSEED",
            );
        }
    }
}

/// Engines find each other's blocks in a shared store only if the block hashes are equal.
fn check_hashes(fleet: &Fleet, pool: &str, engines: &[&Engine], findings: &mut Findings) {
    let algorithm = |engine: &Engine| engine.inspection.hash_algorithm.clone();
    let Some(common) = most_common(engines.iter().filter_map(|engine| algorithm(engine))) else {
        return;
    };
    let severity = severity_of_hashes(fleet, pool);
    let mut is_equal = true;
    for engine in engines {
        let Some(other) = algorithm(engine).filter(|algorithm| *algorithm != common) else {
            continue;
        };
        is_equal = false;
        findings.add(
            severity,
            Check::BlockHashes,
            &*engine.name,
            format!("the engine hashes blocks with {other}, and the others of pool {pool} with {common}: a shared store can't serve both"),
            format!("start the engine with --prefix-caching-hash-algo {common}"),
        );
    }
    // vLLM seeds the xxhash algorithms at random for each process, and doesn't report PYTHONHASHSEED.
    let is_known = engines.iter().any(|engine| !engine.probes.is_empty());
    if is_equal && !is_known && severity.is_costly() && engines.len() > 1 && common.starts_with("xxhash") {
        for engine in engines {
            findings.add(
                Severity::Warning,
                Check::BlockHashes,
                &*engine.name,
                format!("with {common}, every engine has a hash seed of its own unless one is set, and a shared store serves only one engine"),
                "start all engines of the pool with the same PYTHONHASHSEED, or with --prefix-caching-hash-algo sha256",
            );
        }
    }
}
