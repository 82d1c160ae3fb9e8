//! Directories of KV files: engines that may load the files of other weights or write elsewhere, and directories that an agent can't keep.

use std::collections::BTreeSet;

use cairn_agent::{DirectoryTrouble, SALTED_STORE, UNKNOWN_REVISION};
use cairn_checks::thresholds::WRITER_BLOCKS_MIN;
use cairn_checks::{Check, Severity};
use cairn_index::{Directory, Packed, Revision};
use cairn_proto::v1::{Role, StatusReply, StoreStatus};

use super::finding::Findings;
use super::fleet::Fleet;
use crate::inspect::status::is_lent;

const SEPARATE: &str = "give each revision a name (`revision` of the agent's engine, the Pod's label cairn/revision, or cairn up --revision), \
                        and let its engines write to an empty POOL/REVISION in the directory: docs/tiering.md#revisions";
const UNUSED: &str = "the engine has cached prompts, but its directory has no KV file. If it writes to another directory, nothing limits that one";
const POINT_HERE: &str = "set vLLM's `root_dir` or SGLang's `file_storage_path` to POOL/REVISION in the directory: docs/tiering.md#a-directory";

/// Checks all directories.
pub fn check(fleet: &Fleet, findings: &mut Findings) {
    if let Some(index) = &fleet.index {
        check_writers(index, fleet, findings);
    }
    for agent in &fleet.agents {
        let stores = agent.status["stores"].as_object().into_iter().flatten();
        for (path, store) in stores.filter(|(_, store)| store["directory"].is_object()) {
            let place = format!("{path} of the agent {}", agent.url);
            if let Some(problem) = store["trouble"].as_str() {
                let change = "correct this in the directory, or under [[directory]] in the agent's configuration";
                findings.add(Severity::Error, Check::Directory, &*place, problem, change);
            }
            for model in store["unknown_models"].as_array().into_iter().flatten() {
                let problem = format!("no known engine owns the files of {model}, so routers don't credit them");
                findings.add(Severity::Warning, Check::DirectoryOwner, &*place, problem, SEPARATE);
            }
        }
    }
}

/// Reports a state that only directories have in this sense. Returns `false` for other states and stores.
pub fn check_state(store: &StoreStatus, fleet: &Fleet, findings: &mut Findings) -> bool {
    if let Some((directory, trouble)) = DirectoryTrouble::of_store(&store.source) {
        let severity = if trouble.is_error() {
            Severity::Error
        } else {
            Severity::Warning
        };
        // An agent that has stopped leaves its stores behind for a while.
        if store.lease_live {
            findings.add(
                severity,
                Check::Directory,
                directory,
                trouble.problem(),
                trouble.remedy(),
            );
        }
        return true;
    }
    let is_contradicted = |other: &StoreStatus| {
        let trouble = DirectoryTrouble::of_store(&other.source).map(|(_, trouble)| trouble);
        other.agent == store.agent && trouble == Some(DirectoryTrouble::Contradicted)
    };
    let (severity, problem, change) = match store.reason.as_str() {
        _ if directory_of(store).is_none() => return false,
        "mismatch" if fleet.index.iter().flat_map(|index| &index.stores).any(is_contradicted) => return true,
        "mismatch" => (
            Severity::Warning,
            "the files have other names than routers compute, so routers never credit them",
            "set `hash_seed` under [[directory]] to the engines' PYTHONHASHSEED. With EAGLE or MTP, the names can't be computed",
        ),
        "bounded" => (
            Severity::Error,
            "the agent can't keep the directory within its size",
            "give the agent's user write access to the engines' files (docs/tiering.md#permissions); --agent HOST:PORT shows the error",
        ),
        _ => return false,
    };
    findings.add(severity, Check::Directory, &*store.url, problem, change);
    true
}

/// vLLM doesn't report its directory. So each engine within reach of one must have files of its own revision, which names its weights.
fn check_writers(index: &StatusReply, fleet: &Fleet, findings: &mut Findings) {
    let stores = index
        .stores
        .iter()
        .filter(|store| DirectoryTrouble::of_store(&store.source).is_none());
    let without = fleet
        .engines
        .iter()
        .filter(|engine| engine.inspection.has_directory == Some(false));
    let without_directory = BTreeSet::from_iter(without.map(|engine| &engine.name));
    let directories = Vec::from_iter(stores.filter_map(|store| Some((store, directory_of(store)?))));
    for worker in index
        .workers
        .iter()
        .filter(|worker| !without_directory.contains(&worker.engine_url))
    {
        let is_within_reach =
            |store: &StoreStatus| store.pool == worker.pool && (store.host.is_empty() || store.agent == worker.agent);
        let mut within_reach = Vec::from_iter(directories.iter().filter(|(store, _)| is_within_reach(store)));
        let must_have_files = worker.gpu_blocks >= WRITER_BLOCKS_MIN && worker.role() != Role::Decode;
        let is_empty = within_reach.iter().all(|(store, _)| store.chunks == 0);
        let is_unused = must_have_files && is_empty && within_reach.iter().any(|(store, _)| store.exact);
        // A lent engine may get only a job's short prompts.
        if is_unused && !is_lent(index, worker) {
            findings.add(
                Severity::Warning,
                Check::DirectoryUnused,
                &*worker.engine_url,
                UNUSED,
                POINT_HERE,
            );
        }
        within_reach.retain(|(store, directory)| store.chunks > 0 || !directory.is_of(UNKNOWN_REVISION));
        let is_own = |(store, directory): &&(&StoreStatus, Directory)| {
            // An engine without a subdirectory of its own is only presumed to write to the root.
            let is_refuted = store.source.contains("/#") && store.chunks == 0 && must_have_files && !is_empty;
            directory.is_of(&worker.revision) && !is_refuted
        };
        let problem = if within_reach.is_empty() {
            continue;
        } else if within_reach
            .iter()
            .any(|own| is_own(own) && own.0.source.ends_with(SALTED_STORE))
        {
            "the engine shares its folder in the directory with another model or revision. Routers keep their requests apart by a salt, \
             but a request that bypasses them loads the other's KV files and is answered wrongly"
        } else if !Revision::parse(&worker.revision).identifies_weights() {
            "nothing identifies the engine's weights, so routers let only this run of the engine load its KV files"
        } else if !within_reach.iter().any(is_own) {
            "the directory has only KV files of other or unknown revisions. If a request that bypasses the routers loads them, it is answered wrongly"
        } else {
            continue;
        };
        findings.add(
            Severity::Error,
            Check::DirectoryRevision,
            &*worker.engine_url,
            problem,
            SEPARATE,
        );
    }
}

fn directory_of(store: &StoreStatus) -> Option<Directory> {
    Packed::parse(&store.kind, None).directory()
}
