//! A test agent: sends numbered batches, retries after every failure, and records the acknowledgements.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_index::{BatchOutcome, Tier};
use cairn_net::security::AuthChannel;
use cairn_proto::{BatchAnswer, RegisterAnswer, v1};
use cairn_testkit::{HANG, eventually, sources};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::Streaming;

use crate::harness::channel;

/// Interval of lease renewals.
const RENEW_INTERVAL: Duration = Duration::from_millis(100);

pub fn spec(name: &str, agent: &str) -> v1::SourceSpec {
    let mut spec = sources::engine(&format!("http://{name}:8000"), "pool", 16, &[Tier::Gpu]);
    spec.agent = agent.to_owned();
    spec.pool.models = vec!["model".to_owned()];
    spec.worker.host = name.to_owned();
    spec.into()
}

pub fn ingest(address: &str) -> v1::ingest_client::IngestClient<AuthChannel> {
    v1::ingest_client::IngestClient::new(channel(address))
}

/// Registers a source at the first address that replies.
pub async fn register(addresses: &[String], spec: &v1::SourceSpec, resume: u64) -> RegisterAnswer {
    eventually("a node replies to the registration", async || {
        for address in addresses {
            let request = v1::RegisterRequest {
                spec: Some(spec.clone()),
                resume_incarnation: resume,
            };
            if let Ok(reply) = ingest(address).register(request).await {
                return Some(RegisterAnswer::try_from(reply.into_inner()).unwrap());
            }
        }
        None
    })
    .await
}

pub struct Push {
    pub requests: mpsc::Sender<v1::PushRequest>,
    pub replies: Streaming<v1::PushReply>,
}

impl Push {
    pub async fn open(address: &str) -> Result<Self, tonic::Status> {
        let (requests, receiver) = mpsc::channel(64);
        let replies = ingest(address).push(ReceiverStream::new(receiver)).await?.into_inner();
        Ok(Self { requests, replies })
    }

    pub async fn send(&self, batches: Vec<v1::Batch>) {
        let _ = self
            .requests
            .send(v1::PushRequest {
                batches,
                renew: Vec::new(),
            })
            .await;
    }

    pub async fn answers(&mut self) -> Result<Vec<BatchAnswer>, tonic::Status> {
        match self.replies.message().await? {
            Some(reply) => Ok(reply.acks.into_iter().map(|ack| ack.try_into().unwrap()).collect()),
            None => Err(tonic::Status::unavailable("the stream ended")),
        }
    }
}

/// One source with its acknowledged batches.
pub struct Agent {
    pub addresses: Vec<String>,
    pub source: u32,
    pub incarnation: u64,
    pub holder: u32,
    pub worker: u32,
    /// Last acknowledged batch.
    pub acked: u64,
    /// Number of connection attempts; selects the next address.
    attempts: usize,
}

/// The keys of batch `seq`: one chain of `n` blocks with its own root.
pub fn keys(source: u32, seq: u64, n: u64) -> Vec<u64> {
    (1..=n).map(|i| (u64::from(source) << 48) | (seq << 16) | i).collect()
}

pub fn root(source: u32, seq: u64) -> u64 {
    (u64::from(source) << 48) | (seq << 16)
}

impl Agent {
    pub async fn register(addresses: Vec<String>, name: &str) -> Self {
        let spec = spec(name, name);
        let answer = register(&addresses, &spec, 0).await;
        assert!(answer.lease_ms > 0);
        let registered = sources::registered(answer.outcome);
        Self {
            addresses,
            source: registered.source.0,
            incarnation: registered.incarnation.0,
            holder: registered.holders[0].0,
            worker: registered.worker.0,
            acked: 0,
            attempts: 0,
        }
    }

    pub fn batch(&self, seq: u64, blocks: u64) -> v1::Batch {
        let store = v1::Store {
            holder: self.holder,
            anchor: root(self.source, seq),
            anchor_depth: 0,
            skip: 0,
            keys: keys(self.source, seq, blocks),
        };
        let op = v1::Op {
            op: Some(v1::op::Op::Store(store)),
        };
        v1::Batch {
            source: self.source,
            incarnation: self.incarnation,
            seq,
            ops: vec![op],
            ..Default::default()
        }
    }

    /// Sends all batches up to `upto`, and retries until all are acknowledged.
    pub async fn push_until(&mut self, upto: u64, blocks: u64) {
        let begun = std::time::Instant::now();
        while self.acked < upto {
            let address = self.addresses[self.attempts % self.addresses.len()].clone();
            self.attempts += 1;
            if let Err(status) = self.push_some(&address, upto, blocks).await {
                assert!(begun.elapsed() < HANG, "stuck at {} of {upto}: {status}", self.acked);
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }

    async fn push_some(&mut self, address: &str, upto: u64, blocks: u64) -> Result<(), tonic::Status> {
        let mut push = Push::open(address).await?;
        let mut sent = self.acked;
        while self.acked < upto {
            while sent < upto && sent < self.acked + 32 {
                sent += 1;
                push.send(vec![self.batch(sent, blocks)]).await;
            }
            let limit = Duration::from_secs(5);
            let answers = tokio::time::timeout(limit, push.answers())
                .await
                .map_err(|_| tonic::Status::deadline_exceeded("no reply"))??;
            for answer in answers {
                match answer.outcome {
                    BatchOutcome::Applied { ref unknown_anchors } => {
                        assert!(unknown_anchors.is_empty());
                        self.acked = self.acked.max(answer.seq.0);
                    }
                    BatchOutcome::Duplicate => self.acked = self.acked.max(answer.seq.0),
                    BatchOutcome::OutOfOrder { expected } => {
                        assert!(expected.0 > self.acked, "an acknowledged batch was lost: {answer:?}");
                        return Err(tonic::Status::aborted("resend from the expected batch"));
                    }
                    BatchOutcome::Fenced { .. } | BatchOutcome::UnknownSource => panic!("{answer:?}"),
                }
            }
        }
        Ok(())
    }

    /// Renews the lease at a node until the returned handle is dropped.
    pub fn renewing(&self, address: &str) -> AbortOnDropHandle<()> {
        let (source, incarnation, address) = (self.source, self.incarnation, address.to_owned());
        AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                if let Ok(push) = Push::open(&address).await {
                    let lease = v1::Lease { source, incarnation };
                    let renewal = || v1::PushRequest {
                        batches: Vec::new(),
                        renew: vec![lease],
                    };
                    while push.requests.send(renewal()).await.is_ok() {
                        tokio::time::sleep(RENEW_INTERVAL).await;
                    }
                }
                tokio::time::sleep(RENEW_INTERVAL).await;
            }
        }))
    }

    /// Cached tokens that a node reports for the keys of batch `seq` on this agent's worker.
    pub async fn cached_tokens(&self, address: &str, seq: u64, blocks: u64) -> Result<u32, tonic::Status> {
        let request = v1::OverlapRequest {
            pool: "pool".to_owned(),
            keys: keys(self.source, seq, blocks),
            prompt_tokens: u32::MAX,
        };
        let mut client = v1::feed_client::FeedClient::new(channel(address));
        let reply = client.overlap(request).await?.into_inner();
        let by_worker: BTreeMap<u32, u32> = reply.workers.iter().map(|w| (w.worker, w.gpu_tokens)).collect();
        Ok(by_worker.get(&self.worker).copied().unwrap_or(0))
    }

    /// Checks that a node has every acknowledged batch.
    pub async fn verify(&self, address: &str, blocks: u64) {
        for seq in 1..=self.acked {
            let cached = self.cached_tokens(address, seq, blocks).await.unwrap();
            assert_eq!(
                u64::from(cached),
                blocks * 16,
                "batch {seq} of source {} at {address}",
                self.source
            );
        }
    }

    pub async fn audit(&self, address: &str) -> v1::SourceAudit {
        let sources = vec![v1::Lease {
            source: self.source,
            incarnation: self.incarnation,
        }];
        let reply = ingest(address)
            .audit(v1::AuditRequest { sources })
            .await
            .unwrap()
            .into_inner();
        reply.sources[0].clone()
    }
}
