//! Rolling upgrade from the last release and back, during writes.

use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use cairn_net::HeldPort;
use cairn_proto::v1;
use cairn_testkit::fixture;

use crate::agent::Agent;
use crate::child::{ChildNode, agree};
use crate::feed::View;
use crate::harness::channel;

const BLOCKS: u64 = 8;

fn nodes(directory: &Path) -> Vec<ChildNode> {
    let ports: Vec<HeldPort> = (0..3).map(|_| HeldPort::hold(0).unwrap()).collect();
    let mut peers = String::new();
    for (id, port) in (1..).zip(&ports) {
        writeln!(
            peers,
            "[[initial_members]]\nid = {id}\naddress = \"{}\"",
            port.address()
        )
        .unwrap();
    }
    let node = |(id, port): (u64, HeldPort)| {
        let data = directory.join(id.to_string());
        let text = format!(
            "cluster = \"test\"\nnode_id = {id}\nlisten = \"{}\"\ndata_dir = {data:?}\nlease_ms = 60000\nmin_free_disk_mib = 0\n{peers}",
            port.address()
        );
        ChildNode::new(id, &text, port, directory)
    };
    (1..).zip(ports).map(node).collect()
}

/// Subscribes without a feature level, which keeps the level down, as a downgrade requires.
async fn follow(address: &str, view: &View) -> tonic::Streaming<v1::FeedFrame> {
    let request = v1::FollowRequest {
        follower: "router".to_owned(),
        applied_index: view.state.applied().0,
        digest: view.state.digest().0,
        ..v1::FollowRequest::default()
    };
    let mut client = v1::feed_client::FeedClient::new(channel(address));
    client.follow(request).await.unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs releases"]
async fn rolling_upgrade_and_back_lose_no_batch_needs_releases() {
    let previous = fixture("CAIRN_RELEASES").join("cairn-fcffbd0");
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = nodes(directory.path());
    nodes.iter_mut().for_each(|node| node.start_release(&previous));
    let addresses: Vec<String> = nodes.iter().map(ChildNode::address).collect();
    let mut agent = Agent::register(addresses.clone(), "a").await;
    agent.push_until(20, BLOCKS).await;
    agree(&nodes).await;
    let mut view = View::default();
    for program in [None, Some(previous.as_path())] {
        for at in 0..3 {
            // The feed of another node goes on during the replacement.
            let mut feed = follow(&addresses[(at + 1) % 3], &view).await;
            let upto = agent.acked + 40;
            let replacing = async {
                tokio::time::sleep(Duration::from_millis(50)).await;
                tokio::task::block_in_place(|| nodes[at].stop());
                match program {
                    Some(program) => nodes[at].start_release(program),
                    None => nodes[at].restart(),
                }
            };
            tokio::join!(agent.push_until(upto, BLOCKS), replacing);
            let agreed = agree(&nodes).await;
            view.reach(&mut feed, agreed.applied_index).await;
            assert_eq!(format!("{:016x}", view.state.digest().0), agreed.digest, "{previous:?}");
        }
        for address in &addresses {
            agent.verify(address, BLOCKS).await;
        }
    }
}
