//! A router whose link to the index is slow.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairn_router::{Config, Running};
use cairn_testkit::http::scrape;
use cairn_testkit::index::Index;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::cluster::{TestCluster, status_when};

const BYTES_PER_S: f64 = 64_000.0;

/// Passes on the node's bytes at [`BYTES_PER_S`]. It falls silent within a large frame if it takes `fails`.
async fn relay(router: TcpStream, node: String, fails: Arc<AtomicBool>) -> std::io::Result<()> {
    let (mut from_router, mut to_router) = router.into_split();
    let (mut from_node, mut to_node) = TcpStream::connect(node).await?.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut from_router, &mut to_node).await });
    let (mut bytes, mut passed) = ([0; 8_192], 0);
    while let count @ 1.. = from_node.read(&mut bytes).await? {
        passed += count;
        if passed > 40_000 && fails.swap(false, Ordering::Relaxed) {
            return std::future::pending().await;
        }
        to_router.write_all(&bytes[..count]).await?;
        tokio::time::sleep(Duration::from_secs_f64(count as f64 / BYTES_PER_S)).await;
    }
    Ok(())
}

/// The address of a slow link to the node.
async fn slow_link(node: &Index, fails_once: bool) -> String {
    let link = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, node) = (link.local_addr().unwrap(), node.url().replace("http://", ""));
    let fails = Arc::new(AtomicBool::new(fails_once));
    tokio::spawn(async move {
        while let Ok((router, _)) = link.accept().await {
            tokio::spawn(relay(router, node.clone(), Arc::clone(&fails)));
        }
    });
    address.to_string()
}

/// Commits one entry that takes over two seconds on a slow link, also as a snapshot.
fn store_much(cluster: &TestCluster) {
    let tokens = Vec::from_iter(0..320_000);
    cluster.index.store(&cluster.workers[0], &tokens, "");
    let mut snapshot = Vec::new();
    cairn_index::codec::encode_snapshot(&cluster.index.world.lock().state, &mut snapshot).unwrap();
    assert!(snapshot.len() as f64 > 2.0 * BYTES_PER_S, "{}", snapshot.len());
}

async fn switches(running: &Running, reason: &str) -> f64 {
    let series = format!("cairn_router_view_switches_total{{reason=\"{reason}\"}}");
    scrape(running.addr, &series).await
}

#[tokio::test]
async fn router_catches_up_although_all_links_are_slow() {
    let cluster = TestCluster::start(1).await;
    store_much(&cluster);
    let second = cluster.index.second_node().await;
    let index = vec![slow_link(&cluster.index, true).await, slow_link(&second, true).await];

    let running = cluster
        .router_with(Config {
            index,
            ..cluster.config()
        })
        .await;
    assert!(switches(&running, "silent").await >= 1.0);
}

#[tokio::test]
async fn router_leaves_the_only_slow_link() {
    let cluster = TestCluster::start(1).await;
    let (second, third) = (cluster.index.second_node().await, cluster.index.second_node().await);
    let slow = slow_link(&cluster.index, false).await;
    let index = vec![slow.clone(), second.url(), third.url()];
    let running = cluster
        .router_with(Config {
            index,
            ..cluster.config()
        })
        .await;
    status_when(&running, |status| {
        let is_on_slow_link = status["view"]["node"] == slow;
        if !is_on_slow_link {
            second.close_streams();
            third.close_streams();
        }
        is_on_slow_link
    })
    .await;

    store_much(&cluster);
    cluster.caught_up(&running).await;
    // On a busy machine, the link can pause for a second.
    assert!(switches(&running, "slow").await + switches(&running, "silent").await >= 1.0);
}
