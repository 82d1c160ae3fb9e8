//! Drains that an agent asks for, by registering a worker with the parameter `leaving`.
//!
//! The state machine ignores the parameter. The leader writes the resulting commands. The
//! stored registration shows who started a drain. An agent's drain ends when the worker registers without the
//! parameter; an operator's drain continues.

use crate::{Command, LeaseState, Registry, SourceSpec, WorkerId};

impl Registry {
    /// The command that ends an agent's drain, if this registration does so. Commit the command first, because the
    /// registration overwrites the record of who started the drain.
    #[must_use]
    pub fn undrain_for(&self, spec: &SourceSpec) -> Option<Command> {
        let (id, known) = self.engines().find(|(_, known)| {
            known.spec.rank == spec.worker.rank && known.spec.engine_url == spec.worker.engine_url
        })?;
        let source = self.sources.get(&known.source)?;
        let may_register = source.agent == spec.agent || source.lease != LeaseState::Live;
        let has_returned = known.spec.description.is_leaving && !spec.worker.description.is_leaving;
        (known.draining && has_returned && may_register).then_some(Command::SetDraining {
            worker: id,
            draining: false,
        })
    }

    /// The command that starts the drain for which a worker has just registered.
    #[must_use]
    pub fn drain_for(&self, worker: WorkerId) -> Option<Command> {
        let known = self.workers.get(&worker)?;
        (known.spec.description.is_leaving && !known.draining)
            .then_some(Command::SetDraining { worker, draining: true })
    }
}
