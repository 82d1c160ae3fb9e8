//! The periodic tasks and the operator pages of a router with a large fleet. No task runs, so no engine is contacted.

use cairn_index::Registry;
use cairn_testkit::instructions::{Counter, counting};

use super::*;
use crate::config::EngineConfig;
use crate::fleet::engines::{Loaded, Served};
use crate::operator::findings;

struct Idle {
    front: Front,
    followers: registry::Followers,
    runtime: tokio::runtime::Runtime,
}

impl Idle {
    /// Each engine has an adapter and a tokenizer of its own. Half of the engines share a model, and half have their own.
    fn with_engines(count: u32) -> Self {
        let engine = |number| EngineConfig::at(&format!("http://127.0.0.1:1/{number:05}"));
        let config = Config {
            listen: "127.0.0.1:0".into(),
            engine: (0..count).map(engine).collect(),
            ..Config::default()
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .unwrap();
        let entered = runtime.enter();
        let credentials = load_credentials(&config).unwrap();
        let (front, _) = build(config, &credentials).unwrap();
        drop(entered);
        let router = Self {
            followers: followers(&front),
            front,
            runtime,
        };
        router.rebuild();
        for (number, (_, worker)) in (0u64..).zip(router.front.cluster.fleet().workers()) {
            let adapter = Loaded {
                path: None,
                since_ms: 0,
                listed_ms: 0,
            };
            worker.engine.set_served(Served {
                models: vec![format!("model-{:05}", number % 2 * number)],
                adapters: [(format!("adapter-{number}"), adapter)].into(),
                ..Served::default()
            });
            worker.engine.set_fingerprint(number + 1);
            worker.engine.record_check(Ok(()));
        }
        router.rebuild();
        router
    }

    fn rebuild(&self) {
        let _entered = self.runtime.enter();
        registry::rebuild(&self.followers, &Registry::default(), &mut JoinSet::new());
    }
}

#[test]
fn rebuild_keeps_the_pools_that_have_not_changed() {
    let router = Idle::with_engines(4);
    let before = router.front.cluster.fleet();
    before.pools[1].workers[0].engine.report_run(4_096, false);
    router.rebuild();
    let after = router.front.cluster.fleet();
    let are_kept = [0, 1, 2].map(|at| Arc::ptr_eq(&before.pools[at], &after.pools[at]));
    assert_eq!(are_kept, [true, false, true]);
}

type Job = (&'static str, fn(&Idle));

const JOBS: [Job; 5] = [
    ("rebuild", Idle::rebuild),
    ("notes", |router| _ = findings::notes(&router.front.operator)),
    ("status", |router| _ = status_page::make(&router.front.operator)),
    ("console", |router| _ = console::fleet(&router.front.operator)),
    ("gauges", |router| endpoints::update_gauges(&router.front.operator)),
];

/// A look at a pool also makes the updates that are due. So the clock moves only between jobs, and each job makes every update once.
fn instructions(counter: &mut Counter, engines: u32) -> [u64; JOBS.len()] {
    let router = Idle::with_engines(engines);
    JOBS.map(|(_, job)| {
        router.runtime.block_on(tokio::time::advance(Duration::from_secs(2)));
        let _entered = router.runtime.enter();
        counter.count(|| job(&router)).1
    })
}

#[test]
#[ignore = "needs valgrind"]
fn tasks_and_pages_are_linear_in_the_fleet_needs_valgrind() {
    counting(|counter| {
        let small = instructions(counter, 100);
        let large = instructions(counter, 400);
        for (at, (name, _)) in JOBS.iter().enumerate() {
            // A rebuild searches the pools for each configured engine.
            let most = if *name == "rebuild" { 7 } else { 5 };
            assert!(large[at] < most * small[at], "{name}: {} and {}", small[at], large[at]);
        }
    });
}
