//! An engine with vLLM's scheduler, pipeline stages, and ranks behind one address.

use std::collections::VecDeque;

use cairn_routing::{LoadReport, Micros};

pub const TOKEN_US: u64 = 200;
const STEP_US: u64 = 30_000;
const STEP_TOKENS: u32 = 8_192;

#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub stages: usize,
    pub ranks: usize,
}

impl Shape {
    pub const ORDINARY: Self = Self { stages: 1, ranks: 1 };
}

struct Sequence {
    call: usize,
    prompt_left: u32,
    made: u32,
    output: u32,
    /// Whether a batch under way makes its next token.
    is_in_batch: bool,
}

#[derive(Default)]
struct Rank {
    waiting: VecDeque<Sequence>,
    running: Vec<Sequence>,
    /// When each stage is free.
    stages: Vec<Micros>,
    /// The batches under way: their ends, and the calls that get a token.
    batches: VecDeque<(Micros, Vec<usize>)>,
}

impl Rank {
    fn schedule(&mut self, now: Micros) {
        while self.batches.len() < self.stages.len() {
            let (mut left, mut prompt_tokens, mut calls) = (STEP_TOKENS, 0, Vec::new());
            for at in 0.. {
                if left > 0 && at == self.running.len() {
                    self.running.extend(self.waiting.pop_front());
                }
                let Some(sequence) = self.running.get_mut(at).filter(|_| left > 0) else {
                    break;
                };
                if !sequence.is_in_batch {
                    let tokens = sequence.prompt_left.min(left);
                    (left, prompt_tokens) = (left - tokens.max(1), prompt_tokens + tokens);
                    sequence.prompt_left -= tokens;
                    sequence.is_in_batch = sequence.prompt_left == 0;
                    calls.extend(sequence.is_in_batch.then_some(sequence.call));
                }
            }
            if left == STEP_TOKENS {
                return;
            }
            let stage = Micros((STEP_US + u64::from(prompt_tokens) * TOKEN_US) / self.stages.len() as u64);
            let end = self.stages.iter_mut().fold(now, |at, free| {
                *free = at.max(*free).plus(stage);
                *free
            });
            self.batches.push_back((end, calls));
        }
    }
}

pub struct Engine {
    ranks: Vec<Rank>,
    generated: u64,
}

impl Engine {
    pub fn new(shape: Shape) -> Self {
        let ranks = (0..shape.ranks).map(|_| Rank::default()).collect();
        let mut engine = Self { ranks, generated: 0 };
        engine.set_stages(shape.stages);
        engine
    }

    pub fn set_stages(&mut self, stages: usize) {
        for rank in &mut self.ranks {
            rank.stages = vec![rank.stages.last().copied().unwrap_or_default(); stages];
        }
    }

    /// The rank with the fewest requests gets it. Waiting ones count four times, as in vLLM.
    pub fn add(&mut self, now: Micros, call: usize, prompt: u32, output: u32) {
        let ranks = self.ranks.iter_mut();
        let rank = ranks
            .min_by_key(|rank| rank.running.len() + 4 * rank.waiting.len())
            .unwrap();
        rank.waiting.push_back(Sequence {
            call,
            prompt_left: prompt,
            made: 0,
            output,
            is_in_batch: false,
        });
        rank.schedule(now);
    }

    /// The calls that have got a token up to `now`, each with the number of its tokens.
    pub fn advance(&mut self, now: Micros) -> Vec<(usize, u32)> {
        let mut tokens = Vec::new();
        for rank in &mut self.ranks {
            while rank.batches.front().is_some_and(|(end, _)| *end <= now) {
                let (end, calls) = rank.batches.pop_front().unwrap();
                for sequence in rank.running.iter_mut().filter(|s| calls.contains(&s.call)) {
                    (sequence.made, sequence.is_in_batch) = (sequence.made + 1, false);
                    tokens.push((sequence.call, sequence.made));
                }
                rank.running.retain(|sequence| sequence.made < sequence.output);
                rank.schedule(end);
            }
        }
        self.generated += tokens.len() as u64;
        tokens
    }

    /// Requests without a first token.
    pub fn prompts(&self) -> usize {
        let all = self
            .ranks
            .iter()
            .flat_map(|rank| rank.running.iter().chain(&rank.waiting));
        all.filter(|sequence| sequence.made == 0).count()
    }

    pub fn report(&self) -> LoadReport {
        LoadReport {
            running: self.ranks.iter().map(|rank| rank.running.len() as u32).sum(),
            waiting: self.ranks.iter().map(|rank| rank.waiting.len() as u32).sum(),
            generated_tokens: Some(self.generated),
            ..LoadReport::default()
        }
    }
}
