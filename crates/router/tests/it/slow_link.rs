//! A router whose link to the index is slow.

use std::time::Duration;

use cairn_router::Config;
use cairn_testkit::http::scrape;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::cluster::TestCluster;

const BYTES_PER_S: f64 = 64_000.0;

/// Passes on the node's bytes at [`BYTES_PER_S`], and falls silent after `limit` of them.
async fn relay(router: TcpStream, node: String, mut limit: usize) -> std::io::Result<()> {
    let (mut from_router, mut to_router) = router.into_split();
    let (mut from_node, mut to_node) = TcpStream::connect(node).await?.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut from_router, &mut to_node).await });
    let mut bytes = [0; 8_192];
    while let count @ 1.. = from_node.read(&mut bytes).await? {
        let passed = count.min(limit);
        limit -= passed;
        to_router.write_all(&bytes[..passed]).await?;
        tokio::time::sleep(Duration::from_secs_f64(count as f64 / BYTES_PER_S)).await;
    }
    Ok(())
}

#[tokio::test]
async fn router_awaits_a_slow_frame_and_leaves_a_silent_one() {
    let cluster = TestCluster::start(1).await;
    // The snapshot is one frame, and takes over two seconds.
    for prompt in 0..20 {
        let tokens = Vec::from_iter((0..16_000).map(|at| prompt + at));
        cluster.index.store(&cluster.workers[0], &tokens, "");
    }
    let mut snapshot = Vec::new();
    cairn_index::codec::encode_snapshot(&cluster.index.world.lock().state, &mut snapshot).unwrap();
    assert!(snapshot.len() as f64 > 2.0 * BYTES_PER_S, "{}", snapshot.len());

    let link = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = Config {
        index: vec![link.local_addr().unwrap().to_string()],
        ..cluster.config()
    };
    let node = cluster.index.url().replace("http://", "");
    tokio::spawn(async move {
        // The first connection fails in the middle of the snapshot.
        let mut limit = 40_000;
        while let Ok((router, _)) = link.accept().await {
            tokio::spawn(relay(router, node.clone(), std::mem::replace(&mut limit, usize::MAX)));
        }
    });

    let running = cluster.router_with(config).await;
    let silences = scrape(running.addr, "cairn_router_view_switches_total{reason=\"silent\"}").await;
    assert!(silences >= 1.0);
}
