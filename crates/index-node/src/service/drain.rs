//! Starts and ends the drains that operators ask for.

use cairn_index::{Command, Effect, Registry, WorkerId};
use cairn_proto::v1;
use tonic::Status;

use super::Service;
use crate::history::{change, log};

/// Maximum number of workers that an error lists.
const LISTED_MAX: usize = 16;

impl Service {
    /// This node must lead.
    pub(super) async fn change_drains(
        &self,
        author: &str,
        request: v1::DrainRequest,
    ) -> Result<v1::DrainReply, Status> {
        let (node, undo) = (&self.node, request.undo);
        let rank = (!request.all_ranks).then_some(request.rank);
        let urls = std::iter::once(&request.engine_url).chain(&request.more_engines);
        let engines = Vec::from_iter(urls.map(|url| url.trim_end_matches('/').to_owned()));
        let workers = node.consensus.read(|state| {
            let of_each = engines.iter().map(|url| workers_of(state.registry(), url, rank, undo));
            of_each.collect::<Result<Vec<_>, _>>()
        });
        let workers = workers?.concat();

        let names = Vec::from_iter(engines.iter().map(|url| name_of(url, rank))).join(", ");
        let change = change(
            author,
            "drain",
            &format!("{names}{}", if undo { " --undo" } else { "" }),
        );
        let lasts = node.keeps_history().await?;
        if lasts {
            if !node.operate(change, Effect::Drain { engines, rank, undo }).await? {
                return Err(Status::not_found(format!(
                    "{names}: an engine was removed meanwhile; retry"
                )));
            }
        } else {
            for worker in workers.iter().copied() {
                let command = Command::SetDraining {
                    worker,
                    draining: !undo,
                };
                let not_found = || format!("worker {} was removed", worker.0);
                node.commit_existing(&command, not_found).await?;
            }
            log(&change);
        }
        Ok(v1::DrainReply {
            workers: workers.iter().map(|worker| worker.0).collect(),
            lasts,
        })
    }

    /// The drains whose engine has no worker. That of a Pod is left out, because the Pod has probably ended.
    pub(super) fn absent_drains(&self) -> Vec<v1::AbsentDrain> {
        self.node.consensus.read(|state| {
            let absent = state.registry().absent_drains();
            let absent = absent.filter(|(_, drain)| drain.pod.is_none());
            Vec::from_iter(absent.map(|(url, drain)| v1::AbsentDrain {
                engine_url: url.clone(),
                host: drain.host.clone(),
                at_ms: drain.at_ms,
                author: drain.author.clone(),
            }))
        })
    }
}

fn name_of(url: &str, rank: Option<u32>) -> String {
    rank.map_or_else(|| url.to_owned(), |rank| format!("{url}#{rank}"))
}

/// The workers whose drain changes. An absent engine has none, and is known only if it drains.
fn workers_of(registry: &Registry, url: &str, rank: Option<u32>, undo: bool) -> Result<Vec<WorkerId>, Status> {
    let of_engine = || registry.engines().filter(|(_, worker)| worker.spec.engine_url == url);
    let wanted = Vec::from_iter(of_engine().filter(|(_, worker)| rank.is_none_or(|rank| rank == worker.spec.rank)));
    let is_absent_drain = of_engine().next().is_none() && registry.drains.contains_key(url);
    if wanted.is_empty() && !is_absent_drain {
        let known = registry.engines().take(LISTED_MAX);
        let known = Vec::from_iter(known.map(|(_, worker)| name_of(&worker.spec.engine_url, Some(worker.spec.rank))));
        let name = name_of(url, rank);
        return Err(Status::not_found(format!(
            "no worker {name}; known: {}",
            known.join(", ")
        )));
    }
    if undo && wanted.iter().any(|(_, worker)| worker.spec.description.is_leaving) {
        return Err(Status::failed_precondition(format!(
            "{url} drains because its Pod is being deleted, or has the label cairn/drain; remove the label to end the drain"
        )));
    }
    Ok(wanted.into_iter().map(|(id, _)| id).collect())
}
