//! The checks of a registration that need no state.

use super::{ADAPTERS_MAX, HOLDERS_PER_SOURCE_MAX, MODELS_MAX, NAME_BYTES_MAX, RANKS_MAX, UNIT_TOKENS_MAX};
use crate::{Reach, SourceSpec, Tier};

/// Validates a registration without the state.
pub(super) fn check(spec: &SourceSpec) -> Result<(), String> {
    let worker = &spec.worker;
    let required = [
        ("the source's name", &spec.name),
        ("the agent's id", &spec.agent),
        ("the pool's name", &spec.pool.name),
        ("the engine's URL", &worker.engine_url),
    ];
    for (what, value) in required {
        if value.is_empty() {
            return Err(format!("{what} is empty; set it"));
        }
    }
    let bounded = required.into_iter().map(|(what, value)| (what, value.as_str()));
    let more = [
        ("the host's name", worker.host.as_str()),
        ("the engine's kind", worker.description.kind_text()),
    ];
    let optional = [
        ("the model's directory", spec.pool.model_root.as_deref()),
        ("the bootstrap address", worker.description.bootstrap_text()),
    ];
    let optional = optional
        .into_iter()
        .filter_map(|(what, value)| value.map(|v| (what, v)));
    let models = spec.pool.models.iter().map(|m| ("a model's name", m.as_str()));
    let adapters = worker.adapters.iter().map(|a| ("an adapter's name", a.as_str()));
    let hosts = spec.holders.iter().filter_map(|h| match &h.reach {
        Reach::Host(host) => Some(("the host of a cache", host.as_str())),
        Reach::Worker | Reach::Pool => None,
    });
    for (what, value) in bounded
        .chain(more)
        .chain(optional)
        .chain(models)
        .chain(adapters)
        .chain(hosts)
    {
        if value.len() > NAME_BYTES_MAX {
            return Err(format!(
                "{what} has {} bytes, more than the limit of {NAME_BYTES_MAX}; shorten it",
                value.len()
            ));
        }
    }
    check_counts(spec)?;
    check_holders(spec)?;
    check_store(spec)
}

/// Checks what only applies to stores.
fn check_store(spec: &SourceSpec) -> Result<(), String> {
    let rule = spec.worker.chunk_rule().map_err(|e| format!("the store's type: {e}"))?;
    let Some(rule) = rule else { return Ok(()) };
    let [holder] = &spec.holders[..] else {
        return Err("a store is one cache; register a source for each store".into());
    };
    if holder.tier == Tier::Gpu || holder.reach == Reach::Worker {
        return Err(
            "a store is read by engines; register it as cpu or shared, with the reach of a host or the pool".into(),
        );
    }
    if holder.fetch_unit != rule.tokens {
        return Err(format!(
            "the store's fetch unit is {} tokens, but its chunks have {}; register the chunk size for both",
            holder.fetch_unit, rule.tokens
        ));
    }
    Ok(())
}

fn check_counts(spec: &SourceSpec) -> Result<(), String> {
    let worker = &spec.worker;
    if spec.pool.models.is_empty() || spec.pool.models.iter().any(String::is_empty) {
        return Err("the pool has no model name, or an empty one; set the name that requests use in `model`".into());
    }
    if spec.pool.models.len() > MODELS_MAX {
        return Err(format!(
            "the pool has {} model names; at most {MODELS_MAX} are allowed",
            spec.pool.models.len()
        ));
    }
    if worker.adapters.len() > ADAPTERS_MAX {
        return Err(format!(
            "the worker has {} adapters; at most {ADAPTERS_MAX} are allowed",
            worker.adapters.len()
        ));
    }
    if worker.ranks == 0 || worker.ranks > RANKS_MAX || worker.rank >= worker.ranks {
        return Err(format!(
            "rank {} of {} is invalid; ranks range from 0 to the engine's data-parallel size minus 1",
            worker.rank, worker.ranks
        ));
    }
    if worker.engine_block_size == 0 || worker.engine_block_size > UNIT_TOKENS_MAX {
        return Err(format!(
            "the engine's block size {} is outside 1..={UNIT_TOKENS_MAX} tokens; set the engine's own `block_size`",
            worker.engine_block_size
        ));
    }
    Ok(())
}

fn check_holders(spec: &SourceSpec) -> Result<(), String> {
    if spec.holders.is_empty() || spec.holders.len() > HOLDERS_PER_SOURCE_MAX {
        return Err(format!(
            "the source names {} caches; name 1 to {HOLDERS_PER_SOURCE_MAX}, starting with the GPU cache",
            spec.holders.len()
        ));
    }
    for (i, holder) in spec.holders.iter().enumerate() {
        if holder.fetch_unit == 0 || holder.fetch_unit > UNIT_TOKENS_MAX {
            return Err(format!(
                "the fetch unit {} of a cache is outside 1..={UNIT_TOKENS_MAX} tokens; set the engine's block size \
                 or the tier's chunk size",
                holder.fetch_unit
            ));
        }
        if holder.tier == Tier::Gpu && holder.reach != Reach::Worker {
            return Err(
                "a GPU cache is reachable by its own worker only; register a cache with another reach as cpu or shared"
                    .into(),
            );
        }
        if spec.holders[..i].iter().any(|other| other.tier == holder.tier) {
            return Err(format!(
                "the source names two caches of tier {:?}; name at most one per tier",
                holder.tier
            ));
        }
    }
    Ok(())
}
