//! The mock index's service for agents.

use cairn_index::{
    Batch, BatchOutcome, Command, Incarnation, LeaseState, Op, RegisterOutcome, Reply, Seq, SourceId, SourceSpec,
};
use cairn_proto::{BatchAnswer, RegisterAnswer, v1};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{SEED, Service, World};

#[tonic::async_trait]
impl v1::ingest_server::Ingest for Service {
    type PushStream = ReceiverStream<Result<v1::PushReply, Status>>;

    async fn register(&self, request: Request<v1::RegisterRequest>) -> Result<Response<v1::RegisterReply>, Status> {
        if self.node.lock().cut_off {
            return std::future::pending().await;
        }
        let (spec, resume): (SourceSpec, Option<Incarnation>) = request.into_inner().try_into()?;
        let delay = self.world.lock().register_delay;
        tokio::time::sleep(delay).await;
        let (mut world, recorded) = (self.world.lock(), spec.clone());
        if let Some(undrain) = world.state.registry().undrain_for(&spec) {
            world.apply(&undrain);
        }
        let Reply::Register(outcome) = world.apply(&Command::RegisterSource { spec, resume }) else {
            return Err(Status::internal("unexpected reply to a registration"));
        };
        if let RegisterOutcome::Registered { resumed, worker, .. } = outcome {
            if let Some(drain) = world.state.registry().drain_for(worker) {
                world.apply(&drain);
            }
            world.registrations.push((recorded, resume, resumed));
        }
        let answer = RegisterAnswer {
            outcome,
            seed: SEED,
            lease_ms: world.lease_ms,
        };
        Ok(Response::new(answer.into()))
    }

    async fn push(&self, request: Request<Streaming<v1::PushRequest>>) -> Result<Response<Self::PushStream>, Status> {
        if self.world.lock().reject_push {
            return Err(Status::unavailable("rejected by the test"));
        }
        let (mut pushes, closing) = (request.into_inner(), self.node.lock().closing.clone());
        let ((sender, replies), Self { world, node }) = (tokio::sync::mpsc::channel(16), self.clone());
        tokio::spawn(async move {
            while let Some(Ok(Some(push))) = closing.run_until_cancelled(pushes.message()).await {
                if node.lock().cut_off {
                    continue;
                }
                let reply = world.lock().push(push);
                let Some(reply) = reply.transpose() else { continue };
                let delay = world.lock().ack_delay;
                tokio::time::sleep(delay).await;
                if sender.send(reply).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(replies)))
    }

    async fn audit(&self, request: Request<v1::AuditRequest>) -> Result<Response<v1::AuditReply>, Status> {
        let state = &self.world.lock().state;
        let sources = request.into_inner().sources.into_iter().map(|lease| {
            let audit = state.audit(SourceId(lease.source));
            let holders = audit.iter().flat_map(|audit| &audit.holders);
            let holders = holders.map(|(holder, digest)| v1::HolderDigest {
                holder: holder.0,
                blocks: digest.blocks,
                digest: digest.digest,
            });
            v1::SourceAudit {
                source: lease.source,
                incarnation: audit.as_ref().map_or(0, |audit| audit.incarnation.0),
                seq: audit.as_ref().map_or(0, |audit| audit.seq.0),
                holders: holders.collect(),
                found: audit.is_some(),
            }
        });
        let (sources, applied_index) = (sources.collect(), state.applied().0);
        Ok(Response::new(v1::AuditReply { sources, applied_index }))
    }

    async fn remove(&self, request: Request<v1::RemoveRequest>) -> Result<Response<v1::RemoveReply>, Status> {
        let (request, mut world) = (request.into_inner(), self.world.lock());
        let mut removed = vec![(SourceId(request.source), Incarnation(request.incarnation))];
        if !request.agent.is_empty() {
            let registry = world.state.registry();
            let own = registry.sources.iter().filter(|(_, source)| {
                let url = &registry.workers[&source.worker].spec.engine_url;
                let is_kept = request.keep_engines.contains(url) || request.keep_leaving.contains(url);
                source.agent == request.agent && !is_kept
            });
            removed = own.map(|(id, source)| (*id, source.incarnation)).collect();
        }
        for (source, incarnation) in removed {
            world.apply(&Command::RemoveSource { source, incarnation });
        }
        Ok(Response::new(v1::RemoveReply { drains: true }))
    }
}

impl World {
    fn push(&mut self, push: v1::PushRequest) -> Result<Option<v1::PushReply>, Status> {
        cairn_proto::check_push(&push)?;
        let mut acks = Vec::new();
        let ack = |source, incarnation, seq, outcome| BatchAnswer {
            source,
            incarnation,
            seq,
            outcome,
        };
        for lease in &push.renew {
            let (source, incarnation) = (SourceId(lease.source), Incarnation(lease.incarnation));
            let known = self.state.registry().sources.get(&source);
            let outcome = match known.map(|known| (known.incarnation, known.lease)) {
                None => BatchOutcome::UnknownSource,
                Some((current, _)) if current != incarnation => BatchOutcome::Fenced { current },
                Some((_, lease)) => {
                    *self.renewals.entry(source).or_default() += 1;
                    if matches!(lease, LeaseState::Lapsed(_)) && !self.ignore_renewals {
                        self.apply(&Command::RestoreLease { source, incarnation });
                    }
                    continue;
                }
            };
            acks.push(ack(source, incarnation, Seq(0), outcome).into());
        }
        for batch in push.batches {
            let (traceparent, mut batch) = (batch.traceparent.clone(), Batch::try_from(batch)?);
            if std::mem::take(&mut self.corrupt_next) {
                batch.ops.retain(|op| !matches!(op, Op::Store { .. }));
            }
            let Reply::Batches(mut outcomes) = self.apply(&Command::Batches(vec![batch.clone()])) else {
                return Err(Status::internal("unexpected reply to batches"));
            };
            if !self.drop_acks {
                acks.push(ack(batch.source, batch.incarnation, batch.seq, outcomes.remove(0)).into());
            }
            self.batches.push((batch, traceparent));
        }
        Ok((!acks.is_empty()).then(|| v1::PushReply {
            acks,
            applied_index: self.state.applied().0,
            reused: Vec::new(),
        }))
    }
}
