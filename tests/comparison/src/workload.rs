//! The workloads of quick and full runs.

use std::path::Path;

use anyhow::Context;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use crate::log::Log;
use crate::simulate::{Caches, simulate};
use crate::trace::{Request, agentic, read};

/// One workload.
pub struct Workload {
    /// Name in the results.
    pub name: &'static str,
    /// Gzipped trace file and the tokens per id; `None` if the requests are generated.
    trace: Option<(&'static str, usize)>,
    /// Most requests.
    requests: usize,
    /// The workers' caches.
    pub caches: Caches,
}

const CONVERSATION: (&str, Option<(&str, usize)>) = ("conversation-16", Some(("mooncake_conversation.jsonl.gz", 512)));
const CHATS: (&str, Option<(&str, usize)>) = ("sharegpt-16", Some(("sharegpt_multiturn_60min_b16.jsonl.gz", 16)));
const AGENTIC: (&str, Option<(&str, usize)>) = ("agentic-16", None);

impl Workload {
    fn new(
        (name, trace): (&'static str, Option<(&'static str, usize)>),
        (workers, capacity): (u32, u32),
        holes: f64,
        requests: usize,
    ) -> Self {
        Self {
            name,
            trace,
            requests,
            caches: Caches {
                workers,
                capacity,
                holes,
            },
        }
    }

    /// The workloads that have targets.
    pub fn quick() -> Vec<Self> {
        let all = usize::MAX;
        vec![
            Self::new(CONVERSATION, (64, 16_384), 0.0, all),
            Self::new(CONVERSATION, (64, 16_384), 0.001, all),
            Self::new(CONVERSATION, (64, 16_384), 1.0, 5_000),
            Self::new(CHATS, (64, 2_048), 0.0, all),
            Self::new(CONVERSATION, (1_000, 4_096), 0.0, 8_000),
            Self::new(AGENTIC, (64, 16_384), 0.0, 2_500),
        ]
    }

    /// All workloads.
    pub fn full() -> Vec<Self> {
        let all = usize::MAX;
        let mut rows = Vec::new();
        for holes in [0.0, 0.001, 1.0] {
            for size in [(8, 65_536), (64, 16_384), (256, 8_192), (1_000, 4_096)] {
                rows.push(Self::new(CONVERSATION, size, holes, all));
            }
            for size in [(8, 8_192), (64, 2_048), (256, 1_024)] {
                rows.push(Self::new(CHATS, size, holes, all));
            }
            for size in [(8, 65_536), (64, 16_384), (256, 16_384)] {
                rows.push(Self::new(AGENTIC, size, holes, 8_000));
            }
        }
        rows
    }

    /// Checks that the workload's trace exists, if needed; the error is a message for the user.
    pub fn available(&self, data: Option<&Path>) -> Result<(), String> {
        let Some((file, _)) = self.trace else { return Ok(()) };
        let Some(folder) = data else {
            return Err(format!(
                "SKIPPED: {}: set --data or CAIRN_DATA to a directory with {file}",
                self.label()
            ));
        };
        if folder.join(file).exists() {
            return Ok(());
        }
        Err(format!(
            "SKIPPED: {}: {file} is missing in {}",
            self.label(),
            folder.display()
        ))
    }

    /// Name with the number and size of the caches and the share of random evictions.
    pub fn label(&self) -> String {
        let Caches {
            workers,
            capacity,
            holes,
        } = self.caches;
        format!("{} {workers} x {capacity}, holes {}%", self.name, holes * 100.0)
    }

    /// Generates the workload's event log.
    pub fn log(&self, data: Option<&Path>) -> anyhow::Result<Log> {
        let mut rng = SmallRng::seed_from_u64(7);
        let requests: Vec<Request> = match self.trace {
            Some((file, id_tokens)) => {
                let folder = data.context("the directory of the traces is not set")?;
                read(&folder.join(file), id_tokens, self.requests)?
            }
            None => agentic(&mut rng, self.requests),
        };
        Ok(simulate(&self.caches, &requests, &mut rng))
    }
}
