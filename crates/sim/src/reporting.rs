//! The connection from agents to the index: registrations, batches and their replies.

use cairn_index::RegisterOutcome;
use cairn_ingest::{Effect, Registration, Source};

use crate::model::{Event, FromAgent, Generation, ToAgent, ToNode};
use crate::simulation::{Link, Simulation};

/// Interval between lease renewals, in microseconds.
const RENEW_US: u64 = 500_000;
/// Maximum number of batches per message.
const PUSH_BATCHES: usize = 8;

impl Simulation {
    pub(crate) fn agent_register(&mut self, agent: usize, generation: Generation) {
        if !self.agent_is_responsive(agent, generation) {
            if self.agents[agent].up && self.agents[agent].generation == generation {
                self.after(100_000, Event::AgentRegister { agent, generation });
            }
            return;
        }
        if self.agents[agent].registering.is_some() {
            return;
        }
        let process = &mut self.agents[agent];
        let Some(source) = process.source.as_ref() else { return };
        let resume = source.resume();
        // Like a real agent, this one sends no batches before the reply, which names the last batch before the registration.
        (process.registering, process.ready) = (Some(self.now), false);
        let message = ToNode::Register {
            from: FromAgent {
                agent,
                generation,
                conn: process.conn,
            },
            spec: Box::new(process.spec(&self.plan)),
            resume,
        };
        self.record("agent registers", &[agent as u64, resume.map_or(0, |i| i.0)]);
        self.send_to_node(agent, message);
    }

    pub(crate) fn send_to_node(&mut self, agent: usize, message: ToNode) {
        let (node, conn) = (self.agents[agent].node, self.agents[agent].conn);
        let event = Event::NodeReceive {
            node,
            message: Box::new(message),
        };
        self.send(Link::ToNode, agent, node, conn, event);
    }

    /// Executes the effects of the source and sends pending batches.
    pub(crate) fn agent_drive(&mut self, agent: usize) {
        let generation = self.agents[agent].generation;
        if !self.agent_is_responsive(agent, generation) {
            return;
        }
        loop {
            let process = &mut self.agents[agent];
            let Some(effect) = process.source.as_mut().and_then(Source::poll_effect) else {
                break;
            };
            match effect {
                Effect::RequestReplay { from } => {
                    let (conn, engine) = (process.events_conn, process.engine);
                    let event = Event::ReplayRequest {
                        agent,
                        generation,
                        conn,
                        from,
                    };
                    self.send(Link::Replay, agent, engine, conn, event);
                }
                Effect::Reregister => {
                    self.record("agent starts a new incarnation", &[agent as u64]);
                    self.agents[agent].reset_connection();
                    self.agent_register(agent, generation);
                }
                Effect::Stop { current } => {
                    // Another agent, or a delayed registration of this one, owns the source. Register again, and retry
                    // while it is held.
                    self.record("agent is fenced", &[agent as u64, current.0]);
                    self.agents[agent].reset_connection();
                    self.after(300_000, Event::AgentRegister { agent, generation });
                }
            }
        }
        self.agent_push(agent);
    }

    fn agent_push(&mut self, agent: usize) {
        let now = self.ms();
        let process = &mut self.agents[agent];
        let Some(source) = process.source.as_mut() else { return };
        let Some(registration) = source.registration().cloned() else {
            return;
        };
        if !process.ready {
            return;
        }
        loop {
            let mut batches = Vec::new();
            while batches.len() < PUSH_BATCHES {
                let Some(source) = self.agents[agent].source.as_mut() else {
                    return;
                };
                let Some(batch) = source.next_batch(now) else { break };
                batches.push(batch.clone());
            }
            let process = &mut self.agents[agent];
            let due = self.now - process.renewed_at >= RENEW_US;
            if batches.is_empty() && !due {
                return;
            }
            if due {
                process.renewed_at = self.now;
            }
            if !batches.is_empty() {
                process.waiting_since.get_or_insert(self.now);
                process.unanswered += batches.len() as u64;
            }
            let from = FromAgent {
                agent,
                generation: process.generation,
                conn: process.conn,
            };
            let renew = due.then_some((registration.source, registration.incarnation));
            let seqs: Vec<u64> = batches.iter().map(|b| b.seq.0).collect();
            let done = batches.len() < PUSH_BATCHES;
            self.record(
                "agent pushes",
                &[&[agent as u64, registration.incarnation.0], seqs.as_slice()].concat(),
            );
            self.send_to_node(agent, ToNode::Push { from, batches, renew });
            if done {
                return;
            }
        }
    }

    pub(crate) fn agent_receive(&mut self, agent: usize, generation: Generation, conn: u64, message: ToAgent) {
        if !self.agent_is_responsive(agent, generation) || self.agents[agent].conn != conn {
            return;
        }
        match message {
            ToAgent::Registered(outcome) => self.agent_registered(agent, generation, outcome),
            ToAgent::Acks(acks) => {
                let now = self.ms();
                for (source, incarnation, seq, outcome) in acks {
                    self.record("agent gets acknowledgement", &[agent as u64, incarnation.0, seq.0]);
                    self.check_ack(source, incarnation, seq, &outcome);
                    let process = &mut self.agents[agent];
                    process.unanswered = process.unanswered.saturating_sub(1);
                    process.waiting_since = (process.unanswered > 0).then_some(self.now);
                    if let Some(source) = process.source.as_mut() {
                        source.acked(now, incarnation, seq, &outcome);
                    }
                }
                self.agent_drive(agent);
            }
            ToAgent::Audit {
                seq,
                incarnation,
                holders,
            } => {
                let now = self.ms();
                let process = &mut self.agents[agent];
                if let Some(source) = process.source.as_mut()
                    && source.registration().is_some_and(|r| r.incarnation == incarnation)
                {
                    let outcome = source.audit(now, seq, &holders);
                    if outcome == cairn_ingest::AuditOutcome::Mismatch {
                        self.report_mismatch(agent);
                    }
                }
                self.agent_drive(agent);
            }
        }
    }

    fn agent_registered(&mut self, agent: usize, generation: Generation, outcome: RegisterOutcome) {
        self.agents[agent].registering = None;
        match outcome {
            RegisterOutcome::Registered {
                source,
                incarnation,
                worker: _,
                holders,
                seq,
                resumed,
            } => {
                self.record(
                    "agent is registered",
                    &[agent as u64, incarnation.0, seq.0, u64::from(resumed)],
                );
                let now = self.ms();
                let process = &mut self.agents[agent];
                process.ready = true;
                if let Some(own) = process.source.as_mut() {
                    own.registered(
                        now,
                        Registration {
                            source,
                            incarnation,
                            holders,
                            seq,
                            resumed,
                        },
                    );
                }
                self.agent_drive(agent);
            }
            RegisterOutcome::HeldBy { .. } => {
                self.record("agent waits for held source", &[agent as u64]);
                let nodes = self.plan.nodes;
                self.agents[agent].node = (self.agents[agent].node + 1) % nodes;
                self.after(500_000, Event::AgentRegister { agent, generation });
            }
            RegisterOutcome::Invalid { reason } => self.violated(
                "INV-05",
                format!("the registration of agent {agent} was rejected: {reason}"),
            ),
        }
    }
}
