//! Rolling upgrade from the previous release and back, during writes.

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cairn_net::HeldPort;
use cairn_proto::v1;
use cairn_testkit::eventually;
use rustix::process::{Pid, Signal, kill_process};

use crate::agent::Agent;
use crate::harness::{admin, channel};
use crate::process;
use crate::watch::{Watch, exceeds};

const BLOCKS: u64 = 8;
/// Path of the previous release's program.
const PREVIOUS: &str = "CAIRN_PREVIOUS_BIN";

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
                .stderr(Stdio::null())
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

/// Follows the feed like a router, and records the longest time without a frame.
async fn follow(addresses: Vec<String>, longest_gap_ms: Arc<AtomicU64>) {
    let mut last: Option<Watch> = None;
    for address in addresses.iter().cycle() {
        let mut client = v1::feed_client::FeedClient::new(channel(address));
        let request = v1::FollowRequest {
            follower: "router".to_owned(),
            ..v1::FollowRequest::default()
        };
        let Ok(frames) = client.follow(request).await else {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        };
        let mut frames = frames.into_inner();
        while let Ok(Ok(Some(_))) = tokio::time::timeout(Duration::from_millis(700), frames.message()).await {
            if let Some(last) = &last {
                let gap = u64::try_from(last.passed().as_millis()).unwrap();
                longest_gap_ms.fetch_max(gap, Ordering::Relaxed);
            }
            last = Some(Watch::start());
        }
    }
}

async fn agree(nodes: &[Node]) {
    eventually("all nodes have the same state", || async {
        let status = admin(&nodes[0].address())
            .status(v1::StatusRequest {})
            .await
            .ok()?
            .into_inner();
        let first = status.members.first()?.clone();
        let same = |m: &v1::Member| m.applied_index == first.applied_index && m.digest == first.digest && m.term > 0;
        (status.members.len() == 3 && status.members.iter().all(same)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_upgrade_and_downgrade_lose_no_acknowledged_batch() {
    let Some(previous) = std::env::var_os(PREVIOUS).map(PathBuf::from) else {
        // Written directly, since the test runner hides the output of passing tests.
        let _ = writeln!(
            std::io::stderr(),
            "SKIPPED: rolling_upgrade_and_downgrade_lose_no_acknowledged_batch: set {PREVIOUS}"
        );
        return;
    };
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = nodes(directory.path());
    nodes.iter_mut().for_each(|node| node.start(Some(&previous)));
    let addresses: Vec<String> = nodes.iter().map(Node::address).collect();
    let mut agent = Agent::register(addresses.clone(), "a").await;
    agent.push_until(20, BLOCKS).await;
    let gap = Arc::new(AtomicU64::new(0));
    let router = tokio::spawn(follow(addresses.clone(), gap.clone()));
    for program in [None, Some(previous.as_path())] {
        for at in 0..3 {
            let upto = agent.acked + 40;
            let replacing = async {
                tokio::time::sleep(Duration::from_millis(50)).await;
                tokio::task::block_in_place(|| nodes[at].stop());
                nodes[at].start(program);
            };
            tokio::join!(agent.push_until(upto, BLOCKS), replacing);
            agree(&nodes).await;
        }
        for address in &addresses {
            agent.verify(address, BLOCKS).await;
        }
        let longest = Duration::from_millis(gap.load(Ordering::Relaxed));
        assert!(
            !exceeds(longest, Duration::from_secs(1)),
            "a router was without its feed for {longest:?}"
        );
    }
    router.abort();
}
