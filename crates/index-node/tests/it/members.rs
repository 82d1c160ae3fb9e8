//! Members are added, removed and replaced during writes.

use cairn_proto::v1;
use cairn_testkit::eventually;

use crate::agent::Agent;
use crate::harness::{Cluster, admin, all_vote, members_of};

fn add(id: u64, address: String) -> v1::AddMemberRequest {
    v1::AddMemberRequest { id, address }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_grows_to_three_and_shrinks_during_writes() {
    let mut cluster = Cluster::start(1).await;
    let first = cluster.address(0);
    let mut agent = Agent::register(vec![first.clone()], "a").await;
    for id in [2, 3] {
        let joining = cluster.joining_node(id, &format!("j{id}")).await;
        let upto = agent.acked + 20;
        let address = cluster.address(joining);
        let (_, added) = tokio::join!(agent.push_until(upto, 8), async {
            admin(&first).add_member(add(id, format!("http://{address}/"))).await
        });
        let members = added.unwrap().into_inner().members;
        assert!(
            members.iter().any(|m| m.id == id && m.role == "follower"),
            "{members:?}"
        );
    }
    cluster.agree().await;
    agent.verify(&cluster.address(2), 8).await;

    // The leader is removed, and another node takes over.
    let others: Vec<String> = vec![cluster.address(1), cluster.address(2)];
    let _ = admin(&first).remove_member(v1::RemoveMemberRequest { id: 1 }).await;
    cluster.stop(0).await;
    cluster.leader().await;
    agent.addresses = others.clone();
    let upto = agent.acked + 10;
    agent.push_until(upto, 8).await;
    eventually("the removed node isn't listed anymore", async || {
        let members = members_of(&others[0]).await?;
        (members.len() == 2 && members.iter().all(|m| m.id != 1)).then_some(())
    })
    .await;
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_join_together_all_become_voters() {
    let mut cluster = Cluster::start(1).await;
    let first = cluster.address(0);
    let [second, third] = [
        cluster.joining_node(2, "two").await,
        cluster.joining_node(3, "three").await,
    ];
    let (second, third) = (add(2, cluster.address(second)), add(3, cluster.address(third)));
    let added = tokio::join!(async { admin(&first).add_member(second).await }, async {
        admin(&first).add_member(third).await
    });
    added.0.unwrap();
    added.1.unwrap();
    all_vote(&first, 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_whose_addition_was_interrupted_becomes_a_voter() {
    let mut cluster = Cluster::start(1).await;
    let first = cluster.address(0);
    let joining = cluster.joining_node(2, "two").await;
    let joining = cluster.address(joining);
    // The operator gives up as soon as the node is listed.
    eventually("the node is listed", async || {
        let adding = async { admin(&first).add_member(add(2, joining.clone())).await };
        let _ = tokio::time::timeout(std::time::Duration::from_millis(20), adding).await;
        (members_of(&first).await?.len() == 2).then_some(())
    })
    .await;
    all_vote(&first, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_member_changes_are_rejected_with_the_reason() {
    let mut cluster = Cluster::start(3).await;
    let follower = cluster.follower().await;
    let address = cluster.address(follower);
    let rejected = |result: Result<tonic::Response<v1::MembersReply>, tonic::Status>, word: &str| {
        let status = result.unwrap_err();
        assert!(status.message().contains(word), "{status} should contain {word}");
    };
    let joining = cluster.joining_node(4, "four").await;
    let fresh = cluster.address(joining);
    rejected(admin(&address).add_member(add(0, fresh.clone())).await, "id");
    rejected(admin(&address).add_member(add(5, fresh.clone())).await, "has id 4");
    rejected(
        admin(&address).add_member(add(4, "127.0.0.1:1".to_owned())).await,
        "join = true",
    );
    rejected(
        admin(&address).remove_member(v1::RemoveMemberRequest { id: 77 }).await,
        "isn't a member",
    );
    let wrong = v1::UpdateMemberRequest {
        id: follower as u64 + 1,
        address: "127.0.0.1:1".to_owned(),
    };
    rejected(admin(&address).update_member(wrong).await, "but runs at");
    let replace = v1::ReplaceMemberRequest {
        old_id: 77,
        new_id: 4,
        new_address: fresh.clone(),
    };
    rejected(admin(&address).replace_member(replace).await, "isn't a voter");
    admin(&address).add_member(add(4, fresh.clone())).await.unwrap();
    admin(&address).add_member(add(4, fresh)).await.unwrap();
    assert_eq!(members_of(&address).await.unwrap().len(), 4);
    let alone = Cluster::start(1).await;
    rejected(
        admin(&alone.address(0))
            .remove_member(v1::RemoveMemberRequest { id: 1 })
            .await,
        "only voter",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn node_joins_by_snapshot_after_the_log_was_purged() {
    let mut cluster = Cluster::start_with(1, |config| {
        config.snapshot_threshold_mib = 1;
        config.log_retention_max_mib = 1;
    })
    .await;
    let address = cluster.address(0);
    let mut agent = Agent::register(vec![address.clone()], "a").await;
    agent.push_until(300, 1_500).await;
    let joining = cluster.joining_node(2, "two").await;
    let fresh = cluster.address(joining);
    let (_, added) = tokio::join!(agent.push_until(400, 1_500), async {
        admin(&address).add_member(add(2, fresh.clone())).await
    });
    added.unwrap();
    cluster.agree().await;
    agent.verify(&fresh, 1_500).await;
}
