//! Carries attempts to engines, and outputs back, until the calls end.
//!
//! In a disaggregated attempt, a prefill engine computes the prompt and holds the blocks. A decode engine then pulls
//! the blocks and generates the output.

use cairn_routing::{
    AttemptReport, AttemptResult, Cause, ExchangeEnd, Failure, Micros, Observed, ResponseEvent, WorkerEvent,
};

use super::sequences::Siblings;
use super::{Event, Fetch, World};
use crate::engine::QUEUE_FULL;
use crate::engine_model::{self, Completion, EngineHash, Finish, HashedPrompt, Output, RequestId, SubmitError};
use crate::{Call, Occasion, Outcome, State};

impl World {
    /// Begins an attempt.
    pub(super) fn start(&mut self, id: usize, (prefill, decode): (usize, usize), fetch: Fetch) {
        let hangs = self.hangs(prefill);
        let call = &mut self.calls[id];
        self.wasted += usize::from(call.sent.is_some() && (call.generated > 0 || hangs));
        call.sent.get_or_insert((self.now, prefill));
        (call.prefill_engine, call.decode_engine) = (prefill, decode);
        self.restart_attempt(id);
        self.submit(id, prefill, fetch);
    }

    /// Gives an attempt a new job id, which discards all earlier engine work for the attempt.
    pub(super) fn restart_attempt(&mut self, id: usize) {
        self.numbers.attempt = self.numbers.attempt.wrapping_add(1);
        let call = &mut self.calls[id];
        call.job = u64::from(self.numbers.attempt) << 32 | id as u64;
        (call.cached, call.first_token, call.generated, call.fetch) = (None, None, 0, None);
        call.output_steps = 0;
        call.fetched = None;
        call.siblings = Siblings::default();
    }

    /// Gives an engine its part of an attempt.
    pub(super) fn submit(&mut self, id: usize, engine: usize, fetch: Fetch) {
        self.calls[id].state = State::Running(engine);
        self.engines[engine].calls.insert(id);
        self.engines[engine].received += 1;
        if let Some(observed) = self.engines[engine].next_error(self.calls[id].request.errors) {
            return self.fail(id, observed);
        }
        let request = self.engine_request(id, engine, fetch);
        let submitted = self.operate(engine, |model, now| model.submit(now, request));
        let observed = match submitted.and_then(|()| self.submit_siblings(id, engine)) {
            Ok(()) => return,
            Err(SubmitError::QueueFull(_)) => Observed::with_status(QUEUE_FULL),
            Err(SubmitError::TooLong { .. }) => Observed {
                cause: Some(Cause::TooLong),
                ..Observed::with_status(400)
            },
            Err(SubmitError::EmptyPrompt | SubmitError::DuplicateId(_)) => Observed::with_status(400),
        };
        self.fail(id, observed);
    }

    fn engine_request(&mut self, id: usize, engine: usize, fetch: Fetch) -> engine_model::Request {
        let call = &mut self.calls[id];
        let (request, hold) = (&call.request, call.is_prefilling());
        let prompt = HashedPrompt {
            tokens: request.tokens,
            hashes: request.keys.iter().map(|key| EngineHash(key.0)).collect(),
            answer_hashes: request.answer_keys.iter().map(|key| EngineHash(key.0)).collect(),
        };
        call.peer = fetch.peer;
        let remote_tokens = if call.cached.is_some() {
            call.fetch = None;
            request.tokens
        } else {
            let fetch = self.tiers.available(fetch, &self.engines, engine, &prompt.hashes);
            let fetch = fetch.with_host(request.warm_tokens);
            call.fetch = Some(fetch).filter(|fetch| fetch.end() > 0);
            fetch.end()
        };
        let completion = Completion::Seeded {
            seed: call.number,
            len: if hold { 1 } else { request.output },
        };
        let job = RequestId(call.job);
        let plain = match &request.text {
            Some(text) => engine_model::Request {
                salt: text.salt.clone(),
                ..engine_model::Request::new(job, text.tokens.clone(), completion)
            },
            None => engine_model::Request::from_hashes(job, prompt, completion),
        };
        engine_model::Request {
            adapter: (!request.adapter.is_empty()).then(|| request.adapter.as_str().into()),
            remote_tokens,
            names_peer: call.peer.is_some(),
            hold,
            ..plain
        }
    }

    /// Delivers the engines' pending KV events, transfers and outputs.
    pub(super) fn deliver(&mut self) {
        while let Some((engine, outcome)) = self.outcomes.pop_front() {
            for batch in outcome.batches {
                self.publish(engine, batch.events);
            }
            for transfer in outcome.transfers {
                let timing = &self.engines[engine].model.config().timing;
                let call = &mut self.calls[Call::id_of(transfer.id)];
                let fetch = call.fetch.take_if(|_| call.job == transfer.id.0);
                let (job, from) = (transfer.id.0, call.prefill_engine);
                if let Some(fetch) = fetch {
                    let span = fetch.with_host(transfer.own_end).duration(transfer.tokens, timing);
                    // Warm tokens stand for hits on a GPU, which need no link.
                    let end = match call.request.warm_tokens {
                        0 => self.engines[engine].queue_load(transfer.at, span),
                        _ => transfer.at.plus(span),
                    };
                    self.schedule(end, Event::TransferDone { job, succeeded: true });
                    continue;
                }
                let factor = match call.is_split() && !call.is_prefilling() {
                    true => self.network.factor(self.engine_of(from), self.engine_of(engine)),
                    false => Some(1.0),
                };
                let span = Micros((transfer.span.0 as f64 * factor.unwrap_or(1.0)) as u64);
                let succeeded = factor.is_some();
                self.schedule(transfer.at.plus(span), Event::TransferDone { job, succeeded });
            }
            for fetch in outcome.fetches {
                self.start_fetch(engine, fetch);
            }
            for output in outcome.outputs {
                self.on_output(engine, output);
            }
        }
    }

    pub(super) fn end_transfer(&mut self, job: u64, succeeded: bool) {
        let call = &self.calls[Call::id_of(RequestId(job))];
        if let (State::Running(engine), true) = (&call.state, call.job == job || call.siblings.open.contains(&job)) {
            let (engine, id, job) = (*engine, call.id, RequestId(job));
            self.release_held_blocks(id);
            self.calls[id].failed_transfers += u32::from(!succeeded);
            if !succeeded && self.network.recomputes {
                self.operate(engine, |model, now| model.recompute(now, job));
            } else if (self.operate(engine, |model, now| model.transfer_done(now, job, succeeded))).is_some() {
                self.fail(id, Observed::with_status(500));
            }
        }
    }

    fn on_output(&mut self, engine: usize, output: Output) {
        let id = Call::id_of(output.id);
        let call = &mut self.calls[id];
        if call.siblings.open.contains(&output.id.0) {
            return self.on_sibling_output(id, &output);
        }
        if call.job != output.id.0 || call.state != State::Running(engine) {
            return;
        }
        if self.engines[engine].model.config().every_token {
            call.engine_s += self.engines[engine].token_s(call);
        }
        if call.is_prefilling() {
            return output
                .finish
                .into_iter()
                .for_each(|finish| self.start_decode(id, &finish));
        }
        let before = call.generated;
        call.generated += 1 + output.further.len() as u32;
        call.output_steps += 1;
        if call.first_token.is_none() {
            call.first_token = Some(output.at);
            if call.request.streamed {
                call.first_byte.get_or_insert(output.at);
                self.routers[call.router].on_response(self.now, id, ResponseEvent::FirstToken);
            }
        }
        if let Some(finish) = output.finish {
            match call.siblings.open.is_empty() {
                true => self.complete(id, &finish),
                false => call.siblings.own_finish = Some(finish),
            }
        } else if call.request.streamed
            && call
                .request
                .leaves_after
                .is_some_and(|most| (before + 1..=call.generated).contains(&most))
        {
            self.cancel(id, Outcome::Left);
        }
    }

    fn start_decode(&mut self, id: usize, finish: &Finish) {
        self.leave_engine(id);
        let call = &mut self.calls[id];
        call.cached = Some(finish.cached);
        self.routers[call.router].on_response(self.now, id, ResponseEvent::PrefillDone);
        let engine = call.decode_engine;
        self.submit(id, engine, Fetch::default());
    }

    pub(super) fn complete(&mut self, id: usize, finish: &Finish) {
        self.leave_engine(id);
        // A decode engine that had the whole prompt has pulled nothing.
        self.release_held_blocks(id);
        let call = &mut self.calls[id];
        let cached_tokens = call.cached.get_or_insert(finish.cached).total();
        call.first_byte.get_or_insert(self.now);
        (call.generated, call.output_steps) = (finish.output_tokens, finish.output_steps);
        if let Some(pictured) = &call.pictured
            && !call.is_copy
            && !self.engines[call.decode_engine].omits_usage
        {
            let counted = ResponseEvent::PromptCounted(&pictured.media, call.request.tokens.into());
            self.routers[call.router].on_response(self.now, id, counted);
        }
        let done = AttemptResult::Done {
            cached_tokens: self.engines[call.prefill_engine].reported_hit(cached_tokens),
        };
        let ended = AttemptReport {
            output_tokens: (!self.engines[call.decode_engine].omits_usage)
                .then_some(call.generated + call.siblings.generated),
            shown: call.shown(),
            ..done.into()
        };
        self.routers[call.router].end_attempt(self.now, id, ended, false);
        self.end(id, Outcome::Served { cached_tokens });
    }

    /// Fails the attempt of a running call. The router may retry the request.
    pub(super) fn fail(&mut self, id: usize, observed: Observed) {
        let ending = observed.ending().expect("the attempt has ended");
        let blamed = self.close_connections(id).map(|at| self.engines[at].facts.worker);
        let call = &mut self.calls[id];
        call.errors += u32::from(observed.status.is_some_and(|status| status >= 400));
        call.failure = ending.failure().or(call.failure);
        let (router, shown) = (&mut self.routers[call.router], call.shown());
        if observed.is_aborted {
            router.on_response(self.now, id, ResponseEvent::Aborted);
        }
        // A gateway doesn't tell the picker why a stream ends early.
        let is_unexplained = router.is_picker && call.first_byte.is_some() && observed.end == Some(ExchangeEnd::Cut);
        let ending = if is_unexplained {
            AttemptResult::Interrupted
        } else {
            ending
        };
        let ended = AttemptReport {
            blamed,
            shown,
            ..ending.into()
        };
        let is_retried = router.end_attempt(self.now, id, ended, call.first_byte.is_none());
        if let (Some(worker), AttemptResult::Failed(Failure::Unreachable)) = (blamed, ending) {
            router.on_worker(self.now, worker, WorkerEvent::Changed(&|facts| facts.healthy = false));
        }
        if is_retried {
            self.route(id, Occasion::Retry);
        } else if observed.is_aborted {
            self.end(id, Outcome::Aborted);
        } else {
            self.end(id, Outcome::Failed);
        }
    }

    /// The connection between client and router closes.
    pub(super) fn cancel(&mut self, id: usize, outcome: Outcome) {
        self.close_connections(id);
        let call = &self.calls[id];
        self.routers[call.router].cancel(self.now, id, call.shown());
        self.end(id, outcome);
    }

    pub(super) fn end(&mut self, id: usize, outcome: Outcome) {
        let call = &mut self.calls[id];
        (call.state, call.ended) = (State::Ended(outcome), Some(self.now));
        assert!(self.open.remove(&id), "{call} ends twice");
        self.ended.push(id);
    }

    /// Makes engines drop a call. Returns the engine that was running the call.
    fn close_connections(&mut self, id: usize) -> Option<usize> {
        let (engine, job) = (self.leave_engine(id)?, RequestId(self.calls[id].job));
        self.operate(engine, |model, now| model.cancel(now, job));
        self.cancel_siblings(id, engine);
        self.release_held_blocks(id);
        Some(engine)
    }

    fn leave_engine(&mut self, id: usize) -> Option<usize> {
        let State::Running(engine) = std::mem::take(&mut self.calls[id].state) else {
            return None;
        };
        self.engines[engine].calls.remove(&id);
        self.engines[engine].changed = self.now;
        Some(engine)
    }

    /// Frees the blocks that the prefill engine of a split holds for the decode engine.
    fn release_held_blocks(&mut self, id: usize) {
        let call = &self.calls[id];
        let (engine, job) = (call.prefill_engine, RequestId(call.job));
        if call.is_split() && self.engines[engine].model.holds(job) {
            self.operate(engine, |model, now| model.release_held(now, job));
        }
    }
}
