//! Drains requested by agents and by operators.

use cairn_proto::v1;
use cairn_testkit::assert_contains;

use crate::agent::{ingest, register, spec};
use crate::harness::{Cluster, admin, status_of};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_ends_only_its_own_drain() {
    let cluster = Cluster::start(1).await;
    let addresses = [cluster.address(0)];
    let drains_after = async |agent: &str, kind: &str| {
        let mut spec = spec("a", agent);
        spec.worker.as_mut().unwrap().engine_kind = kind.to_owned();
        register(&addresses, &spec, 0).await;
        status_of(&addresses[0]).await.unwrap().workers[0].draining
    };
    let drain = async |undo| {
        let request = v1::DrainRequest {
            engine_url: "http://a:8000".into(),
            undo,
            ..v1::DrainRequest::default()
        };
        admin(&addresses[0]).drain(request).await
    };
    assert!(drains_after("agent", "vllm; sparse; leaving").await);
    assert_contains!(drain(true).await.unwrap_err().message(), "cairn/drain");
    assert!(drains_after("other", "vllm").await, "that registration is refused");

    let report = v1::RemoveRequest {
        agent: "agent".into(),
        keep_leaving: vec!["http://a:8000".into()],
        ..v1::RemoveRequest::default()
    };
    assert!(ingest(&addresses[0]).remove(report).await.unwrap().get_ref().drains);
    assert_eq!(status_of(&addresses[0]).await.unwrap().workers.len(), 1);

    assert!(!drains_after("agent", "vllm").await);
    drain(false).await.unwrap();
    assert!(drains_after("agent", "vllm").await, "an operator's drain stays");
}
