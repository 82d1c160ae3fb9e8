//! Which port belongs to which Pod, if several Pods on the host's network name the same ports.
//!
//! Pods of one template can only name the whole range, and each adds its index to the first port. A Pod that is alone
//! with its range keeps all ports, because it may have an API server for each rank.

use std::collections::{BTreeMap, BTreeSet};

use super::EnginePod;
use super::pod::{INDEX_LABELS, PodState};

/// Takes from each Pod the engines of the others, or gives the Pods a note if no index tells them apart. A port without
/// an owner stays with all Pods.
pub(super) fn divide<'a>(pods: impl Iterator<Item = &'a mut EnginePod>) {
    let mut by_urls: BTreeMap<Vec<String>, Vec<&mut EnginePod>> = BTreeMap::new();
    for pod in pods.filter(|pod| pod.indexes.is_some() && pod.state != PodState::Ended) {
        let urls = pod.configs().map(|engine| engine.url.clone()).collect();
        by_urls.entry(urls).or_default().push(pod);
    }
    for (urls, mut sharing) in by_urls {
        if urls.len() < 2 || sharing.len() < 2 {
            continue;
        }
        let Some(positions) = (0..INDEX_LABELS.len()).find_map(|label| positions(&sharing, label, urls.len())) else {
            advise(&mut sharing);
            continue;
        };
        for (pod, own) in sharing.iter_mut().zip(&positions) {
            let is_of_other = |url: &String| positions.iter().any(|other| other != own && urls[*other] == *url);
            if let Ok(engines) = &mut pod.engines {
                engines.retain(|engine| !is_of_other(&engine.url));
            }
        }
    }
}

/// The values of one of the [`INDEX_LABELS`], if they give each Pod another one of the `ports`.
fn positions(sharing: &[&mut EnginePod], label: usize, ports: usize) -> Option<Vec<usize>> {
    let position = |pod: &&mut EnginePod| pod.indexes?[label].filter(|index| *index < ports);
    let positions: Vec<usize> = sharing.iter().map(position).collect::<Option<_>>()?;
    (BTreeSet::from_iter(&positions).len() == positions.len()).then_some(positions)
}

fn advise(sharing: &mut [&mut EnginePod]) {
    // A new Pod may follow a terminating one at the same ports.
    if sharing.iter().filter(|pod| pod.state != PodState::Terminating).count() < 2 {
        return;
    }
    for pod in sharing {
        pod.note = Some(
            "it shares its ports with other Pods on the host's network, and no index tells which port is its own, so it \
             can't drain; name only its own ports in its annotation cairn/port"
                .to_owned(),
        );
    }
}
