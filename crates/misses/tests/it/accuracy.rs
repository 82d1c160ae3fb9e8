//! Precision and recall of the causes, on conversations with injected changes.
//!
//! The true loss of a request is what an unlimited cache computes more than without the change, except for the added text.
//! Blamed tokens are right only if they also name the right part.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;

use cairn_misses::Cause;
use cairn_numbers::SplitMix;
use cairn_testkit::fixture;
use flate2::read::GzDecoder;
use serde_json::Value;

use crate::clients::{Application, CHANGING, Client, SOUND, Step, Turn};
use crate::fleet::{Cache, Fleet, Request};

/// Routers, and whether caches evict.
const FLEETS: [(u64, bool); 4] = [(1, false), (2, false), (2, true), (8, true)];

/// Numbers of tokens.
#[derive(Clone, Copy, Default)]
struct Score {
    right: u64,
    blamed: u64,
    lost: u64,
    evicted: u64,
    unknown: u64,
    computed: u64,
}

impl Score {
    fn add(&mut self, other: Self) {
        self.right += other.right;
        self.blamed += other.blamed;
        self.lost += other.lost;
        self.evicted += other.evicted;
        self.unknown += other.unknown;
        self.computed += other.computed;
    }

    fn precision(self) -> u64 {
        100 * self.right / self.blamed.max(1)
    }

    fn recall(self) -> u64 {
        100 * self.right / self.lost.max(1)
    }
}

/// The requests of all conversations in a random order, each with its true loss.
fn traffic(
    application: &Application<'_>,
    client: Client,
    conversations: &[Vec<Step>],
    seed: u64,
) -> Vec<(Request, u32)> {
    let mut random = SplitMix(seed);
    let mut open: Vec<(usize, usize)> = (0..conversations.len()).map(|at| (at, 1)).collect();
    let mut caches = [Cache::default(), Cache::default()];
    let mut requests = Vec::new();
    while !open.is_empty() {
        let at = random.index(open.len());
        let (conversation, steps) = open[at];
        open[at].1 += 1;
        if steps == conversations[conversation].len() {
            open.swap_remove(at);
        }
        let steps = &conversations[conversation][..steps];
        let turn = Turn { conversation, steps };
        let sound = application
            .template(Client::Sound)
            .read(&application.sound_body(client, turn));
        for body in application.bodies(client, turn, &mut random) {
            let request = application.template(client).read(&body);
            let [hit, sound_hit] = [caches[0].hit(&request), caches[1].hit(&sound)];
            let more_computed = (request.tokens - hit).saturating_sub(sound.tokens - sound_hit);
            let lost = more_computed.saturating_sub(request.tokens.saturating_sub(sound.tokens));
            caches[0].store(&request, None);
            caches[1].store(&sound, None);
            requests.push((request, if SOUND.contains(&client) { 0 } else { lost }));
        }
    }
    requests
}

fn serve(requests: &[(Request, u32)], cause: Option<Cause>, mut fleet: Fleet) -> (Score, BTreeSet<Cause>) {
    fleet.other_worker_percent = 10;
    let mut score = Score::default();
    for (request, lost) in requests {
        let causes = fleet.serve("", request);
        score.add(Score {
            right: cause.map_or(0, |cause| causes.of(cause)).min(*lost).into(),
            blamed: causes.change().map_or(0, |(_, tokens)| tokens).into(),
            lost: u64::from(*lost),
            evicted: causes.of(Cause::Evicted).into(),
            unknown: causes.of(Cause::Unknown).into(),
            computed: causes.total().into(),
        });
    }
    (score, fleet.findings())
}

/// Runs every client on every fleet, and checks the targets. `capacity` is that of a worker that evicts, in tokens.
fn check(corpus: &str, conversations: &[Vec<Step>], forms: &[(bool, bool)], capacity: usize) {
    let changing = CHANGING.map(|(client, cause)| (client, Some(cause)));
    let mut totals = [Score::default(); FLEETS.len()];
    let mut faults = Vec::new();
    println!("precision/recall/evicted/unknown in percent, for (routers, evictions) of {FLEETS:?}");
    for (seed, (client, cause)) in (0..).zip(SOUND.map(|client| (client, None)).into_iter().chain(changing)) {
        let mut scores = [Score::default(); FLEETS.len()];
        for &(has_tools, has_tools_first) in forms.iter().filter(|form| form.0 || !client.needs_tools()) {
            let application = Application {
                corpus,
                has_tools,
                has_tools_first,
            };
            let requests = traffic(&application, client, conversations, seed);
            let tokens: u64 = requests.iter().map(|(request, _)| u64::from(request.tokens)).sum();
            for (at, (routers, evicts)) in FLEETS.into_iter().enumerate() {
                let (score, findings) = serve(&requests, cause, Fleet::new(routers, evicts.then_some(capacity)));
                let is_large = routers <= 2 && score.lost * 5 > tokens;
                if findings.iter().any(|found| Some(*found) != cause) || (is_large && findings.is_empty()) {
                    faults.push(format!(
                        "{client:?}, {routers} routers, tools {has_tools}: {findings:?}"
                    ));
                }
                scores[at].add(score);
                totals[at].add(score);
            }
        }
        print(&format!("{client:?}"), &scores);
        if client == Client::Sound && scores[2].evicted * 5 < scores[2].computed {
            faults.push("the caches hardly evict".to_owned());
        }
    }
    print("all", &totals);
    assert!(faults.is_empty(), "{faults:#?}");
    for score in &totals[..3] {
        assert!(score.precision() >= 90 && score.recall() >= 85);
    }
}

fn print(name: &str, scores: &[Score]) {
    let cells = scores.iter().map(|score| {
        let [evicted, unknown] = [score.evicted, score.unknown].map(|tokens| 100 * tokens / score.computed);
        format!(
            "  {:>3}/{:>3}/{evicted:>2}/{unknown:>2}",
            score.precision(),
            score.recall()
        )
    });
    let [lost, blamed] = [scores[2].lost, scores[2].blamed];
    println!("{name:<23}{}  lost {lost}, blamed {blamed}", cells.collect::<String>());
}

/// The conversations in LMCache's traces of agents. A request there holds the inputs so far, without the answers.
fn real_conversations() -> Vec<Vec<Step>> {
    let file = File::open(fixture("CAIRN_DATA").join("lmcache_agent_text_29sessions.tar.gz")).unwrap();
    let mut conversations = Vec::new();
    for entry in tar::Archive::new(GzDecoder::new(file)).entries().unwrap() {
        let mut lines = String::new();
        entry.unwrap().read_to_string(&mut lines).unwrap();
        let mut rows: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        rows.sort_by_key(|row| row["timestamp"].as_u64());
        // A session has several conversations, such as those of an agent and of its simulated user.
        let mut chains: Vec<(&str, Vec<Step>)> = Vec::new();
        for row in &rows {
            let [input, answer] = ["input", "output"].map(|key| row[key].as_str().unwrap());
            let at = chains
                .iter()
                .position(|(sent, _)| !sent.is_empty() && input.starts_with(sent));
            let at = at.unwrap_or_else(|| {
                chains.push(("", Vec::new()));
                chains.len() - 1
            });
            let (sent, steps) = &mut chains[at];
            let mut step = Step {
                input: input[sent.len()..].to_owned(),
                answer: answer.to_owned(),
                calls: answer.is_empty() || (answer.contains("```bash") && steps.len() % 4 != 3),
            };
            if step.input.is_empty() {
                step.input = steps.pop().map(|repeated| repeated.input).unwrap_or_default();
            }
            steps.push(step);
            *sent = input;
        }
        conversations.extend(
            chains
                .into_iter()
                .map(|(_, steps)| steps)
                .filter(|steps| steps.len() >= 4),
        );
    }
    conversations
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn changes_in_real_conversations_are_named_needs_data() {
    let conversations = real_conversations();
    let steps = || conversations.iter().flatten();
    println!("{} conversations, {} turns", conversations.len(), steps().count());
    assert!(conversations.len() >= 20);
    let corpus: String = steps()
        .flat_map(|step| step.answer.chars())
        .filter(char::is_ascii)
        .collect();
    check(
        &corpus,
        &conversations,
        &[(true, true), (true, false), (false, false)],
        12_000,
    );
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn changes_in_long_generated_conversations_are_named() {
    let mut random = SplitMix(7);
    let mut text = |bytes: u64| -> String {
        let letter = |number: u64| char::from(if number < 26 { b'a' + number as u8 } else { b' ' });
        (0..bytes).map(|_| letter(random.below(32))).collect()
    };
    let corpus = text(100_000);
    let mut step = |at: u64| Step {
        input: text(100 + 700 * (at % 3)),
        answer: text(50 + 150 * (at % 4)),
        calls: !at.is_multiple_of(5),
    };
    let conversations: Vec<Vec<Step>> = (0..6)
        .map(|first| (first..first + 30).map(&mut step).collect())
        .collect();
    check(&corpus, &conversations, &[(true, false), (false, false)], 18_000);
}
