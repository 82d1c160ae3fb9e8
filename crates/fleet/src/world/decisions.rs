//! Polls the routers, and carries out the decisions.

use cairn_routing::{Decision, Plan, Ticket};

use super::{Errand, Event, Fetch, TICK, World};
use crate::engine_model::RequestId;
use crate::{Call, Occasion, Outcome, Request, State, Step, Work};

impl World {
    /// Does the work of all routers that is due.
    pub(super) fn poll_routers(&mut self) {
        let (now, count) = (self.now, self.routers.len());
        let most = self.routers.iter().map(|router| 16 + 4 * router.waiting().len()).sum();
        for _ in 0usize..most {
            // Real routers poll concurrently, so none may always be the first.
            let mut in_turn = (1..=count).map(|step| (self.last_dispatched + step) % count);
            let Some((router, work)) = in_turn.find_map(|at| Some((at, self.routers[at].poll(now)?))) else {
                return;
            };
            match work {
                Work::Turn(id, waiting) => {
                    self.last_dispatched = router;
                    self.route(id, Occasion::Turn(waiting));
                }
                Work::Inquire(inquiries) => self.inquire(router, inquiries),
                Work::Examine(examinations) => self.examine(router, examinations),
                Work::Abort(ids) => ids.into_iter().for_each(|id| self.end(id, Outcome::Aborted)),
            }
            self.deliver();
            if !self.errands.is_empty() {
                return;
            }
        }
        self.spun.get_or_insert(now);
        self.rests_until = now.plus(TICK);
    }

    pub(super) fn route(&mut self, id: usize, occasion: Occasion) {
        let call = &mut self.calls[id];
        if let Some(pictured) = &mut call.pictured {
            self.routers[call.router].size_media(&mut pictured.media);
        }
        if self.settings.has_control_plane {
            return self.errands.push_back(Errand::Route(id, occasion));
        }
        let (call, block) = (&self.calls[id], self.block_tokens());
        self.tiers.look_up((call.router, &call.request), &self.engines, block);
        let request = (&call.facts(block, self.may_split), call.request.claim);
        let step = self.routers[call.router].route(self.now, (id, occasion), request, self.tiers.reuse());
        self.act(id, step);
    }

    pub(super) fn act(&mut self, id: usize, step: Step) {
        let call = &mut self.calls[id];
        if call.sent.is_none() && !matches!(step, Step::Wait) {
            self.decided.push(id);
        }
        match step {
            Step::Send(decision, copy) => self.follow(id, &decision, copy),
            Step::Wait => (call.state, call.was_queued) = (State::Waiting, true),
            Step::Later(at) => {
                let job = call.job;
                self.schedule(at, Event::Retry(job));
            }
            // The client of a failed attempt gets that attempt's error.
            Step::Refuse(refusal) if call.sent.is_none() => self.end(id, Outcome::Refused(refusal)),
            Step::Refuse(_) | Step::GiveUp => self.end(id, Outcome::Failed),
        }
    }

    pub(super) fn retry_later(&mut self, job: u64) {
        let call = &self.calls[Call::id_of(RequestId(job))];
        if call.job == job && call.state == State::Undecided {
            self.route(call.id, Occasion::Retry);
        }
    }

    fn follow(&mut self, id: usize, decision: &Decision, copy: Option<Ticket>) {
        if decision.is_urgent() {
            self.want_early_frame(self.calls[id].router);
        }
        let engines = self.engines_of(id, decision.plan);
        let (router, reader) = (self.calls[id].router, &self.engines[engines.0]);
        let (fetch, predicted_tokens) = self.tiers.fetch_of(router, decision, reader);
        self.choices.predicted_tokens += u64::from(predicted_tokens);
        *self.choices.reasons.entry(decision.reason.as_str()).or_default() += 1;
        self.calls[id].estimate = decision.terms;
        self.calls[id].new_tokens = self.tiers.new_tokens(&self.calls[id].request, engines.0);
        if let Some(ticket) = copy {
            self.send_copy(id, ticket);
        }
        self.start(id, engines, fetch);
    }

    /// Lets an engine compute the prompt of a turn that stays on a draining engine.
    fn send_copy(&mut self, of: usize, ticket: Ticket) {
        let (router, engines) = (self.calls[of].router, self.engines_of(of, ticket.plan()));
        let request = Request {
            output: 1,
            streamed: false,
            timeout: None,
            ..self.calls[of].request.clone()
        };
        let new_tokens = self.tiers.new_tokens(&request, engines.0);
        let id = self.add_call(router, request);
        (self.calls[id].is_copy, self.calls[id].new_tokens) = (true, new_tokens);
        self.calls[id].estimate.new_tokens = self.calls[of].facts(self.block_tokens(), false).prompt_tokens;
        self.routers[router].adopt_copy(id, ticket);
        self.start(id, engines, Fetch::default());
    }

    /// The engine that computes the prompt of a call, and the engine that generates the output.
    fn engines_of(&self, id: usize, plan: Plan) -> (usize, usize) {
        let workers = match plan {
            Plan::Whole { worker } => [worker; 2],
            Plan::Split { prefill, decode } => [prefill, decode],
        };
        let engines = workers.map(|worker| worker.0 as usize);
        for (call, engine) in engines.map(|at| (&self.calls[id], &self.engines[at])) {
            // With a control plane, routers learn of faults late.
            let may_be_unaware = self.settings.has_control_plane;
            assert!(
                may_be_unaware || engine.can_serve(&call.request),
                "{call} is sent to {:?}",
                engine.facts
            );
        }
        engines.map(|front| self.balance(front)).into()
    }
}
