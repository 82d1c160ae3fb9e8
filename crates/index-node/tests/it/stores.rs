//! Stores: registration needs a feature level that all readers of the log support.

use cairn_index::RegisterOutcome;
use cairn_proto::v1;
use cairn_testkit::{assert_contains, eventually};

use crate::agent::{register, spec};
use crate::harness::{Cluster, admin, channel};

pub fn store_spec() -> v1::SourceSpec {
    let mut spec = spec("a", "agent");
    if let Some(worker) = &mut spec.worker {
        worker.role = v1::Role::Store.into();
        worker.engine_kind = "lmcache; chunk=256; hash=builtin".to_owned();
    }
    spec.holders = vec![v1::HolderSpec {
        tier: v1::Tier::Shared.into(),
        fetch_unit: 256,
        reach: Some(v1::holder_spec::Reach::Pool(true)),
    }];
    spec
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn store_is_registered_once_all_subscribers_can_read_it() {
    // The level rises no earlier than the subscriber below connects.
    let cluster = Cluster::start_with(1, |config| config.feature_level_delay_s = 3).await;
    let addresses = [cluster.address(0)];
    let mut feed = v1::feed_client::FeedClient::new(channel(&addresses[0]));
    let old = v1::FollowRequest {
        follower: "old-router".to_owned(),
        ..v1::FollowRequest::default()
    };
    let frames = feed.follow(old).await.unwrap().into_inner();
    let RegisterOutcome::Invalid { reason } = register(&addresses, &store_spec(), 0).await.outcome else {
        panic!("the old router can't read the registration");
    };
    assert_contains!(reason, "feature level 2", "upgrade subscriber old-router");
    drop(frames);
    eventually("the store is registered after the old router is gone", async || {
        let answer = register(&addresses, &store_spec(), 0).await;
        matches!(answer.outcome, RegisterOutcome::Registered { .. })
    })
    .await;
    let request = v1::StatusRequest {};
    let status = admin(&addresses[0]).status(request).await.unwrap().into_inner();
    assert!(status.workers.is_empty(), "a store is no worker");
    assert_eq!((status.stores.len(), status.stores[0].chunk_tokens), (1, 256));
}
