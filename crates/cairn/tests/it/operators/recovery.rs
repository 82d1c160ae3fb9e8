//! `cairn members force-new-cluster` refuses while a majority is up, and a removed node is shown as removed.

use cairn_testkit::{assert_contains, eventually_blocking, free_port};
use serde_json::Value;

use crate::support::{RoleProcess, items, run_error, run_json};

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn working_cluster_is_not_replaced_and_removed_nodes_are_shown() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let ports = [free_port(), free_port(), free_port()];
    let name = |id: usize| format!("node-{id}");
    let config = |id: usize| {
        let data = at.join(format!("data-{id}"));
        let members = (1..)
            .zip(ports)
            .map(|(id, port)| format!("[[initial_members]]\nid = {id}\naddress = \"127.0.0.1:{port}\"\n"));
        format!(
            "node_id = {id}\nlisten = \"127.0.0.1:{}\"\ndata_dir = {data:?}\n{}",
            ports[id - 1],
            members.collect::<String>()
        )
    };
    let start = |id: usize| RoleProcess::start(at, &name(id), "index", &config(id));
    let address = |id: usize| format!("127.0.0.1:{}", ports[id - 1]);
    let status = |id: usize| run_json(&["status", "--json", "--index", &address(id)]);
    let is_complete = |status: &Value| {
        let members = status["members"].as_array().unwrap();
        status["leader"] != 0 && members.len() == 3 && members.iter().all(|member| member["role"] != "unreachable")
    };
    let file = |id: usize| at.join(format!("{}.toml", name(id))).display().to_string();
    let recover = |id: usize| run_error(&["members", "force-new-cluster", "--config", &file(id)]);

    let (first, second, third) = (start(1), start(2), start(3));
    eventually_blocking("all three nodes are members", || is_complete(&status(1)));
    assert!(third.stop().success());
    let error = recover(3);
    assert_contains!(error, "the cluster works", "nodes 1, 2");
    let third = start(3);
    eventually_blocking("the third node is back", || is_complete(&status(1)));

    run_json(&["members", "--json", "--index", &address(1), "remove", "3"]);
    eventually_blocking("the removed node says so", || {
        let members = status(3)["members"].as_array().unwrap().clone();
        let own = members.iter().find(|member| member["id"] == 3)?;
        (own["role"] == "removed").then_some(())
    });
    assert!(items(&status(1)["members"]).all(|member| member["id"] != 3));
    third.crash();

    assert!(second.stop().success());
    let error = recover(2);
    assert!(error.contains("Start this node"), "{error}");
    first.crash();
    let recovered = run_json(&["members", "force-new-cluster", "--config", &file(2), "--json"]);
    assert_eq!(recovered["recovered"], true);
    let _second = start(2);
    eventually_blocking("the node leads a cluster of its own", || status(2)["leader"] == 2);
}
