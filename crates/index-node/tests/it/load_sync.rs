//! Load reports and reservations reach the feed of every node, and aren't written to the log.

use cairn_proto::v1::{self, feed_frame::Frame, soft_frame};
use cairn_testkit::{HANG, bounded};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::harness::{Cluster, channel};

fn router(n: u64) -> v1::SoftFrames {
    let workers = vec![v1::WorkerReservation {
        worker: 1,
        requests: 2,
        prefill_tokens: 3,
        decode_tokens: 4,
        ..Default::default()
    }];
    let frame = v1::RouterFrame {
        queues: Vec::new(),
        hand_overs: Vec::new(),
        classes: Vec::new(),
        notes: None,
        turns: Vec::new(),
        deaths: Vec::new(),
        media_sizes: Vec::new(),
        router: "r1".to_owned(),
        boot: 1,
        n,
        workers,
        prefixes: vec![],
    };
    v1::SoftFrames {
        frames: vec![v1::SoftFrame {
            frame: Some(soft_frame::Frame::Router(frame)),
        }],
        relayed: false,
    }
}

async fn publisher(address: &str) -> mpsc::Sender<v1::SoftFrames> {
    let (sender, receiver) = mpsc::channel(8);
    let mut client = v1::soft_client::SoftClient::new(channel(address));
    tokio::spawn(async move { client.publish(ReceiverStream::new(receiver)).await });
    sender
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn published_frames_reach_the_feed_of_every_node() {
    let cluster = Cluster::start(3).await;
    let before = cluster.term_and_applied().await;
    let sender = publisher(&cluster.address(0)).await;
    let mut n = 0;
    for i in 0..3 {
        let mut client = v1::feed_client::FeedClient::new(channel(&cluster.address(i)));
        let mut stream = client.follow(v1::FollowRequest::default()).await.unwrap().into_inner();
        let begun = std::time::Instant::now();
        loop {
            assert!(begun.elapsed() < HANG, "the frame doesn't arrive");
            n += 1;
            sender.try_send(router(n)).ok();
            match stream.message().await.unwrap().unwrap().frame.unwrap() {
                Frame::Soft(soft) => {
                    let Some(soft_frame::Frame::Router(frame)) = &soft.frames[0].frame else {
                        panic!()
                    };
                    break assert_eq!((frame.router.as_str(), frame.workers[0].prefill_tokens), ("r1", 3));
                }
                Frame::Snapshot(_) | Frame::Entries(_) | Frame::Idle(_) => {}
            }
        }
    }
    // A slow machine can cause an election, and a new leader writes an entry.
    let after = cluster.term_and_applied().await;
    assert!(
        after == before || after.0 > before.0,
        "the log has grown from {before:?} to {after:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn router_gets_the_frames_of_others_but_not_its_own() {
    let cluster = Cluster::start(1).await;
    let mut client = v1::feed_client::FeedClient::new(channel(&cluster.address(0)));
    let request = v1::FollowRequest {
        follower: "r1".to_owned(),
        ..Default::default()
    };
    let mut stream = client.follow(request).await.unwrap().into_inner();
    // The subscription has begun.
    stream.message().await.unwrap();
    let mut frames = router(1);
    let mut other = frames.frames[0].clone();
    if let Some(soft_frame::Frame::Router(frame)) = &mut other.frame {
        frame.router = "r2".to_owned();
    }
    frames.frames.push(other.clone());
    let sender = publisher(&cluster.address(0)).await;
    sender.send(frames).await.unwrap();
    let first = bounded("frames arrive", async {
        loop {
            if let Some(Frame::Soft(soft)) = stream.message().await.unwrap().unwrap().frame {
                break soft.frames;
            }
        }
    });
    assert_eq!(first.await, [other]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_frame_ends_the_stream_with_the_field_name() {
    let cluster = Cluster::start(1).await;
    let mut client = v1::soft_client::SoftClient::new(channel(&cluster.address(0)));
    let load = v1::LoadReport {
        source: "s".to_owned(),
        kv_usage: 7.0,
        ..Default::default()
    };
    let frames = v1::SoftFrames {
        frames: vec![v1::SoftFrame {
            frame: Some(soft_frame::Frame::Load(load)),
        }],
        relayed: false,
    };
    let status = client.publish(tokio_stream::once(frames)).await.unwrap_err();
    assert!(status.message().contains("kv_usage"), "{status}");
}
