//! A cluster with token and TLS works, and rejects other callers.

use cairn_net::security::Security;
use cairn_proto::v1;

use crate::harness::{Cluster, token_and_certificate};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_with_token_and_tls_rejects_other_callers() {
    let (_directory, security) = token_and_certificate();
    let cluster = Cluster::start_with(3, |config| config.security = security.clone()).await;
    cluster.agree().await;
    let call = async |security: Security| {
        let channel = security.load().unwrap().client_channel(&cluster.address(0)).unwrap();
        let mut admin = v1::admin_client::AdminClient::new(channel);
        admin.members(v1::MembersRequest {}).await
    };
    assert_eq!(call(security.clone()).await.unwrap().into_inner().members.len(), 3);
    let no_token = Security {
        cluster_token_file: None,
        ..security.clone()
    };
    assert_eq!(call(no_token).await.unwrap_err().code(), tonic::Code::Unauthenticated);
    call(Security::default()).await.unwrap_err();
}
