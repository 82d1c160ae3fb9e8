//! Data directories of every released version open in this version.

use std::path::Path;

use cairn_index_node::start;
use cairn_testkit::eventually;

use crate::harness::node_config;

/// Opens the directory of a release: a snapshot and later log entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_release_4ebd320_opens_with_the_same_digest() {
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/release_4ebd320");
    let directory = tempfile::tempdir().unwrap();
    cairn_testkit::copy_dir(&released, directory.path());
    let mut config = node_config(1, "127.0.0.1:0".parse().unwrap(), directory.path().to_owned());
    config.cluster = "golden".to_owned();
    let node = start(config).await.unwrap();
    eventually("the node is ready", || async { node.ready().ok() }).await;
    assert_eq!(node.member().digest, "ac701223f217d58e");
    node.stop().await;
}
