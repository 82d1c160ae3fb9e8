//! Rolling upgrade from every release and back, during writes.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use cairn_net::HeldPort;
use cairn_proto::v1;
use cairn_testkit::{eventually, fixture};
use rustix::process::{Pid, Signal, kill_process};

use crate::agent::Agent;
use crate::feed::View;
use crate::harness::{admin, channel};
use crate::process;

const BLOCKS: u64 = 8;

/// A node whose configuration file both releases can read.
struct Node {
    config: PathBuf,
    port: HeldPort,
    process: Option<Child>,
}

impl Node {
    fn address(&self) -> String {
        self.port.address().to_string()
    }

    /// Starts this version, or the previous one if its path is given.
    fn start(&mut self, previous: Option<&Path>) {
        let process = match previous {
            Some(program) => Command::new(program)
                .args(["index", "--config"])
                .arg(&self.config)
                .stdout(Stdio::null())
                .spawn()
                .unwrap(),
            None => process::spawn_at(&self.config).unwrap(),
        };
        self.process = Some(process);
    }

    fn stop(&mut self) {
        let Some(mut process) = self.process.take() else { return };
        let pid = Pid::from_child(&process);
        kill_process(pid, Signal::TERM).unwrap();
        process.wait().unwrap();
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

fn nodes(directory: &Path) -> Vec<Node> {
    let ports: Vec<HeldPort> = (0..3).map(|_| HeldPort::hold(0).unwrap()).collect();
    let mut peers = String::new();
    for (id, port) in (1..).zip(&ports) {
        writeln!(peers, "[[peers]]\nid = {id}\naddress = \"{}\"", port.address()).unwrap();
    }
    let node = |(id, port): (u64, HeldPort)| {
        let (config, data) = (directory.join(format!("{id}.toml")), directory.join(id.to_string()));
        let text = format!(
            "cluster = \"test\"\nnode_id = {id}\nlisten = \"{}\"\ndata_dir = {data:?}\nlease_ms = 60000\nfree_disk_mib_min = 0\n{peers}",
            port.address()
        );
        std::fs::write(&config, text).unwrap();
        Node {
            config,
            port,
            process: None,
        }
    };
    (1..).zip(ports).map(node).collect()
}

/// Subscribes like a router of the first release. That keeps the feature level down, as a downgrade requires.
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

async fn agree(nodes: &[Node]) -> v1::Member {
    eventually("all nodes have the same state", || async {
        let status = admin(&nodes[0].address())
            .status(v1::StatusRequest {})
            .await
            .ok()?
            .into_inner();
        let first = status.members.first()?.clone();
        let same = |m: &v1::Member| m.applied_index == first.applied_index && m.digest == first.digest && m.term > 0;
        (status.members.len() == 3 && status.members.iter().all(same)).then_some(first)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs releases"]
async fn rolling_upgrade_and_back_lose_no_batch_needs_releases() {
    let files = std::fs::read_dir(fixture("CAIRN_RELEASES"))
        .unwrap()
        .map(Result::unwrap);
    let programs = files.filter(|file| file.file_name().to_string_lossy().starts_with("cairn-"));
    let upgraded = futures::future::join_all(programs.map(|file| upgrade_and_back(file.path()))).await;
    assert!(upgraded.len() >= 2, "CAIRN_RELEASES lacks releases");
}

async fn upgrade_and_back(previous: PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = nodes(directory.path());
    nodes.iter_mut().for_each(|node| node.start(Some(&previous)));
    let addresses: Vec<String> = nodes.iter().map(Node::address).collect();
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
                nodes[at].start(program);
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
