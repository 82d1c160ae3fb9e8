//! Each change by an operator has one entry in the history.

use cairn_proto::{v1, with_author};
use cairn_testkit::eventually;
use tonic::{Code, Request};

use crate::agent::{ingest, register, spec};
use crate::configuration::apply;
use crate::harness::{Cluster, admin, channel, status_of};

fn by_ann<T>(message: T) -> Request<T> {
    with_author(Request::new(message), "ann")
}

/// Each change as one line.
async fn history(address: &str) -> Vec<String> {
    let reply = eventually("the history", async || {
        admin(address).history(v1::HistoryRequest {}).await
    })
    .await;
    let line = |change: v1::Change| format!("{} {} {}", change.author, change.action, change.detail);
    reply.into_inner().changes.into_iter().map(line).collect()
}

fn drain(engines: &[&str], undo: bool) -> Request<v1::DrainRequest> {
    let mut urls = engines.iter().map(|name| format!("http://{name}:8000"));
    by_ann(v1::DrainRequest {
        engine_url: urls.next().unwrap(),
        more_engines: urls.collect(),
        all_ranks: true,
        undo,
        rank: 0,
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_change_through_a_follower_is_listed_once() {
    let mut cluster = Cluster::start(3).await;
    let follower = cluster.address(cluster.follower().await);
    let mut admin = admin(&follower);
    for name in ["a", "b"] {
        register(std::slice::from_ref(&follower), &spec(name, "agent"), 0).await;
    }
    let policy = |pool: &str, policy: &str| {
        let (pool, policy) = (pool.to_owned(), policy.to_owned());
        by_ann(v1::SetPolicyRequest { pool, policy })
    };

    let reply = admin.drain(drain(&["a", "b"], false)).await.unwrap().into_inner();
    assert_eq!((reply.workers.len(), reply.lasts), (2, true));
    admin.drain(drain(&["b"], true)).await.unwrap();
    admin.drain(drain(&["b", "unknown"], false)).await.unwrap_err();
    admin.set_policy(policy("pool", "random")).await.unwrap();
    admin.set_policy(policy("pool", "")).await.unwrap();
    admin.set_policy(policy("unknown", "random")).await.unwrap_err();
    apply(&follower, "bob\n", 0, b"first").await.unwrap();
    // The command tells each router, and each router reports it.
    for node in 0..3 {
        let mut feed = v1::feed_client::FeedClient::new(channel(&cluster.address(node)));
        feed.retired(by_ann(v1::RetiredRequest { model: "old".into() }))
            .await
            .unwrap();
    }

    let joined = [
        cluster.joining_node(4, "four").await,
        cluster.joining_node(5, "five").await,
    ];
    let [fourth, fifth] = joined.map(|at| cluster.address(at));
    let address = fourth.clone();
    admin
        .add_member(by_ann(v1::AddMemberRequest { id: 4, address }))
        .await
        .unwrap();
    let address = fourth.clone();
    admin
        .update_member(by_ann(v1::UpdateMemberRequest { id: 4, address }))
        .await
        .unwrap();
    let replace = v1::ReplaceMemberRequest {
        old_id: 4,
        new_id: 5,
        new_address: fifth.clone(),
    };
    admin.replace_member(by_ann(replace)).await.unwrap();
    admin
        .remove_member(by_ann(v1::RemoveMemberRequest { id: 5 }))
        .await
        .unwrap();
    admin
        .remove_member(by_ann(v1::RemoveMemberRequest { id: 77 }))
        .await
        .unwrap_err();

    let expected = [
        "ann drain http://a:8000, http://b:8000",
        "ann drain http://b:8000 --undo",
        "ann policy pool random",
        "ann policy pool default",
        "bob  apply what has changed",
        "ann retire old",
        &format!("ann members add 4 {fourth}"),
        &format!("ann members update 4 {fourth}"),
        &format!("ann members replace 4 5 {fifth}"),
        "ann members remove 5",
    ];
    assert_eq!(history(&follower).await, expected);
    let workers = status_of(&follower).await.unwrap().workers;
    assert_eq!(
        Vec::from_iter(workers.iter().map(|worker| worker.draining)),
        [true, false]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_of_the_leader_is_listed() {
    let cluster = Cluster::start(3).await;
    let (id, follower) = (
        cluster.leader().await as u64 + 1,
        cluster.address(cluster.follower().await),
    );
    apply(&follower, "ann", 0, b"first").await.unwrap();
    admin(&follower)
        .remove_member(by_ann(v1::RemoveMemberRequest { id }))
        .await
        .unwrap();
    assert_eq!(history(&follower).await[1..], [format!("ann members remove {id}")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_lists_the_drain_of_an_absent_engine_but_no_pod() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(0);
    let mut in_pod = spec("b", "agent");
    in_pod.worker.as_mut().unwrap().engine_kind = "vllm; pod=00000000000000ab".into();
    for spec in [spec("a", "agent"), in_pod] {
        register(std::slice::from_ref(&address), &spec, 0).await;
    }
    admin(&address).drain(drain(&["a", "b"], false)).await.unwrap();
    let all = v1::RemoveRequest {
        agent: "agent".into(),
        ..v1::RemoveRequest::default()
    };
    ingest(&address).remove(all).await.unwrap();

    let absent = status_of(&address).await.unwrap().absent_drains;
    let listed = Vec::from_iter(
        absent
            .iter()
            .map(|drain| (&*drain.engine_url, &*drain.host, &*drain.author)),
    );
    assert_eq!(listed, [("http://a:8000", "a", "ann")]);
    admin(&address).drain(drain(&["a"], true)).await.unwrap();
    assert!(status_of(&address).await.unwrap().absent_drains.is_empty());
    let again = admin(&address).drain(drain(&["a"], true)).await;
    assert_eq!(again.unwrap_err().code(), Code::NotFound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_works_without_the_level_but_does_not_last() {
    let cluster = Cluster::start_with(1, |config| config.feature_level_delay_s = 86_400).await;
    let address = cluster.address(0);
    register(std::slice::from_ref(&address), &spec("a", "agent"), 0).await;
    for undo in [false, true] {
        assert!(
            !admin(&address)
                .drain(drain(&["a"], undo))
                .await
                .unwrap()
                .get_ref()
                .lasts
        );
        assert_eq!(status_of(&address).await.unwrap().workers[0].draining, !undo);
    }
    assert!(history(&address).await.is_empty());
}
