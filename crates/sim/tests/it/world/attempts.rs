//! Carries calls between routers and engines, until they end.

use cairn_index::WorkerId;
use cairn_routing::{End, Ending, Micros, Observed, Plan, Ticket, WATCH_INTERVAL};

use super::router::Step;
use super::{Call, FRAME_INTERVAL, Outcome, Request, State, World};

impl World {
    /// Does what a router has decided.
    pub(super) fn follow(&mut self, id: usize, step: Step) {
        if self.calls[id].sent.is_none() && !matches!(step, Step::Wait(_)) {
            self.decided.push(id);
        }
        match step {
            Step::Wait(place) => self.calls[id].state = State::Waiting(place),
            Step::End(outcome) => self.end(id, outcome),
            Step::Send { ticket, copy } => {
                self.start(id, ticket);
                if let Some(ticket) = copy {
                    self.start_copy(id, ticket);
                }
            }
        }
    }

    /// Delivers what an engine has generated in the last tick.
    pub(super) fn step(&mut self, engine: usize) {
        for output in self.engines[engine].step(self.now) {
            let id = output.id.0 as usize;
            let call = &mut self.calls[id];
            if call.ended.is_some() {
                continue;
            }
            call.engine_s += self.engines[engine].token_s(call);
            call.generated += 1;
            if call.request.streamed || output.finish.is_some() {
                call.first_byte.get_or_insert(Micros(output.at.0));
            }
            if call.request.streamed {
                self.routers[call.router].on_output(self.now, call);
            }
            if let Some(finish) = output.finish {
                let cached_tokens = finish.cached.total();
                self.release(
                    id,
                    Ending::Done {
                        cached_tokens: Some(cached_tokens),
                    },
                );
                self.end(id, Outcome::Served { cached_tokens });
            } else if call.request.streamed && call.request.leaves_after == Some(call.generated) {
                self.cancel(id, Outcome::Left);
            }
        }
    }

    /// Runs the timers of clients, and those that routers have for each call.
    pub(super) fn watch_calls(&mut self) {
        for id in self.open.iter().copied().collect::<Vec<_>>() {
            let call = &mut self.calls[id];
            let age = self.now.since(call.arrived);
            let is_watched = age >= WATCH_INTERVAL && age.0 % WATCH_INTERVAL.0 < FRAME_INTERVAL.0;
            if call.request.timeout.is_some_and(|timeout| age >= timeout) {
                self.cancel(id, Outcome::Left);
            } else if matches!(call.state, State::Failing(..)) {
                self.retry(id);
            } else if is_watched && self.routers[call.router].gives_up(self.now, call, &self.engines) {
                self.fail(id, Observed::without_response(End::GivenUp));
            }
        }
    }

    /// The attempt of a call fails.
    pub(super) fn fail(&mut self, id: usize, observed: Observed) {
        let ending = observed.ending().unwrap();
        let worker = WorkerId(self.release(id, ending).unwrap() as u32);
        let call = &mut self.calls[id];
        self.routers[call.router].examine_suspects(self.now, &mut self.engines);
        if call.first_byte.is_some() || call.is_copy {
            return self.end(id, Outcome::Failed);
        }
        call.attempts.excluded.push(worker);
        call.state = State::Failing(worker, ending.failure().unwrap());
        self.retry(id);
    }

    /// An engine aborts all its calls, and lives on.
    pub fn abort(&mut self, engine: usize) {
        let observed = Observed {
            is_aborted: true,
            expects_output: true,
            ..Observed::with_status(200)
        };
        for id in self.engines[engine].calls.clone() {
            self.release(id, observed.ending().unwrap());
            self.end(id, Outcome::Aborted);
        }
    }

    /// The connection between client and router closes.
    pub(super) fn cancel(&mut self, id: usize, outcome: Outcome) {
        self.release(id, Ending::Cancelled);
        self.end(id, outcome);
    }

    fn start(&mut self, id: usize, ticket: Box<Ticket>) {
        let Plan::Whole { worker } = ticket.plan() else {
            panic!("{} was split", self.calls[id])
        };
        let at = worker.0 as usize;
        let (call, engine) = (&mut self.calls[id], &mut self.engines[at]);
        self.wasted += usize::from(call.sent.is_some() && (call.generated > 0 || engine.hangs));
        call.sent.get_or_insert((self.now, at));
        call.new_tokens = call.request.tokens - engine.reuse(&call.request).tokens();
        (call.state, call.generated) = (State::Running(at, ticket), 0);
        engine.received += 1;
        match engine.status() {
            200 => engine.submit(self.now, call),
            status => self.fail(id, Observed::with_status(status)),
        }
    }

    fn start_copy(&mut self, of: usize, ticket: Box<Ticket>) {
        let (id, original) = (self.calls.len(), &self.calls[of]);
        let request = Request {
            output: 1,
            streamed: false,
            timeout: None,
            ..original.request.clone()
        };
        self.calls.push(Call {
            is_copy: true,
            ..Call::new(id, original.router, self.now, request)
        });
        self.open.insert(id);
        self.start(id, ticket);
    }

    fn retry(&mut self, id: usize) {
        let call = &mut self.calls[id];
        if let Some(step) = self.routers[call.router].retry(self.now, call, &self.engines) {
            self.follow(id, step);
        }
    }

    /// Frees a call's place in the queue or on an engine. Returns that engine.
    fn release(&mut self, id: usize, ending: Ending) -> Option<usize> {
        let call = &mut self.calls[id];
        match std::mem::take(&mut call.state) {
            State::Running(engine, ticket) => {
                self.engines[engine].close(self.now, id);
                self.routers[call.router].finish(self.now, call, *ticket, ending);
                return Some(engine);
            }
            State::Waiting(place) => self.routers[call.router].withdraw(self.now, place),
            State::Undecided | State::Failing(..) | State::Ended(_) => {}
        }
        None
    }

    fn end(&mut self, id: usize, outcome: Outcome) {
        let call = &mut self.calls[id];
        (call.state, call.ended) = (State::Ended(outcome), Some(self.now));
        assert!(self.open.remove(&id), "{call} ends twice");
    }
}
