//! The tokens of agents and routers admit only what these roles need.

use cairn_net::security::{Caller, Security};
use cairn_proto::v1;
use cairn_testkit::tls::Authority;
use cairn_testkit::{assert_contains, eventually_blocking, free_port};

use crate::credentials::cluster::{ALL_ROLES, Host, admin, agent, index_node};
use crate::support::roles;

/// The administrative calls that change something, and a Raft message.
async fn forbidden_calls(security: &Security, caller: Caller, port: u16) -> Vec<(&'static str, tonic::Status)> {
    let mut admin = admin(security, caller, port);
    let channel = security.load_for(caller).unwrap();
    let channel = channel.client_channel(&format!("127.0.0.1:{port}")).unwrap();
    let member = v1::AddMemberRequest {
        id: 9,
        address: "127.0.0.1:9".to_owned(),
    };
    let policy = v1::SetPolicyRequest {
        pool: "cairn-demo".to_owned(),
        policy: "random".to_owned(),
    };
    let mut raft = v1::raft_client::RaftClient::new(channel);
    vec![
        ("Admin.AddMember", admin.add_member(member).await.unwrap_err()),
        (
            "Admin.RemoveMember",
            admin
                .remove_member(v1::RemoveMemberRequest { id: 1 })
                .await
                .unwrap_err(),
        ),
        ("Admin.SetPolicy", admin.set_policy(policy).await.unwrap_err()),
        (
            "Admin.Drain",
            admin.drain(v1::DrainRequest::default()).await.unwrap_err(),
        ),
        (
            "Raft.Append",
            raft.append(v1::RaftMessage::default()).await.unwrap_err(),
        ),
        ("Raft.Vote", raft.vote(v1::RaftMessage::default()).await.unwrap_err()),
    ]
}

#[tokio::test]
async fn tokens_of_agents_and_routers_admit_no_administration() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let authority = Authority::default();
    let port = free_port();
    let node = Host::new(at, "node", &authority, ALL_ROLES);
    let process = index_node(at, 1, &[port], &node.security_with_certificate());
    for (caller, role) in [(Caller::Agent, "agent"), (Caller::Router, "router")] {
        let host = Host::new(
            at,
            role,
            &authority,
            if role == "agent" { &["agent"] } else { &["router"] },
        );
        for (call, status) in forbidden_calls(&host.security(), caller, port).await {
            assert_eq!(status.code(), tonic::Code::PermissionDenied, "{call}: {status}");
            assert_contains!(status.message(), call, role, "cluster_token_file");
        }
    }
    let operator = Host::new(at, "operator", &authority, &["operator"]);
    let mut client = admin(&operator.security(), Caller::Operator, port);
    let reply = client.status(v1::StatusRequest {}).await.unwrap();
    assert_eq!(reply.into_inner().node, 1);
    assert!(process.logged().contains("rejected a call"), "{}", process.logged());
}

#[test]
fn agent_with_the_wrong_token_says_so() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let authority = Authority::default();
    let port = free_port();
    let node = Host::new(at, "node", &authority, ALL_ROLES);
    let _index = index_node(at, 1, &[port], &node.security_with_certificate());
    let (_engine, url) = roles::engine(at, "engine", "[timing]\nspeed = 0.0\n");
    let routers = Host::new(at, "router", &authority, &["router"]).security();
    let wrong = Security {
        agent_token_file: routers.router_token_file.clone(),
        router_token_file: None,
        ..routers
    };
    let agent = agent(at, &[port], &url, &wrong);
    eventually_blocking("the agent logs why it is refused", || {
        let text = agent.logged();
        text.contains("rejects this agent") && text.contains("the routers' token doesn't admit Ingest.Push")
    });
}
