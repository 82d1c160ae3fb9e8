//! The clients of a plan. Each user has its own random numbers, so it sends the same requests under every policy.

use cairn_routing::{Claim, Micros};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::plan::{BLOCK, Plan, Prompts};
use crate::world::{Request, World, keys, seconds};

/// A user that got nothing waits so much longer.
const BACKOFF: Micros = seconds(1);
const BYTES_PER_TOKEN: u64 = 4;

pub struct Clients<'a> {
    plan: &'a Plan,
    users: Vec<User>,
}

struct User {
    client: usize,
    random: SmallRng,
    due: Micros,
    /// The call that it waits for.
    call: Option<usize>,
    /// Its latest prompt, and how many turns will follow that.
    text: u64,
    tokens: u32,
    turns_left: u32,
}

impl<'a> Clients<'a> {
    pub fn new(plan: &'a Plan) -> Self {
        let mut random = SmallRng::seed_from_u64(!plan.settings.seed);
        let clients = (0..plan.clients.len()).flat_map(|at| std::iter::repeat_n(at, plan.clients[at].users));
        let users = clients.map(|client| User {
            client,
            random: SmallRng::from_rng(&mut random),
            due: seconds(plan.clients[client].starts_s).plus(Micros::from_ms(random.random_range(0..10_000))),
            call: None,
            text: 0,
            tokens: 0,
            turns_left: 0,
        });
        Self {
            plan,
            users: users.collect(),
        }
    }

    pub fn act(&mut self, world: &mut World) {
        for user in &mut self.users {
            let client = &self.plan.clients[user.client];
            if let Some(id) = user
                .call
                .take_if(|id| client.is_light || world.calls[*id].ended.is_some())
            {
                let pause_ms = user.random.random_range(client.pause_ms / 2..client.pause_ms * 3 / 2);
                user.due = world.now.plus(Micros::from_ms(pause_ms));
                if !client.is_light && world.calls[id].first_byte.is_none() {
                    user.due = user.due.plus(BACKOFF);
                }
            }
            if user.call.is_none() && user.due <= world.now {
                let router = client
                    .router
                    .unwrap_or_else(|| user.random.random_range(0..world.routers.len()));
                user.call = Some(world.send(router, user.next_request(self.plan)));
            }
        }
    }
}

impl User {
    fn next_request(&mut self, plan: &Plan) -> Request {
        let (client, own_text) = (&plan.clients[self.client], self.client as u64);
        let longer = self.tokens + client.output + self.random.random_range(BLOCK..3 * BLOCK);
        if client.prompts == Prompts::Repeated {
            (self.text, self.tokens) = (own_text, client.tokens);
        } else if self.turns_left > 0 && longer + client.output < plan.fleet.memory_tokens / 4 * 3 {
            (self.tokens, self.turns_left) = (longer, self.turns_left - 1);
        } else {
            (self.text, self.tokens) = (
                self.random.random(),
                self.random.random_range(client.tokens * 3 / 4..=client.tokens),
            );
            if let Prompts::Turns(turns) = client.prompts {
                self.turns_left = turns - 1;
            }
        }
        let mut prompt = keys(self.text, self.tokens / BLOCK);
        if client.prompts == Prompts::SharedPrefix {
            let prefix = keys(own_text, client.tokens / 2 / BLOCK);
            prompt[..prefix.len()].copy_from_slice(&prefix);
        }
        let output = self.random.random_range(client.output * 3 / 4..=client.output);
        Request {
            client: self.client,
            keys: prompt,
            tokens: self.tokens,
            output,
            max_tokens: client.names_limit.then_some(client.output),
            streamed: client.streams,
            adapter: client.adapter.to_owned(),
            claim: Claim {
                bytes: BYTES_PER_TOKEN * u64::from(self.tokens),
                ..client.claim
            },
            body: (client.prompts == Prompts::Repeated).then_some(own_text),
            leaves_after: client.reads_percent.map(|percent| (output * percent / 100).max(1)),
            timeout: client.timeout_s.map(seconds),
            ..Request::default()
        }
    }
}
