//! The routers' inputs apart from responses: load reports, frames and probe results.

use cairn_index::WorkerId;
use cairn_routing::{
    AttemptResult, Examination, ExchangeEnd, FrameOutcome, Inquiry, Liveness, Micros, Observed, Probed, Reach,
    WATCH_INTERVAL, WorkerEvent,
};

use super::{Event, FRAME_INTERVAL, TICK, World};
use crate::Call;
use crate::engine::QUEUE_FULL;

/// The time that an early frame takes through two index nodes, which each collect frames for 1 to 2 ms.
const FRAME_DELAY: Micros = Micros::from_ms(6);

impl World {
    pub(super) fn report(&mut self) {
        for (at, engine) in self.engines.iter().enumerate() {
            let Some(report) = self
                .report_of(at)
                .filter(|_| engine.facts.healthy && engine.shows_metrics())
            else {
                continue;
            };
            for router in &mut self.routers {
                router.on_report(self.now, engine.facts.worker, &report);
            }
        }
        self.schedule(self.now.plus(self.settings.report_interval), Event::Reports);
    }

    pub(super) fn exchange_frames(&mut self) {
        let frames: Vec<_> = self.routers.iter_mut().map(|router| router.frame(self.now)).collect();
        for (to, router) in self.routers.iter_mut().enumerate() {
            for (_, frame) in frames.iter().enumerate().filter(|(from, _)| *from != to) {
                assert_eq!(router.on_frame(self.now, frame), FrameOutcome::Applied);
            }
        }
        self.schedule(self.now.plus(FRAME_INTERVAL), Event::Frames);
    }

    /// Has a router send a frame before the next exchange.
    pub(super) fn want_early_frame(&mut self, router: usize) {
        if self.routers.len() > 1
            && !self.settings.has_control_plane
            && let Some(at) = self.routers[router].early_frame_from.take()
        {
            self.schedule(at.max(self.now).plus(FRAME_DELAY), Event::EarlyFrame(router));
        }
    }

    pub(super) fn send_early_frame(&mut self, from: usize) {
        let Some(sender) = self.routers.get_mut(from) else {
            return;
        };
        let frame = sender.frame(self.now);
        sender.early_frame_from = Some(self.now.plus(frame.pause()));
        for (_, router) in self.routers.iter_mut().enumerate().filter(|(to, _)| *to != from) {
            assert_eq!(router.on_frame(self.now, &frame), FrameOutcome::Applied);
        }
    }

    pub(super) fn begin_watching(&mut self) {
        if !std::mem::replace(&mut self.is_watching, true) {
            self.schedule_watch();
        }
    }

    fn schedule_watch(&mut self) {
        let at = (self.now.0 / WATCH_INTERVAL.0 + 1) * WATCH_INTERVAL.0;
        self.schedule(Micros(at), Event::Watch);
    }

    /// Lets routers check the open requests, and end the attempts on silent engines.
    pub(super) fn watch(&mut self) {
        let (finds_stalls, mut watched) = (self.settings.finds_stalls, Vec::new());
        for engine in &self.engines {
            for (job, tokens, steps) in engine.model.generated() {
                let call = &mut self.calls[Call::id_of(job)];
                (call.generated, call.output_steps) = (tokens, steps);
                if !finds_stalls && call.shown().events > 0 && call.request.claim.tpot_slo.is_some() {
                    watched.push(call.id);
                }
            }
            if finds_stalls {
                watched.extend(&engine.calls);
            }
        }
        let (block, engines) = (self.block_tokens(), &self.engines);
        let reach = |worker: WorkerId| match &engines[worker.0 as usize] {
            engine if engine.facts.healthy => Reach::Answers,
            engine if engine.is_frozen => Reach::Frozen,
            _ => Reach::Closed,
        };
        watched.retain(|id| {
            let call = &self.calls[*id];
            let movable = call.first_byte.is_none().then(|| call.facts(block, self.may_split));
            self.routers[call.router].gives_up(self.now, (*id, call.shown()), movable.as_ref(), &reach)
        });
        for id in watched {
            self.fail(id, Observed::without_response(ExchangeEnd::GivenUp));
        }
        self.schedule_watch();
    }

    /// Answers a router's inquiries about silent workers.
    pub(super) fn inquire(&mut self, router: usize, inquiries: Vec<(WorkerId, Inquiry)>) {
        for (worker, inquiry) in inquiries {
            let engine = &self.engines[worker.0 as usize];
            match inquiry {
                Inquiry::Counters if engine.shows_metrics() => {
                    if let Some(report) = self.report_of(worker.0 as usize) {
                        let (counters, age) = (report.counters, Micros(0));
                        self.routers[router].on_worker(self.now, worker, WorkerEvent::Counters { counters, age });
                    }
                }
                Inquiry::Probe if engine.serves_only_clients || engine.fixed_answer.is_some() => {
                    self.routers[router].on_worker(self.now, worker, WorkerEvent::Probed(Probed::Refused));
                }
                Inquiry::Probe if engine.delays_probes => {
                    let at = self.groups[engine.group].step_end().unwrap_or(self.now).max(self.now);
                    let (router, engine) = (router as u32, worker.0);
                    self.schedule(at, Event::Probe { router, engine });
                }
                Inquiry::Probe => self.answer_probe(router as u32, worker.0),
                Inquiry::Counters | Inquiry::Events => {}
            }
        }
    }

    pub(super) fn answer_probe(&mut self, router: u32, engine: u32) {
        if self.hangs(engine as usize) {
            self.schedule(self.now.plus(TICK), Event::Probe { router, engine });
        } else if let Some(router) = self.routers.get_mut(router as usize) {
            router.on_worker(self.now, WorkerId(engine), WorkerEvent::Probed(Probed::Served));
        }
    }

    /// A router examines the workers on which requests have failed.
    pub(super) fn examine(&mut self, router: usize, examinations: Vec<(WorkerId, Examination)>) {
        for (worker, examination) in examinations {
            let hangs = self.hangs(worker.0 as usize);
            let engine = &mut self.engines[worker.0 as usize];
            let event = match examination {
                Examination::Check if engine.facts.healthy => WorkerEvent::Checked(Liveness::Alive),
                Examination::Check => WorkerEvent::Checked(Liveness::Dead),
                Examination::Test if hangs && engine.fixed_answer.is_none() => {
                    WorkerEvent::Tested(AttemptResult::Cancelled)
                }
                Examination::Test => {
                    let status = if engine.is_full() { QUEUE_FULL } else { 200 };
                    let observed = engine.next_error(None).unwrap_or(Observed::with_status(status));
                    WorkerEvent::Tested(observed.ending().expect("the test has ended"))
                }
            };
            self.routers[router].on_worker(self.now, worker, event);
        }
    }
}
