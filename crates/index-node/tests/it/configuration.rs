//! Applies versions of the cluster's configuration, and reads them.

use cairn_index::{CONFIGURATION_BYTES_MAX, FeatureLevel};
use cairn_net::security::{AuthChannel, Security};
use cairn_proto::limits::MESSAGE_BYTES_MAX;
use cairn_proto::{v1, with_author};
use cairn_testkit::{assert_contains, eventually, write_file};
use tonic::{Code, Request, Status};

use crate::feed::{View, follow};
use crate::harness::{Cluster, admin, channel, status_of};

/// The keys are the settings backwards.
fn request(author: &str, replaces: u64, settings: &[u8]) -> Request<v1::ApplyRequest> {
    let request = v1::ApplyRequest {
        feature_level: FeatureLevel::LATEST.0,
        replaces,
        settings: settings.to_vec().into(),
        keys: Vec::from_iter(settings.iter().rev().copied()).into(),
        detail: "what has changed".into(),
    };
    with_author(Request::new(request), author)
}

async fn send(channel: AuthChannel, request: Request<v1::ApplyRequest>) -> Result<u64, Status> {
    let reply = v1::configure_client::ConfigureClient::new(channel)
        .apply(request)
        .await?;
    Ok(reply.into_inner().version.unwrap().number)
}

/// Returns the number of the new version.
pub async fn apply(address: &str, author: &str, replaces: u64, settings: &[u8]) -> Result<u64, Status> {
    send(channel(address), request(author, replaces, settings)).await
}

async fn read(address: &str, version: u64) -> Result<v1::ConfigurationReply, Status> {
    let mut admin = admin(address).max_decoding_message_size(MESSAGE_BYTES_MAX);
    Ok(admin
        .configuration(v1::ConfigurationRequest { version })
        .await?
        .into_inner())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_version_passes_a_follower_and_outlasts_the_leader() {
    let mut cluster = Cluster::start(3).await;
    let (leader, follower) = (cluster.leader().await, cluster.address(cluster.follower().await));
    assert_eq!(read(&follower, 0).await.unwrap().version, None);
    let mut feed = follow(&follower, 0, 0).await;
    let settings = Vec::from_iter((0..CONFIGURATION_BYTES_MAX / 2).map(|at| (at % 251) as u8));
    assert_eq!(apply(&follower, "änn", 0, &settings).await.unwrap(), 1);
    assert!(read(&follower, 0).await.unwrap().settings == settings);

    // One subscriber gets entries, and a later one a snapshot.
    let applied = cluster.agree().await.0;
    for feed in [&mut feed, &mut follow(&follower, 0, 0).await] {
        let mut view = View::default();
        view.reach(feed, applied).await;
        let (version, _) = view.state.registry().configurations.present().unwrap();
        assert!(version.settings.bytes() == settings);
    }

    cluster.stop(leader).await;
    let kept = eventually("a new leader replies", async || read(&follower, 0).await).await;
    assert!(kept.settings == settings && kept.keys.iter().eq(settings.iter().rev()));
    assert_eq!(kept.version.as_ref().unwrap().author, "änn");
    assert_eq!(status_of(&follower).await.unwrap().configuration, kept.version);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_applies_at_once_the_second_is_rejected() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(0);
    let (ann, bob) = tokio::join!(
        apply(&address, "ann", 0, b"of ann"),
        apply(&address, "bob", 0, b"of bob")
    );
    let (winner, rejection) = match (ann, bob) {
        (Ok(1), Err(rejection)) => ("ann", rejection),
        (Err(rejection), Ok(1)) => ("bob", rejection),
        other => panic!("{other:?}"),
    };
    assert_eq!(rejection.code(), Code::Aborted);
    assert_contains!(rejection.message(), format!("{winner} has applied version 1"));
    assert_eq!(
        read(&address, 0).await.unwrap().settings,
        format!("of {winner}").as_bytes()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_call_makes_one_version() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(0);
    for _ in 0..2 {
        assert_eq!(apply(&address, "ann", 0, b"first").await.unwrap(), 1);
    }
    for (author, settings) in [("bob", b"first"), ("ann", b"other")] {
        assert_eq!(
            apply(&address, author, 0, settings).await.unwrap_err().code(),
            Code::Aborted
        );
    }

    assert_eq!(apply(&address, "bob", 1, b"second").await.unwrap(), 2);
    let earlier = read(&address, 1).await.unwrap();
    assert_eq!((&earlier.settings[..], earlier.keys.len()), (&b"first"[..], 0));
    assert_contains!(read(&address, 3).await.unwrap_err().message(), "versions 1 to 2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impossible_apply_is_rejected_with_the_reason() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(0);
    for size in [0, CONFIGURATION_BYTES_MAX / 2 + 1] {
        let rejection = apply(&address, "ann", 0, &vec![0; size]).await.unwrap_err();
        assert_eq!(rejection.code(), Code::InvalidArgument, "{rejection}");
    }
    // As after a restore.
    let rejection = apply(&address, "ann", 4, b"fifth").await.unwrap_err();
    assert_eq!(rejection.code(), Code::Aborted, "{rejection}");
    assert_contains!(rejection.message(), "no version 4");
    assert_eq!(read(&address, 0).await.unwrap().version, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_names_the_subscribers_that_hold_the_level_back() {
    let cluster = Cluster::start(3).await;
    let [leader, follower] = [cluster.leader().await, cluster.follower().await].map(|at| cluster.address(at));
    let mut feeds = Vec::new();
    for (name, address) in [("router-a", &leader), ("router-b", &follower), ("router-c", &follower)] {
        let request = v1::FollowRequest {
            follower: name.to_owned(),
            feature_level: FeatureLevel::STORES.0,
            ..v1::FollowRequest::default()
        };
        let mut client = v1::feed_client::FeedClient::new(channel(address));
        let mut feed = client.follow(request).await.unwrap().into_inner();
        feed.message().await.unwrap();
        feeds.push(feed);
    }
    let rejection = apply(&follower, "ann", 0, b"first").await.unwrap_err();
    assert_eq!(rejection.code(), Code::FailedPrecondition);
    assert_contains!(
        rejection.message(),
        "feature level 3",
        "router-a",
        "router-b",
        "router-c"
    );

    drop(feeds);
    eventually("the level rises", async || apply(&follower, "ann", 0, b"first").await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_keeps_a_long_delay_of_the_feature_level() {
    let cluster = Cluster::start_with(1, |config| config.feature_level_delay_s = 86_400).await;
    let rejection = apply(&cluster.address(0), "ann", 0, b"first").await.unwrap_err();
    assert_contains!(rejection.message(), "86400 s", "feature_level_delay_s");
    assert_eq!(status_of(&cluster.address(0)).await.unwrap().feature_level, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_cluster_token_applies_and_few_tokens_read() {
    let directory = tempfile::tempdir().unwrap();
    let file = |role: &str| Some(write_file(&directory, role, format!("the-token-of-the-{role}-0123456789")).into());
    let security = Security {
        cluster_token_file: file("cluster"),
        agent_token_file: file("agent"),
        router_token_file: file("router"),
        operator_token_file: file("operator"),
        metrics_token_file: file("metrics"),
        ..Security::default()
    };
    let cluster = Cluster::start_with(3, |config| config.security = security.clone()).await;
    let follower = cluster.address(cluster.follower().await);

    let rights = [
        ("cluster", "apply record configuration history follow"),
        ("operator", "configuration history follow"),
        ("router", "follow"),
        ("agent", ""),
        ("metrics", ""),
    ];
    for (role, expected) in rights {
        let own = Security {
            cluster_token_file: Some(directory.path().join(role)),
            ..Security::default()
        };
        let channel = own.load().unwrap().client_channel(&follower).unwrap();
        let mut configure = v1::configure_client::ConfigureClient::new(channel.clone());
        let mut admin = v1::admin_client::AdminClient::new(channel.clone());
        let mut feed = v1::feed_client::FeedClient::new(channel.clone());
        let subscription = v1::FollowRequest {
            feature_level: FeatureLevel::LATEST.0,
            ..v1::FollowRequest::default()
        };
        let errors = [
            ("apply", send(channel, request("ann", 0, b"first")).await.err()),
            ("record", configure.record(v1::RecordRequest::default()).await.err()),
            (
                "configuration",
                admin.configuration(v1::ConfigurationRequest::default()).await.err(),
            ),
            ("history", admin.history(v1::HistoryRequest {}).await.err()),
            ("follow", feed.follow(subscription).await.err()),
        ];
        for (call, error) in errors {
            let expected = (!expected.contains(call)).then_some(Code::PermissionDenied);
            assert_eq!(error.as_ref().map(Status::code), expected, "{role}, {call}: {error:?}");
        }
    }
}
