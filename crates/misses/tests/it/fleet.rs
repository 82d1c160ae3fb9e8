//! A chat template, a tokenizer, workers with LRU caches, and routers with a detector each.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use cairn_blocks::BlockKey;
use cairn_misses::{Cause, Causes, Detector, Hits, Outline, Prompt, RecentLosses};
use cairn_numbers::{SplitMix, mix};
use serde_json::Value;

const BLOCK_TOKENS: usize = 16;

#[derive(Clone, Copy, Default)]
pub struct Template {
    pub has_tools_first: bool,
    /// Drops the reasoning before the last user message.
    pub drops_reasoning: bool,
    /// The engine moves later system messages to the top.
    pub moves_system: bool,
}

/// A request as routers see it.
pub struct Request {
    pub outline: Option<Arc<Outline>>,
    root: BlockKey,
    keys: Vec<BlockKey>,
    pub tokens: u32,
}

fn text(value: &Value) -> &str {
    value.as_str().or(value[0]["text"].as_str()).unwrap_or_default()
}

impl Template {
    pub fn read(self, body: &Value) -> Request {
        let mut body = body.clone();
        let messages = body["messages"].as_array_mut().unwrap();
        let is_system = |message: &Value| message["role"] == "system";
        let moves = self.moves_system && messages.iter().skip(1).any(is_system);
        if moves {
            let all: String = messages
                .iter()
                .filter(|m| is_system(m))
                .map(|m| text(&m["content"]))
                .collect();
            messages.retain(|message| !is_system(message));
            messages.insert(0, serde_json::json!({"role": "system", "content": all}));
        }
        let messages = body["messages"].as_array().unwrap();
        let is_plain = |message: &Value| message.as_object().unwrap().len() == 2 && message["content"].is_string();
        let outline = if body.as_object().unwrap().len() == 1 && messages.iter().all(is_plain) {
            let texts = messages.iter().map(|m| (text(&m["role"]), text(&m["content"])));
            Outline::of_plain(texts.map(|(role, text)| (role.as_bytes(), text.as_bytes())))
        } else {
            Outline::of_chat(&body)
        };
        let root = tokenize(text(&body["cache_salt"])).iter().fold(1, |a, b| mix(a ^ b));
        let tokens = tokenize(&self.render(&body));
        let keys = tokens.as_chunks::<BLOCK_TOKENS>().0.iter().scan(root, |key, block| {
            *key = block.iter().fold(*key, |a, b| mix(a ^ b));
            Some(BlockKey(*key))
        });
        Request {
            outline: Some(Arc::new(if moves { outline.with_moved_messages() } else { outline })),
            root: BlockKey(root),
            keys: keys.collect(),
            tokens: tokens.len() as u32,
        }
    }

    fn render(self, body: &Value) -> String {
        let messages = body["messages"].as_array().unwrap();
        let last_user = messages.iter().rposition(|message| message["role"] == "user");
        let mut prompt = text(&body["reasoning_effort"]).to_owned();
        let tools_at = usize::from(!self.has_tools_first && messages[0]["role"] == "system");
        for (at, message) in messages.iter().enumerate() {
            if at == tools_at && body["tools"].is_array() {
                prompt += &body["tools"].to_string();
            }
            prompt += &format!("<{}\n", text(&message["role"]));
            if !self.drops_reasoning || Some(at) > last_user {
                prompt += text(&message["reasoning_content"]);
            }
            prompt += text(&message["content"]);
            for call in message["tool_calls"].as_array().into_iter().flatten() {
                prompt += text(&call["function"]["name"]);
                prompt += text(&call["function"]["arguments"]);
            }
            prompt += ">\n";
        }
        prompt + "<assistant\n<think"
    }
}

/// Words of up to eight letters, and pairs of other characters. So prose has far more bytes a token than JSON or code.
fn tokenize(text: &str) -> Vec<u64> {
    let mut tokens = Vec::new();
    let is_word = |byte: &u8| byte.is_ascii_alphabetic();
    for run in text
        .as_bytes()
        .chunk_by(|a, b| is_word(a) == is_word(b))
        .filter(|run| run != b" ")
    {
        let pieces = run.chunks(if is_word(&run[0]) { 8 } else { 2 });
        tokens.extend(pieces.map(|piece| piece.iter().fold(0, |token, byte| token << 8 | u64::from(*byte))));
    }
    tokens
}

/// Evicts the least recently used blocks, the end of a prompt first.
#[derive(Default)]
pub struct Cache {
    used: HashMap<u64, u64>,
    order: BTreeSet<(u64, u64)>,
    clock: u64,
}

impl Cache {
    pub fn hit(&self, request: &Request) -> u32 {
        let blocks = request.keys.partition_point(|key| self.used.contains_key(&key.0));
        (blocks * BLOCK_TOKENS) as u32
    }

    /// `capacity` is in tokens.
    pub fn store(&mut self, request: &Request, capacity: Option<usize>) {
        let Some(capacity) = capacity else {
            let new = &request.keys[self.hit(request) as usize / BLOCK_TOKENS..];
            return self.used.extend(new.iter().map(|key| (key.0, 0)));
        };
        for key in request.keys.iter().rev() {
            self.clock += 1;
            if let Some(old) = self.used.insert(key.0, self.clock) {
                self.order.remove(&(old, key.0));
            }
            self.order.insert((self.clock, key.0));
        }
        while self.used.len() > capacity / BLOCK_TOKENS {
            self.used.remove(&self.order.pop_first().unwrap().1);
        }
    }
}

pub struct Fleet {
    routers: Vec<(Detector, RecentLosses)>,
    pub workers: [Cache; 2],
    /// Of each worker, in tokens.
    capacity: Option<usize>,
    /// How often load outweighs the cache.
    pub other_worker_percent: u64,
    pub is_exact: bool,
    random: SplitMix,
}

impl Fleet {
    pub fn new(routers: u64, capacity: Option<usize>) -> Self {
        Self {
            routers: (0..routers)
                .map(|n| (Detector::new(n), RecentLosses::default()))
                .collect(),
            workers: Default::default(),
            capacity,
            other_worker_percent: 0,
            is_exact: true,
            random: SplitMix(routers),
        }
    }

    /// Sends a request through a random router.
    pub fn serve(&mut self, tenant: &str, request: &Request) -> Causes {
        let hits = [0, 1].map(|worker| self.workers[worker].hit(request));
        let mut worker = match hits[0] == hits[1] {
            true => self.random.index(2),
            false => usize::from(hits[1] > hits[0]),
        };
        worker ^= usize::from(self.random.happens(self.other_worker_percent));
        let best = hits[0].max(hits[1]);
        let router = self.random.index(self.routers.len());
        let (detector, losses) = &mut self.routers[router];
        let comparison = detector.compare(&Prompt {
            tenant,
            pool: "pool",
            outline: request.outline.as_ref(),
            root: request.root,
            keys: &request.keys,
            has_exact_keys: self.is_exact,
            block_tokens: BLOCK_TOKENS as u32,
            tokens: request.tokens,
            best_tokens: best,
        });
        let found = Hits {
            cached: hits[worker],
            predicted: hits[worker],
            best,
            kept: 0,
            is_exact: self.is_exact,
        };
        let causes = comparison.causes(found);
        assert_eq!(causes.total(), request.tokens - hits[worker]);
        detector.remember(&comparison, found);
        losses.add(Duration::ZERO, request.tokens, &causes);
        self.workers[worker].store(request, self.capacity);
        causes
    }

    /// The causes of all routers' findings.
    pub fn findings(&self) -> BTreeSet<Cause> {
        let losses = self.routers.iter().flat_map(|(_, losses)| losses.large(Duration::ZERO));
        losses.map(|loss| loss.cause).collect()
    }
}
