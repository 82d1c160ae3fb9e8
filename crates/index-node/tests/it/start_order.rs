//! Nodes start in any order, at new addresses, or without data, and find each other.

use cairn_index_node::{Config, Running, start, start_on};
use cairn_net::HeldPort;
use cairn_proto::v1;
use cairn_testkit::{bounded, eventually};
use tokio::net::TcpListener;

use crate::agent::Agent;
use crate::harness::{Cluster, admin, all_vote, initial_members, members_of, node_config};

const BLOCKS: u64 = 8;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_form_a_cluster_each_after_the_one_before_is_ready() {
    let directory = tempfile::tempdir().unwrap();
    let ports: Vec<HeldPort> = (0..3).map(|_| HeldPort::hold(0).unwrap()).collect();
    let mut nodes = Vec::new();
    for (id, port) in (1u64..).zip(&ports) {
        let config = Config {
            initial_members: initial_members(&ports),
            ..node_config(id, port.address(), directory.path().join(id.to_string()))
        };
        let listener = TcpListener::bind(port.address()).await.unwrap();
        let node = start_on(config, listener).await.unwrap();
        eventually("the node is ready", async || node.ready().ok()).await;
        nodes.push(node);
    }
    let first = ports[0].address().to_string();
    all_vote(&first, 3).await;
    let mut agent = Agent::register(vec![first], "a").await;
    agent.push_until(10, BLOCKS).await;
    for port in &ports {
        let address = port.address().to_string();
        eventually("the node has the last batch", async || {
            let cached = agent.cached_tokens(&address, 10, BLOCKS).await.ok()?;
            (u64::from(cached) == BLOCKS * 16).then_some(())
        })
        .await;
    }
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_continues_after_all_nodes_moved() {
    let mut cluster = Cluster::start(3).await;
    let mut agent = Agent::register(vec![cluster.address(0)], "a").await;
    agent.push_until(10, BLOCKS).await;
    cluster.agree().await;
    for i in 0..3 {
        cluster.stop(i).await;
    }
    cluster.change_addresses(&[0, 1, 2], true);
    for i in 0..3 {
        cluster.restart(i).await;
    }
    cluster.leader().await;
    agent.addresses = vec![cluster.address(0)];
    agent.push_until(20, BLOCKS).await;
    expect_recorded_addresses(&cluster).await;
    for i in 0..3 {
        agent.verify(&cluster.address(i), BLOCKS).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_node_is_found_again_without_new_configuration_of_the_others() {
    let mut cluster = Cluster::start(3).await;
    let mut agent = Agent::register(vec![cluster.address(0)], "a").await;
    let moved = cluster.follower().await;
    cluster.stop(moved).await;
    cluster.change_addresses(&[moved], false);
    cluster.restart(moved).await;
    expect_recorded_addresses(&cluster).await;
    let leader = cluster.leader().await;
    agent.addresses = vec![cluster.address(leader)];
    agent.push_until(10, BLOCKS).await;
    cluster.agree().await;
    agent.verify(&cluster.address(moved), BLOCKS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_address_of_a_member_is_corrected_when_it_runs() {
    let mut cluster = Cluster::start(3).await;
    let victim = cluster.follower().await;
    let wrong = v1::UpdateMemberRequest {
        id: victim as u64 + 1,
        address: "127.0.0.1:1".to_owned(),
    };
    cluster.stop(victim).await;
    let leader = cluster.leader().await;
    admin(&cluster.address(leader)).update_member(wrong).await.unwrap();
    cluster.restart(victim).await;
    expect_recorded_addresses(&cluster).await;
    cluster.agree().await;
}

async fn expect_recorded_addresses(cluster: &Cluster) {
    let expected: Vec<String> = (0..3).map(|i| cluster.address(i)).collect();
    eventually("the membership has the new addresses", async || {
        let members = members_of(&cluster.address(0)).await?;
        let found: Vec<&String> = members.iter().map(|member| &member.address).collect();
        expected.iter().all(|address| found.contains(&address)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_lost_its_data_joins_again() {
    let mut cluster = Cluster::start(3).await;
    let mut agent = Agent::register(vec![cluster.address(0), cluster.address(1), cluster.address(2)], "a").await;
    agent.push_until(10, BLOCKS).await;
    // Also the first member, which creates new clusters, must join the running cluster.
    for victim in [cluster.follower().await, 0] {
        cluster.stop(victim).await;
        std::fs::remove_dir_all(&cluster.configs[victim].data_dir).unwrap();
        cluster.restart(victim).await;
        let other = cluster.address((victim + 1) % 3);
        all_vote(&other, 3).await;
        let upto = agent.acked + 10;
        agent.push_until(upto, BLOCKS).await;
        cluster.agree().await;
        agent.verify(&cluster.address(victim), BLOCKS).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_a_replaced_data_directory_says_so() {
    let mut cluster = Cluster::start(3).await;
    let (victim, saved) = (cluster.follower().await, cluster.directory.path().join("saved"));
    let data_dir = cluster.configs[victim].data_dir.clone();
    // A directory that has received nothing yet counts as empty.
    cluster.agree().await;
    cluster.stop(victim).await;
    std::fs::rename(&data_dir, &saved).unwrap();
    cluster.restart(victim).await;
    let other = cluster.address((victim + 1) % 3);
    all_vote(&other, 3).await;
    let find = |(i, node): (usize, &Running)| (i == victim).then(|| node.ready());
    eventually("it is ready", async || cluster.running().find_map(find)?.ok()).await;
    cluster.stop(victim).await;
    std::fs::remove_dir_all(&data_dir).unwrap();
    std::fs::rename(&saved, &data_dir).unwrap();
    cluster.restart(victim).await;
    eventually("it names the cause", async || {
        let reason = cluster.running().find_map(find)?.err()?;
        reason.contains("another data directory").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_node_with_the_same_id_stops_and_names_it() {
    let cluster = Cluster::start(3).await;
    let before = cluster.agree().await.0;
    // The configuration of node 1, copied to another host.
    let port = HeldPort::hold(0).unwrap();
    let copied = Config {
        listen: port.address(),
        data_dir: cluster.directory.path().join("copy"),
        ..cluster.configs[0].clone()
    };
    let mut copy = start(copied).await.unwrap();
    let ended = bounded("the node stops", copy.wait()).await;
    let words = ended.unwrap_err().to_string();
    assert!(words.contains("node_id") && words.contains("is node 1"), "{words}");
    copy.stop().await;
    assert!(
        cluster.agree().await.0 < before + 12,
        "the membership was written again and again"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_says_what_it_waits_for() {
    let ports: Vec<HeldPort> = (0..2).map(|_| HeldPort::hold(0).unwrap()).collect();
    let directory = tempfile::tempdir().unwrap();
    let config = Config {
        initial_members: initial_members(&ports),
        ..node_config(2, ports[1].address(), directory.path().to_owned())
    };
    let node = start(config).await.unwrap();
    let first = ports[0].address().to_string();
    eventually("the node names the missing one", async || {
        let reason = node.ready().unwrap_err();
        let members = members_of(&node.address.to_string()).await?;
        let is_named = |text: &str| text.contains("node 1") && text.contains(&first);
        (is_named(&reason) && members.len() == 1 && is_named(&members[0].disk_alarm)).then_some(())
    })
    .await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn lone_new_cluster_gives_way_to_the_older_one() {
    let mut cluster = Cluster::start(3).await;
    let mut agent = Agent::register(vec![cluster.address(1)], "a").await;
    agent.push_until(5, BLOCKS).await;
    cluster.agree().await;
    for i in 0..3 {
        cluster.stop(i).await;
    }
    // The first node has lost its data and starts while the others are down.
    std::fs::remove_dir_all(&cluster.configs[0].data_dir).unwrap();
    cluster.restart(0).await;
    let mut lone = cluster.nodes[0].take().unwrap();
    eventually("it creates a new cluster", async || lone.ready().ok()).await;
    cluster.restart(1).await;
    cluster.restart(2).await;
    let ended = bounded("the node stops", lone.wait()).await;
    let words = ended.unwrap_err().to_string();
    assert!(words.contains("older cluster") && words.contains("data_dir"), "{words}");
    lone.stop().await;
    // The remedy in the message works.
    std::fs::remove_dir_all(&cluster.configs[0].data_dir).unwrap();
    cluster.restart(0).await;
    cluster.leader().await;
    cluster.agree().await;
    agent.verify(&cluster.address(0), BLOCKS).await;
}
