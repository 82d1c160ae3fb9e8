//! `cairn doctor` with an index whose members are out of step.

use cairn_proto::v1::admin_server::{Admin, AdminServer};
use cairn_proto::v1::{
    AddMemberRequest, ConfigurationReply, ConfigurationRequest, DrainReply, DrainRequest, HistoryReply, HistoryRequest,
    Member, MembersReply, MembersRequest, RemoveMemberRequest, ReplaceMemberRequest, RoutersReply, RoutersRequest,
    SetPolicyReply, SetPolicyRequest, SnapshotReply, SnapshotRequest, StatusReply, StatusRequest, UpdateMemberRequest,
};
use cairn_testkit::{eventually_blocking, free_port};
use tonic::{Request, Response, Status};

use crate::operators::Report;

/// An index node that only returns a status.
struct FakeIndex(StatusReply);

type Reply<T> = Result<Response<T>, Status>;

fn missing<T>() -> Reply<T> {
    Err(Status::unimplemented("this index only returns its status"))
}

#[tonic::async_trait]
impl Admin for FakeIndex {
    async fn status(&self, _: Request<StatusRequest>) -> Reply<StatusReply> {
        Ok(Response::new(self.0.clone()))
    }
    async fn drain(&self, _: Request<DrainRequest>) -> Reply<DrainReply> {
        missing()
    }
    async fn set_policy(&self, _: Request<SetPolicyRequest>) -> Reply<SetPolicyReply> {
        missing()
    }
    async fn add_member(&self, _: Request<AddMemberRequest>) -> Reply<MembersReply> {
        missing()
    }
    async fn remove_member(&self, _: Request<RemoveMemberRequest>) -> Reply<MembersReply> {
        missing()
    }
    async fn replace_member(&self, _: Request<ReplaceMemberRequest>) -> Reply<MembersReply> {
        missing()
    }
    async fn update_member(&self, _: Request<UpdateMemberRequest>) -> Reply<MembersReply> {
        missing()
    }
    async fn members(&self, _: Request<MembersRequest>) -> Reply<MembersReply> {
        missing()
    }
    async fn history(&self, _: Request<HistoryRequest>) -> Reply<HistoryReply> {
        missing()
    }
    async fn configuration(&self, _: Request<ConfigurationRequest>) -> Reply<ConfigurationReply> {
        missing()
    }
    async fn routers(&self, _: Request<RoutersRequest>) -> Reply<RoutersReply> {
        missing()
    }
    async fn snapshot(&self, _: Request<SnapshotRequest>) -> Reply<SnapshotReply> {
        missing()
    }
}

#[test]
fn index_members_out_of_step_are_found() {
    let member = |id, role: &str, applied_index, digest: &str| Member {
        id,
        // Nothing listens there.
        address: "127.0.0.1:1".to_owned(),
        role: role.to_owned(),
        applied_index,
        digest: digest.to_owned(),
        ..Member::default()
    };
    let status = StatusReply {
        node: 1,
        leader: 1,
        members: vec![
            Member {
                starved_elections: 20,
                stall_ms: 1_800,
                ..member(1, "leader", 50_000, "aa")
            },
            member(2, "follower", 50_000, "bb"),
            member(3, "follower", 100, "cc"),
            member(4, "unreachable", 0, ""),
            Member {
                term: 1,
                ..member(5, "learner", 49_999, "dd")
            },
        ],
        ..StatusReply::default()
    };
    let address = format!("127.0.0.1:{}", free_port());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.spawn(
        tonic::transport::Server::builder()
            .add_service(AdminServer::new(FakeIndex(status)))
            .serve(address.parse().unwrap()),
    );
    let router = format!("http://127.0.0.1:{}", free_port());
    let report = eventually_blocking("the index replies", || {
        let report = Report::of(&["--index", &address, "--router", &router]);
        (report.json["checked"]["index_nodes"] == 5).then_some(report)
    });
    assert_eq!(report.code, 1);
    for (place, check, change) in [
        ("index nodes 1, 2", "index_differs", "data_dir"),
        ("index node 1 ", "index_starved", "CPU"),
        ("index node 3 ", "index_behind", "disk"),
        ("index node 4 ", "index_member", "cairn members remove 4"),
        ("index node 5 ", "index_learner", "cairn members add 5"),
    ] {
        let found = report.at(place);
        assert!(
            found.len() == 1 && found[0].0 == check && found[0].1.contains(change),
            "{place}: {found:?}"
        );
    }
}
