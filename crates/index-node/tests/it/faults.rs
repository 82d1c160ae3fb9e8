//! Nodes are killed, paused or lose data: no acknowledged batch is lost, and all nodes have the same state.

use std::time::{Duration, Instant};

use cairn_index_node::{Config, start};
use cairn_proto::v1;
use cairn_testkit::{Signal, assert_contains, env_or, eventually};

use crate::agent::{Agent, Push};
use crate::child::{self, ChildNode};
use crate::configuration::apply;
use crate::harness::{Cluster, admin, channel, node_config};

const BLOCKS: u64 = 8;

fn addresses(nodes: &[ChildNode]) -> Vec<String> {
    nodes.iter().map(ChildNode::address).collect()
}

/// A few elections fail on a busy machine. `cairn bench cluster` measures how long a failover takes.
const ELECTIONS_MAX: u64 = 7;

/// The term, once there is a leader.
async fn term(nodes: &[ChildNode]) -> u64 {
    let status = eventually("a status", async || nodes[child::leader(nodes).await].status().await).await;
    status.members.iter().map(|member| member.term).max().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_node_loses_no_acknowledged_batch() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = child::three(directory.path()).await;
    let mut agent = Agent::register(addresses(&nodes), "a").await;
    for round in 1..=2u64 {
        let leader = child::leader(&nodes).await;
        let victim = if round == 1 { leader } else { (leader + 1) % 3 };
        let mut upto = agent.acked + 20;
        agent.push_until(upto, BLOCKS).await;
        let before = term(&nodes).await;
        nodes[victim].kill();
        upto += 20;
        agent.push_until(upto, BLOCKS).await;
        assert!(term(&nodes).await <= before + ELECTIONS_MAX);
        nodes[victim].restart();
        child::agree(&nodes).await;
    }
    for node in &nodes {
        agent.verify(&node.address(), BLOCKS).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn killing_all_nodes_loses_no_acknowledged_batch() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = child::three(directory.path()).await;
    let mut agent = Agent::register(addresses(&nodes), "a").await;
    let rounds: u64 = env_or("CAIRN_CRASH_ROUNDS", 3);
    for round in 1..=rounds {
        agent.push_until(round * 15, BLOCKS).await;
        let (acked, incarnation) = (agent.acked, agent.incarnation);
        let before = term(&nodes).await;
        // The nodes are killed during further writes.
        let writer = tokio::spawn(async move {
            let _ = tokio::time::timeout(Duration::from_millis(100), agent.push_until(acked + 1000, BLOCKS)).await;
            agent
        });
        tokio::time::sleep(Duration::from_millis(60)).await;
        nodes.iter_mut().for_each(ChildNode::kill);
        agent = writer.await.unwrap();
        nodes.iter_mut().for_each(ChildNode::restart);
        assert!(term(&nodes).await <= before + ELECTIONS_MAX);
        child::agree(&nodes).await;
        for node in &nodes {
            agent.verify(&node.address(), BLOCKS).await;
            let audit = agent.audit(&node.address()).await;
            assert!(
                audit.seq >= agent.acked && audit.incarnation == incarnation,
                "{audit:?}"
            );
        }
        agent.acked = agent.audit(&nodes[0].address()).await.seq;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_restart_keeps_every_batch() {
    let mut cluster = Cluster::start(3).await;
    let all: Vec<String> = (0..3).map(|i| cluster.address(i)).collect();
    let mut agent = Agent::register(all.clone(), "a").await;
    for i in 0..3 {
        cluster.stop(i).await;
        let upto = agent.acked + 10;
        agent.push_until(upto, BLOCKS).await;
        cluster.restart(i).await;
        cluster.agree().await;
    }
    for address in &all {
        agent.verify(address, BLOCKS).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_cluster_has_its_state_without_agents() {
    let mut cluster = Cluster::start(3).await;
    let all: Vec<String> = (0..3).map(|i| cluster.address(i)).collect();
    let mut agent = Agent::register(all.clone(), "a").await;
    agent.push_until(30, BLOCKS).await;
    let (_, digest) = cluster.agree().await;
    for i in 0..3 {
        cluster.stop(i).await;
    }
    for i in 0..3 {
        cluster.restart(i).await;
    }
    cluster.leader().await;
    assert_eq!(cluster.agree().await.1, digest);
    for address in &all {
        agent.verify(address, BLOCKS).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_member_can_be_replaced_by_a_node_with_another_id() {
    let mut cluster = Cluster::start(3).await;
    let all: Vec<String> = (0..3).map(|i| cluster.address(i)).collect();
    let mut agent = Agent::register(all.clone(), "a").await;
    agent.push_until(10, BLOCKS).await;
    let victim = cluster.follower().await;
    cluster.stop(victim).await;
    let leader = cluster.leader().await;
    let joining = cluster.joining_node(9, "new").await;
    let request = v1::ReplaceMemberRequest {
        old_id: cluster.configs[victim].node_id,
        new_id: 9,
        new_address: cluster.address(joining),
    };
    let members = admin(&all[leader])
        .replace_member(request)
        .await
        .unwrap()
        .into_inner()
        .members;
    assert_eq!(members.len(), 3);
    cluster.agree().await;
    agent.verify(&cluster.address(joining), BLOCKS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn paused_leader_reports_the_age_of_its_replies() {
    let directory = tempfile::tempdir().unwrap();
    let nodes = child::three(directory.path()).await;
    let mut agent = Agent::register(addresses(&nodes), "a").await;
    agent.push_until(5, BLOCKS).await;
    let paused = child::leader(&nodes).await;
    nodes[paused].signal(Signal::STOP);
    let others: Vec<String> = (0..3).filter(|i| *i != paused).map(|i| nodes[i].address()).collect();
    agent.addresses = others;
    tokio::time::sleep(Duration::from_secs(4)).await;
    agent.push_until(10, BLOCKS).await;
    nodes[paused].signal(Signal::CONT);
    // Each reply either has the batches acknowledged during the pause, or reports its age.
    let request = || v1::OverlapRequest {
        pool: "pool".to_owned(),
        keys: crate::agent::keys(agent.source, 10, BLOCKS),
        prompt_tokens: u32::MAX,
    };
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(2) {
        let mut client = v1::feed_client::FeedClient::new(channel(&nodes[paused].address()));
        if let Ok(reply) = client.overlap(request()).await {
            let reply = reply.into_inner();
            let current = reply.workers.iter().any(|w| u64::from(w.gpu_tokens) == BLOCKS * 16);
            assert!(
                current || reply.quorum_age_ms > 1_000,
                "outdated, but reported as {} ms old",
                reply.quorum_age_ms
            );
        }
    }
    child::agree(&nodes).await;
    agent.verify(&nodes[paused].address(), BLOCKS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_leader_ends_push_streams() {
    let directory = tempfile::tempdir().unwrap();
    let nodes = child::three(directory.path()).await;
    let mut agent = Agent::register(addresses(&nodes), "a").await;
    agent.push_until(5, BLOCKS).await;
    let leader = child::leader(&nodes).await;
    let address = nodes[leader].address();
    let mut push = Push::open(&address).await.unwrap();
    let others: Vec<&ChildNode> = (0..3).filter(|i| *i != leader).map(|i| &nodes[i]).collect();
    others.iter().for_each(|node| node.signal(Signal::STOP));
    push.send(vec![agent.batch(6, BLOCKS)]).await;
    // The tests in `leadership.rs` check when a leader counts as isolated.
    let ended = eventually("the stream ends", async || push.answers().await.err()).await;
    assert_contains!(ended.message(), "no contact to a majority");
    let status = Push::open(&address).await.err().expect("a new stream is rejected");
    assert_eq!(status.code(), tonic::Code::Unavailable);
    assert!(status.message().contains("no contact to a majority"), "{status}");
    others.iter().for_each(|node| node.signal(Signal::CONT));
    agent.push_until(10, BLOCKS).await;
    child::agree(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn node_without_quorum_serves_reads_with_their_age() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let all: Vec<String> = (0..3).map(|i| cluster.address(i)).collect();
    let mut agent = Agent::register(all.clone(), "a").await;
    agent.push_until(3, BLOCKS).await;
    cluster.agree().await;
    for i in (0..3).filter(|i| *i != leader) {
        cluster.stop(i).await;
    }
    let stuck = tokio::time::timeout(Duration::from_secs(3), agent.push_until(4, BLOCKS)).await;
    assert!(stuck.is_err() && agent.acked == 3);
    let reply = eventually("the node reports the lost quorum", async || {
        let request = v1::OverlapRequest {
            pool: "pool".to_owned(),
            keys: vec![],
            prompt_tokens: 1,
        };
        let mut client = v1::feed_client::FeedClient::new(channel(&all[leader]));
        let reply = client.overlap(request).await.ok()?.into_inner();
        (reply.quorum_age_ms > 2_000).then_some(reply)
    })
    .await;
    assert_eq!(reply.workers.len(), 1, "the state is still readable");
    assert_eq!(agent.cached_tokens(&all[leader], 3, BLOCKS).await.unwrap(), 128);
    let mut feed = crate::feed::follow(&all[leader], 0, 0).await;
    for _ in 0..5 {
        assert!(feed.message().await.unwrap().unwrap().is_behind);
    }
    for i in (0..3).filter(|i| *i != leader) {
        cluster.restart(i).await;
    }
    cairn_testkit::bounded("the node catches up", async {
        while feed.message().await.unwrap().unwrap().is_behind {}
    })
    .await;
    agent.push_until(4, BLOCKS).await;
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn cluster_continues_without_a_member_that_later_catches_up() {
    // Little log is kept, so that a member needs a snapshot after a few seconds.
    let mut cluster = Cluster::start_with(3, |config| {
        config.snapshot_threshold_mib = 1;
        config.log_retention_max_mib = 1;
    })
    .await;
    let dead = cluster.follower().await;
    cluster.stop(dead).await;
    let leader = cluster.leader().await;
    let all: Vec<String> = (0..3).map(|i| cluster.address(i)).collect();
    let mut agent = Agent::register(vec![all[leader].clone()], "a").await;
    // 6 MiB of block changes.
    agent.push_until(400, 2_000).await;
    // The database grows in segments of 8 MiB, so the size on disk is larger than the log.
    eventually("the log is purged although a member is down", async || {
        let member = cluster.nodes[leader].as_ref().unwrap().member();
        member.log_bytes < 64 << 20
    })
    .await;
    let joining = cluster.joining_node(7, "seven").await;
    let request = v1::AddMemberRequest {
        id: 7,
        address: cluster.address(joining),
    };
    let members = admin(&all[leader])
        .add_member(request)
        .await
        .unwrap()
        .into_inner()
        .members;
    assert_eq!(members.len(), 4);
    cluster.agree().await;
    // The stopped member restarts and catches up, from the log or by snapshot.
    cluster.restart(dead).await;
    cluster.agree().await;
    agent.verify(&all[dead], 2_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unusable_data_directory_is_reported_with_the_remedy() {
    let mut cluster = Cluster::start(1).await;
    let mut agent = Agent::register(vec![cluster.address(0)], "a").await;
    agent.push_until(3, BLOCKS).await;
    let config = cluster.configs[0].clone();
    let rejected = async |change: &dyn Fn(&mut Config)| {
        let mut config = config.clone();
        config.listen.set_port(0);
        config.initial_members.clear();
        change(&mut config);
        start(config).await.err().expect("it must not start")
    };
    assert_contains!(rejected(&|_| ()).await, "in use by another process");
    assert_contains!(rejected(&|c| c.clone_from(&config)).await, "can't listen");
    cluster.stop(0).await;
    let error = rejected(&|c| c.cluster = "other".to_owned()).await;
    assert_contains!(error, "belongs to cluster", "test", "other");
    assert_contains!(rejected(&|c| c.node_id = 5).await, "belongs to node", "1", "5");
    let error = rejected(&|c| c.min_free_disk_mib = 1 << 40).await;
    assert_contains!(error, "MiB left", "free some space");
    let file = config.data_dir.join("identity.json");
    let text = std::fs::read(&file).unwrap();
    std::fs::write(&file, b"{").unwrap();
    assert_contains!(rejected(&|_| ()).await, "identity.json", "empty data_dir");
    std::fs::write(&file, text).unwrap();
    cluster.restart(0).await;
    cluster.leader().await;
    agent.verify(&cluster.address(0), BLOCKS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_node_rejects_members_of_another_cluster() {
    let cluster = Cluster::start(1).await;
    let directory = tempfile::tempdir().unwrap();
    let mut config = node_config(2, "127.0.0.1:0".parse().unwrap(), directory.path().join("d"));
    config.cluster = "mine".to_owned();
    config.initial_members = vec![
        cairn_index_node::InitialMember {
            id: 1,
            address: cluster.address(0),
        },
        cairn_index_node::InitialMember {
            id: 2,
            address: "127.0.0.1:9".to_owned(),
        },
    ];
    let mut node = start(config.clone()).await.unwrap();
    let words = node.wait().await.unwrap_err().to_string();
    assert_contains!(words, "cluster \"test\"", "initial_members");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_that_a_dying_leader_cuts_may_be_repeated() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = child::three(directory.path()).await;
    child::agree(&nodes).await;
    let leader = child::leader(&nodes).await;
    let follower = nodes[(leader + 1) % 3].address();
    eventually("the follower forwards", async || apply(&follower, "ann", 0, b"1").await).await;

    nodes[leader].signal(Signal::STOP);
    let calls = async {
        let [mut first, mut second] = [(); 2].map(|()| admin(&follower));
        let mut ingest = v1::ingest_client::IngestClient::new(channel(&follower));
        let (applied, read, drained, removed) = tokio::join!(
            apply(&follower, "ann", 1, b"2"),
            first.configuration(v1::ConfigurationRequest::default()),
            second.drain(v1::DrainRequest::default()),
            ingest.remove(v1::RemoveRequest::default()),
        );
        [applied.err(), read.err(), drained.err(), removed.err()]
    };
    // The calls wait at the leader when it dies.
    let killing = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        nodes[leader].kill();
    };
    let (failures, ()) = tokio::join!(calls, killing);
    for status in failures.map(Option::unwrap) {
        assert_eq!(status.code(), tonic::Code::Unavailable, "{status}");
    }

    let repeated = eventually("a new leader applies", async || apply(&follower, "ann", 1, b"2").await).await;
    assert_eq!(repeated, 2);
}
