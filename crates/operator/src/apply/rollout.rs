//! Waits until the routers serve with a version, and says why one doesn't.
//!
//! Routers report their versions to the index, so the command needn't reach them. It asks only a router that the user has named,
//! and that the index doesn't list at that address.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use cairn_cli::output;
use cairn_index::Change;
use cairn_proto::v1::configure_client::ConfigureClient;
use cairn_proto::v1::{
    ConfigurationRequest, RecordRequest, RouterState, RouterStatus, RoutersReply, RoutersRequest, Version,
};
use cairn_proto::{FORGET_ROUTER, router_place};
use cairn_router::document::Fingerprints;
use cairn_router::pages::routers::Identity;
use futures::future::join_all;
use serde::Serialize;

use super::{Stored, explained};
use crate::author::Author;
use crate::inspect::IndexAccess;
use crate::inspect::access::AccessArgs;

/// Time between two questions to the index.
const POLL: Duration = Duration::from_millis(50);
/// A router tries a refused version again within this time.
const RETRIED_WITHIN: Duration = Duration::from_secs(12);
/// A router that runs reports to the index within this time.
const REPORTED_WITHIN: Duration = Duration::from_secs(3);

/// A router finds another index node within this time if its own hangs.
const SILENCE_MS_MAX: u64 = 15_000;

/// The result for one router.
#[derive(Serialize)]
pub(super) struct Outcome {
    /// Its address and host.
    #[serde(rename = "router")]
    pub place: String,
    /// Why it isn't known to serve with the version.
    pub problem: Option<String>,
}

/// How far a router has come.
#[derive(Debug, PartialEq)]
enum Phase {
    Serves,
    /// It may still follow. The text is the problem if it doesn't.
    Pending(String),
    Failed(String),
}

/// The routers of a cluster.
pub(super) struct Rollout<'a> {
    index: &'a IndexAccess,
    access: &'a AccessArgs,
    named: Vec<String>,
}

impl<'a> Rollout<'a> {
    pub(super) fn new(index: &'a IndexAccess, access: &'a AccessArgs, named: &[String]) -> anyhow::Result<Self> {
        let named = if named.is_empty() {
            Vec::new()
        } else {
            access.routers(named)?
        };
        Ok(Self { index, access, named })
    }

    /// The keys that routers know, if the index may lack revocations: it was restored, or a router has a later version.
    pub(super) async fn lost_keys(&self, stored: &Stored) -> anyhow::Result<Option<Fingerprints>> {
        let at_ms = stored.version.as_ref().map_or(0, |version| version.at_ms);
        let routers = self.known().await?.routers;
        let states = || routers.iter().filter_map(|router| router.state.as_ref());
        let revocations = stored.content.keys.revocations();
        if !stored.is_restored && !states().any(|state| has_lost_version(state, at_ms, revocations)) {
            return Ok(None);
        }

        if let Some((url, _)) = self.unlisted(&routers).await.first() {
            bail!(
                "nothing was changed. The index may lack revocations, as after a restore, and the router {url} hasn't told it those \
                 that it knows. Let it reach the index, or leave it out of --router"
            );
        }
        Ok(Some(Fingerprints {
            revoked: states().flat_map(|state| &state.revoked_keys).copied().collect(),
            valid: states().flat_map(|state| &state.valid_keys).copied().collect(),
        }))
    }

    /// Has the index forget the silent routers at these addresses.
    pub(super) async fn forget(&self, addresses: &[String], author: &Author) -> anyhow::Result<()> {
        for address in addresses.iter().map(|address| address.trim_end_matches('/')) {
            let known = self.known().await?;
            let silent = known.routers.iter().filter(|router| router.silent_ms > 0);
            let is_meant = |router: &&RouterStatus| router.url == address || place_of(router) == address;
            let mut places = BTreeSet::from_iter(silent.chain(&known.absent).filter(is_meant).map(place_of));
            let Some(place) = places.pop_first() else {
                output::note(format!("warning: the index knows no silent router {address}"));
                continue;
            };
            ensure!(
                places.is_empty(),
                "silent routers of several hosts have the address {address}; add the host, as in --forget-router {}",
                output::shell_word(&Change::plain(&place))
            );

            let request = RecordRequest {
                action: FORGET_ROUTER.to_owned(),
                detail: place,
            };
            let call = self.index.call_on(|channel| {
                let request = author.request(request.clone());
                async move { ConfigureClient::new(channel).record(request).await.map_err(explained) }
            });
            call.await?;
        }
        Ok(())
    }

    /// Waits until each router serves with the version, or won't. Unless the version `is_new`, a refusal may be outdated. An absent
    /// router counts only if it lacks the version's `revocations`.
    pub(super) async fn wait(
        &self,
        version: &Version,
        revocations: u64,
        is_new: bool,
        timeout: Duration,
    ) -> anyhow::Result<Vec<Outcome>> {
        let unknown = || {
            format!(
                "version {} is stored, but which routers serve with it is unknown",
                version.number
            )
        };
        let began = Instant::now();
        let mut latest_at_ms = version.at_ms;
        loop {
            let RoutersReply {
                routers: listed,
                absent,
            } = self.known().await.with_context(unknown)?;
            let states = listed.iter().filter_map(|router| router.state.as_ref());
            if states.into_iter().any(|state| state.version_at_ms > latest_at_ms) {
                latest_at_ms = self.present_at_ms().await.with_context(unknown)?;
            }
            let refusal_is_final = is_new || began.elapsed() > RETRIED_WITHIN;
            let judge = |router| {
                (
                    place_of(router),
                    phase_of(router, version.at_ms..=latest_at_ms, revocations, refusal_is_final),
                )
            };
            let mut phases = Vec::from_iter(listed.iter().map(judge));

            let is_late = began.elapsed() >= timeout;
            if is_late || !phases.iter().any(|(_, phase)| matches!(phase, Phase::Pending(_))) {
                let unlisted = self.unlisted(&listed).await;
                if is_late || unlisted.is_empty() || began.elapsed() > REPORTED_WITHIN {
                    phases.extend(unlisted);
                    phases.extend(absent.iter().filter_map(|router| judge_absent(router, revocations)));
                    return Ok(phases.into_iter().map(outcome).collect());
                }
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn known(&self) -> anyhow::Result<RoutersReply> {
        let call = self
            .index
            .call(|mut admin| async move { admin.routers(RoutersRequest {}).await });
        let mut known = call.await?;
        (known.routers).retain(|router| !router.state.as_ref().is_some_and(|state| state.is_training));
        Ok(known)
    }

    async fn present_at_ms(&self) -> anyhow::Result<u64> {
        let request = ConfigurationRequest { version: 0 };
        let call = self
            .index
            .call(|mut admin| async move { admin.configuration(request).await });
        Ok(call.await?.version.unwrap_or_default().at_ms)
    }

    /// The named routers that the index doesn't know. A router may have several addresses, so each is asked for its name.
    async fn unlisted(&self, listed: &[RouterStatus]) -> Vec<(String, Phase)> {
        let ask = async |url: &String| {
            let asked = self.access.page(url, "routers");
            let problem = match tokio::time::timeout(REPORTED_WITHIN, asked).await {
                Ok(Ok(page)) if listed.iter().any(|router| is_same(router, &page)) => return None,
                Ok(Ok(_)) => {
                    "doesn't report to this index; check its `index`, and that it reaches those nodes".to_owned()
                }
                Ok(Err(error)) => format!("doesn't report to this index, and doesn't answer ({error:#})"),
                Err(_) => "doesn't report to this index, and doesn't answer in time".to_owned(),
            };
            Some((url.clone(), Phase::Failed(problem)))
        };
        let others = self
            .named
            .iter()
            .filter(|url| listed.iter().all(|router| router.url != **url));
        join_all(others.map(ask)).await.into_iter().flatten().collect()
    }
}

/// Whether a router's page is that of a listed router. Several may have the same name.
fn is_same(router: &RouterStatus, page: &Identity) -> bool {
    page.router == router.name && page.url.as_deref().unwrap_or_default() == router.url
}

fn outcome((place, phase): (String, Phase)) -> Outcome {
    Outcome {
        place: Change::plain(&place),
        problem: match phase {
            Phase::Serves => None,
            Phase::Pending(problem) | Phase::Failed(problem) => Some(problem.replace(char::is_control, " ")),
        },
    }
}

/// Whether a router has a version that an index with the present version's time and `revocations` has lost. If a clock was ahead,
/// each version's time is that of the one before plus 1 ms, so a restore can repeat a time.
fn has_lost_version(state: &RouterState, at_ms: u64, revocations: u64) -> bool {
    state.kept_at_ms() > at_ms || (state.version_at_ms == at_ms && state.revocations != revocations)
}

fn remedy_of_silence(router: &RouterStatus) -> String {
    let place = output::shell_word(&place_of(router));
    format!("Let it reach the index. If it is gone for good, add --forget-router {place}")
}

fn judge_absent(router: &RouterStatus, revocations: u64) -> Option<(String, Phase)> {
    let problem = format!(
        "last reported {} s ago, and keys have been revoked since. It admits those while it runs without the index. {}",
        router.silent_ms / 1_000,
        remedy_of_silence(router)
    );
    (router.state.as_ref()?.revocations != revocations).then(|| (place_of(router), Phase::Failed(problem)))
}

fn place_of(router: &RouterStatus) -> String {
    router_place(&router.name, &router.url, router.state.as_ref())
}

/// `times` reaches from the version's time to that of the index's latest version, which another apply may have made.
fn phase_of(
    router: &RouterStatus,
    times: std::ops::RangeInclusive<u64>,
    revocations: u64,
    refusal_is_final: bool,
) -> Phase {
    let Some(state) = &router.state else {
        return Phase::Failed("has an earlier release, which can't follow the cluster; upgrade it".into());
    };
    let own = match state.version {
        0 => "no version".to_owned(),
        number => format!("version {number}"),
    };
    if !state.follows_cluster {
        Phase::Failed(
            "follows its own file; set follow = \"cluster\" there, remove the sections, and restart it".into(),
        )
    } else if router.silent_ms > 0 {
        let problem = format!(
            "doesn't answer. It had {own} when it last reported, {} s ago. {}",
            router.silent_ms / 1_000,
            remedy_of_silence(router)
        );
        if router.silent_ms > SILENCE_MS_MAX {
            Phase::Failed(problem)
        } else {
            Phase::Pending(problem)
        }
    } else if state.version_at_ms > *times.end() {
        Phase::Failed(format!(
            "has {own} with a later time than the index's; correct the index nodes' clocks. If a clock was wrong before, delete \
             configuration.json in the router's data_dir, and restart it"
        ))
    } else if state.version_at_ms == *times.start() && state.revocations != revocations {
        Phase::Failed(format!(
            "has {own} from before the restore, with the same time as the index's; correct the index nodes' clocks"
        ))
    } else if times.contains(&state.version_at_ms) {
        match state.refused_at_ms == 0 && !state.problem.is_empty() {
            true => Phase::Failed(state.problem.clone()),
            false => Phase::Serves,
        }
    } else if state.refused_at_ms >= *times.start() {
        let problem = format!("keeps {own}: {}", state.problem);
        if refusal_is_final {
            Phase::Failed(problem)
        } else {
            Phase::Pending(problem)
        }
    } else {
        Phase::Pending(format!(
            "still has {own}; it may be loading a tokenizer, or have lost the index"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_of_the_same_time_counts_only_with_its_revocations() {
        let state = RouterState {
            follows_cluster: true,
            version_at_ms: 5,
            revocations: 7,
            ..RouterState::default()
        };
        assert!(!has_lost_version(&state, 5, 7) && has_lost_version(&state, 5, 8));
        let router = RouterStatus {
            state: Some(state),
            ..RouterStatus::default()
        };
        assert_eq!(phase_of(&router, 5..=5, 7, true), Phase::Serves);
        assert!(matches!(phase_of(&router, 5..=5, 8, true), Phase::Failed(_)));
    }
}
