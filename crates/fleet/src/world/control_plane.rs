//! Lets the caller simulate the control plane: agents, the index, health checks and the frames between routers.
//!
//! The world still has the clock, the engines, the routers and the attempts. The caller gets all other work as an
//! [`Errand`].

use cairn_routing::{Micros, RequestFacts, ReuseByWorker};

use super::{Event, World};
use crate::engine_model::CacheEvent;
use crate::{Occasion, State, Step};

/// Work that a world with [`crate::Settings::has_control_plane`] needs from the caller. Do all errands before the next
/// [`World::step`].
#[derive(Debug)]
pub enum Errand {
    /// Publish these KV events of an engine.
    Publish(usize, Vec<CacheEvent>),
    /// Look up a call in its router's view, and pass the result to [`World::decide`].
    Route(usize, Occasion),
    /// The time of the reminder with this number has come.
    Remind(u64),
}

impl World {
    /// Puts an event of the caller on the timeline. The event comes back as [`Errand::Remind`].
    pub fn remind(&mut self, at: Micros, number: u64) {
        self.schedule(at, Event::Remind(number));
    }

    /// The facts that the router knows about a call.
    #[must_use]
    pub fn facts(&self, id: usize) -> RequestFacts<'_> {
        self.calls[id].facts(self.block_tokens(), self.may_split)
    }

    /// Lets a router decide about a call. [`World::carry_out`] has to follow, unless the call ends first.
    pub fn decide(&mut self, id: usize, occasion: Occasion, reuse: &impl ReuseByWorker) -> Step {
        self.calls[id].state = State::Undecided;
        let call = &self.calls[id];
        let request = (&call.facts(self.block_tokens(), self.may_split), call.request.claim);
        self.routers[call.router].route(self.now, (id, occasion), request, reuse)
    }

    /// Does what a router has decided. The caller may first let time pass, for the request's transit to the engine.
    pub fn carry_out(&mut self, id: usize, step: Step) {
        self.act(id, step);
        self.deliver();
    }
}
