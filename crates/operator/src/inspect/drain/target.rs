//! The engines that a drain is about.

use std::collections::BTreeSet;

use anyhow::{Context, bail};
use cairn_proto::v1::{StatusReply, WorkerStatus};

/// Maximum number of hosts that an error lists.
const LISTED_MAX: usize = 16;

/// Whole engines, or one data-parallel rank.
#[derive(Debug, PartialEq)]
pub(super) struct Target {
    /// Base URLs. Only a dry run can have none.
    pub engines: Vec<String>,
    /// `None`: all ranks.
    pub rank: Option<u32>,
}

impl Target {
    /// The engine `URL` or `URL#RANK`.
    pub(super) fn of_engine(name: &str, rank: Option<u32>) -> anyhow::Result<Self> {
        let (url, named) = match name.rsplit_once('#') {
            Some((url, named)) => {
                let named: u32 = named.parse().with_context(|| {
                    format!("{name:?} ends with {named:?} instead of the number of a data-parallel rank")
                })?;
                (url, Some(named))
            }
            None => (name, None),
        };
        if let (Some(named), Some(rank)) = (named, rank)
            && named != rank
        {
            bail!("{name} names rank {named}, and --rank names rank {rank}; use one of them");
        }
        Ok(Self {
            engines: vec![url.trim_end_matches('/').to_owned()],
            rank: named.or(rank),
        })
    }

    /// The engines of a host. An absent engine drains already, so only its `undo` changes something.
    pub(super) fn of_host(host: &str, status: &StatusReply, undo: bool) -> anyhow::Result<Self> {
        let present = status.workers.iter().map(|worker| (&worker.engine_url, &worker.host));
        let absent = status
            .absent_drains
            .iter()
            .map(|drain| (&drain.engine_url, &drain.host));
        let is_there = |(url, name): &(&String, &String)| is_same_host(name, host) || is_same_host(&host_in(url), host);
        let known = present.chain(absent.clone().filter(|_| undo));
        let engines = BTreeSet::from_iter(known.clone().filter(is_there).map(|(url, _)| url.clone()));
        if !engines.is_empty() {
            return Ok(Self {
                engines: Vec::from_iter(engines),
                rank: None,
            });
        }

        if absent.clone().any(|drain| is_there(&drain)) {
            bail!("all engines of the host {host:?} are absent, and drain already");
        }
        let names = known.flat_map(|(url, name)| [name.clone(), host_in(url)]);
        let names = BTreeSet::from_iter(names.filter(|name| !name.is_empty()));
        let names = Vec::from_iter(names.into_iter().take(LISTED_MAX));
        match &names[..] {
            [] => bail!("no engine is on the host {host:?}; the index knows no engines"),
            names => bail!("no engine is on the host {host:?}; known: {}", names.join(", ")),
        }
    }

    /// The engines as routers and operators name them.
    pub(super) fn names(&self) -> impl Iterator<Item = String> {
        let rank = self.rank.map(|rank| format!("#{rank}")).unwrap_or_default();
        self.engines.iter().map(move |url| format!("{url}{rank}"))
    }

    pub(super) fn includes(&self, worker: &WorkerStatus) -> bool {
        self.engines.contains(&worker.engine_url) && self.rank.is_none_or(|rank| rank == worker.rank)
    }

    pub(super) fn workers<'a>(&self, status: &'a StatusReply) -> impl Iterator<Item = &'a WorkerStatus> {
        status.workers.iter().filter(|worker| self.includes(worker))
    }
}

pub(super) fn is_same_host(one: &str, other: &str) -> bool {
    !one.is_empty() && bare(one).eq_ignore_ascii_case(bare(other))
}

/// The host in a URL or in `HOST:PORT`; empty if it has none.
pub(super) fn host_in(address: &str) -> String {
    let url = url::Url::parse(&format!("http://{}", address.rsplit("://").next().unwrap_or_default())).ok();
    url.and_then(|url| url.host_str().map(str::to_owned))
        .unwrap_or_default()
}

/// A host without the brackets of an IPv6 address.
fn bare(host: &str) -> &str {
    host.trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use cairn_proto::v1::AbsentDrain;

    use super::*;

    #[test]
    fn host_is_found_by_its_name_or_in_the_urls() {
        let worker = |(url, host): (&str, &str)| WorkerStatus {
            engine_url: url.into(),
            host: host.into(),
            ..WorkerStatus::default()
        };
        let absent = |(url, host): (&str, &str)| AbsentDrain {
            engine_url: url.into(),
            host: host.into(),
            ..AbsentDrain::default()
        };
        let workers = [
            ("http://10.0.0.1:1", "gpu-1"),
            ("http://10.0.0.1:1", "gpu-1"),
            ("http://10.0.0.1:2", "gpu-1"),
            ("http://10.0.0.11:1", "gpu-11"),
            ("http://[fd00::1]:1", ""),
        ];
        let status = StatusReply {
            workers: workers.map(worker).into(),
            absent_drains: [("http://10.0.0.1:3", "gpu-1"), ("http://10.0.0.2:1", "gpu-2")]
                .map(absent)
                .into(),
            ..StatusReply::default()
        };
        let found = |host, undo| match Target::of_host(host, &status, undo) {
            Ok(target) => target.engines.join(" ").replace("http://", ""),
            Err(error) => error.to_string(),
        };
        assert_eq!(found("GPU-1", false), "10.0.0.1:1 10.0.0.1:2");
        assert_eq!(found("10.0.0.1", true), "10.0.0.1:1 10.0.0.1:2 10.0.0.1:3");
        assert_eq!(found("fd00::1", false), "[fd00::1]:1");
        assert_eq!(found("gpu-2", true), "10.0.0.2:1");
        assert!(found("gpu-2", false).ends_with("drain already"));
        for unknown in ["gpu", ""] {
            assert!(found(unknown, false).ends_with("known: 10.0.0.1, 10.0.0.11, [fd00::1], gpu-1, gpu-11"));
        }
    }
}
