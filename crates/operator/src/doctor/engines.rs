//! Engines that don't respond, whose version Cairn doesn't support, that lack metrics, or that belong to no known family.

use cairn_agent::inspection::{Tasks, titles};
use cairn_checks::{Check, Severity};

use super::finding::Findings;
use super::fleet::Fleet;

/// Checks all engines.
pub fn check(fleet: &Fleet, findings: &mut Findings) {
    for (engine, error) in &fleet.dead {
        findings.add(
            Severity::Error,
            Check::Unreachable,
            &**engine,
            format!("the engine doesn't respond ({error})"),
            "start it, or remove it from the agent's configuration",
        );
    }
    for engine in &fleet.engines {
        let inspection = &engine.inspection;
        // Only a guess is worth a note.
        let has_pooled = || fleet.pool_of(&engine.name).is_some_and(|pool| pool.has_pooled);
        if engine.is_pooling && inspection.tasks == Tasks::Both && !has_pooled() {
            findings.add(
                Severity::Note,
                Check::PoolingModel,
                &*engine.name,
                "the engine has neither a prefix cache nor KV events, and counts as an embedding model",
                "nothing, unless it generates text: then run `cairn doctor` again after its first request",
            );
        }
        let Some(advice) = inspection.advice() else {
            findings.add(
                Severity::Note,
                Check::GenericServer,
                &*engine.name,
                format!(
                    "this OpenAI-compatible server is neither {}, so routers estimate its cache and load from their own requests",
                    titles("nor")
                ),
                format!("nothing, unless it is a proxy for {}: then name the engines behind it instead", titles("or")),
            );
            continue;
        };
        if let Some(problem) = advice.untested {
            findings.add(
                Severity::Note,
                Check::UntestedEngine,
                &*engine.name,
                problem,
                "check the engine with `cairn doctor --probe`, and compare Cairn with your present router before you rely on it",
            );
        }
        let (oldest, name) = (advice.oldest_release, inspection.dialect().title);
        let version = inspection.version.as_deref().unwrap_or_default();
        if numbers(version).is_some_and(|found| found < oldest) {
            let [major, minor, patch] = oldest;
            findings.add(
                Severity::Warning,
                Check::EngineVersion,
                &*engine.name,
                format!("{name} {version} isn't supported: it publishes no KV events that Cairn can read"),
                format!("install {name} {major}.{minor}.{patch} or later"),
            );
        }
        if !inspection.missing_metrics.is_empty() {
            findings.add(
                Severity::Warning,
                Check::MissingMetric,
                &*engine.name,
                format!(
                    "the engine lacks metrics, so its load is estimated: {}",
                    inspection.missing_metrics.join(", ")
                ),
                advice.metrics,
            );
        }
    }
}

/// The first three numbers of a version such as `0.9.1rc2` or `0.4.6.post4`. `None` for `0.1.dev123+g4ebd320`, which builds
/// from source can have.
fn numbers(version: &str) -> Option<[u32; 3]> {
    let mut parts = version.split('.').map(|part| {
        let digits = part.find(|c: char| !c.is_ascii_digit()).unwrap_or(part.len());
        part[..digits].parse::<u32>().ok()
    });
    Some([parts.next()??, parts.next()??, parts.next()??])
}
