//! A store of KV chunks sends requests to the workers that can read the store.

use cairn_blocks::{ChunkRule, Depth, chunk_keys, chunk_root};
use cairn_index::{Batch, Op, Packed, Reach, Seq, SourceSpec, SyncState, Tier};
use cairn_proto::{RegisterAnswer, v1};
use cairn_testkit::{eventually_blocking, ops, sources};
use serde_json::{Value, json};
use tokio_stream::StreamExt;
use tonic::transport::Endpoint;

use crate::support::{RoleProcess, get, get_json, items, post, roles, run_json, tokens};

const POOL: &str = "cairn-demo";
const ACCEPT: &str = "[[pool]]\nname = 'cairn-demo'\nignored_salt = 'accept'\n";
const RULE: &str = "chunk=256; hash=builtin";

/// Registers a store over gRPC, which must succeed, and reports all chunks of a prompt.
async fn report(index: &str, spec: SourceSpec, prompt: &[u32]) {
    let channel = Endpoint::from_shared(format!("http://{index}")).unwrap().connect_lazy();
    let mut ingest = v1::ingest_client::IngestClient::new(channel);
    let request = v1::RegisterRequest {
        spec: Some(spec.into()),
        resume_incarnation: 0,
    };
    let reply = ingest.register(request).await.unwrap().into_inner();
    let answer = RegisterAnswer::try_from(reply).unwrap();
    let store = sources::registered(answer.outcome);
    let rule: ChunkRule = RULE.parse().unwrap();
    let keys = chunk_keys(answer.seed, POOL, None, &rule.hashes(prompt));
    let chunk = |key| ops::store(store.holders[0], chunk_root(answer.seed, POOL), Depth(0), 0, vec![key]);
    let batch = Batch {
        source: store.source,
        incarnation: store.incarnation,
        seq: Seq(1),
        ops: keys
            .into_iter()
            .map(chunk)
            .chain([Op::SyncState(SyncState::Exact)])
            .collect(),
    };
    let push = v1::PushRequest {
        batches: vec![batch.into()],
        renew: vec![],
    };
    let requests = tokio_stream::once(push).chain(tokio_stream::pending());
    let mut replies = ingest.push(requests).await.unwrap().into_inner();
    while replies.message().await.unwrap().unwrap().acks.is_empty() {}
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn request_goes_to_a_worker_that_can_read_its_chunks() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let (_index, index) = roles::index_node(at, "lease_ms = 60000\nfeature_level_delay_s = 0\n");
    let nodes = format!("index = [\"http://{index}\"]\n");
    let hosts = ["a", "b"];
    let engines = hosts.map(|host| {
        let (engine, url) = roles::engine(at, &format!("engine-{host}"), "[timing]\nspeed = 0.0\n");
        let data = at.join(host);
        let config = format!("data_dir = {data:?}\n{nodes}[agent]\nhost = \"{host}\"\n[[engine]]\nurl = \"{url}\"\n");
        (url, engine, RoleProcess::start(at, host, "agent", &config))
    });
    let (_router, router) = roles::router(at, 2, &format!("{nodes}{ACCEPT}"));
    let status = || run_json(&["status", "--json", "--index", &index]);
    eventually_blocking("the feature level is on", || {
        status()["feature_level"].as_u64() >= Some(2)
    });
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let prompts = [tokens(1, 2_000), tokens(2, 2_000)];
    for (host, prompt) in hosts.iter().zip(&prompts) {
        let mut store = sources::store(host, POOL, Tier::Cpu, Reach::Host((*host).into()));
        store.worker.description = Packed::of_unsalted_chunks(RULE.parse().unwrap());
        runtime.block_on(report(&index, store, prompt));
    }

    let router_status = || -> Value { get_json(&format!("{router}/cairn/status")) };
    eventually_blocking("the router knows both engines and both stores", || {
        let status = router_status();
        let eligible = status["workers"]
            .as_array()?
            .iter()
            .filter(|worker| worker["eligible"] == true);
        let stores = status["stores"].as_array()?.iter().filter(|store| store["chunks"] == 7);
        (eligible.count() == 2 && stores.count() == 2).then_some(())
    });
    assert_eq!(
        router_status()["workers"].as_array().unwrap().len(),
        2,
        "stores aren't workers"
    );
    let status = status();
    assert_eq!(status["workers"].as_array().unwrap().len(), 2, "{status}");
    assert_eq!(
        (&status["stores"][0]["host"], &status["stores"][0]["chunks"]),
        (&json!("a"), &json!(7)),
        "{status}"
    );

    // Each prompt is in the store of one host.
    for ((url, ..), prompt) in engines.iter().zip(&prompts) {
        let body = json!({"model": POOL, "prompt": prompt, "max_tokens": 1});
        let explained = eventually_blocking("no worker counts as busy for lack of a load report", || {
            let (code, explained) = post(&format!("{router}/cairn/explain"), &body);
            assert_eq!(code, 200, "{explained}");
            let are_idle = items(&explained["candidates"]).all(|candidate| candidate["queue_ms"] == 0.0);
            are_idle.then_some(explained)
        });
        assert_eq!(explained["chosen"], format!("{url}#0"), "{explained}");
        // The same tokens under a salt or for an adapter are other chunks.
        let salted = json!({"model": POOL, "prompt": prompt, "max_tokens": 1, "cache_salt": "tenant"});
        let explained = post(&format!("{router}/cairn/explain"), &salted).1;
        let cached = items(&explained["candidates"]).filter(|c| c["why_zero"].is_null());
        assert_eq!(cached.count(), 0, "INV-14: {explained}");
        assert_eq!(post(&format!("{router}/v1/completions"), &body).0, 200);
    }
    let page = get(&format!("{router}/metrics")).1;
    let counted = format!("cairn_router_overlap_tier_tokens_total{{tier=\"cpu\"}} {}", 2 * 7 * 256);
    assert!(page.lines().any(|line| line == counted), "{page}");
}
