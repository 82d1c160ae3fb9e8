//! The rule for addresses, and tokens and TLS over real connections, also while the files change.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_net::security::{Caller, Credentials, Security, SecurityError};
use cairn_proto::v1;
use cairn_testkit::HANG;
use tokio::sync::{mpsc, watch};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

const TOKEN: &str = "0123456789abcdef0123456789abcdef";
const NEW_TOKEN: &str = "fedcba9876543210fedcba9876543210";

struct Files {
    dir: tempfile::TempDir,
    security: Security,
}

impl Files {
    fn write(&self, name: &str, text: &str) -> PathBuf {
        write(&self.dir, name, text)
    }

    /// Replaces the certificate, the key and the authority.
    fn replace_certificate(&self) {
        let (cert, key) = certificate();
        self.write("cert.pem", &cert);
        self.write("key.pem", &key);
        self.write("ca.pem", &cert);
    }
}

fn write(dir: &tempfile::TempDir, name: &str, text: &str) -> PathBuf {
    let path = dir.path().join(name);
    std::fs::write(&path, text).unwrap();
    path
}

/// A certificate that is its own authority, with its key.
fn certificate() -> (String, String) {
    let cert = rcgen::generate_simple_self_signed(vec!["localhost".to_owned(), "127.0.0.1".to_owned()]).unwrap();
    (cert.cert.pem(), cert.signing_key.serialize_pem())
}

fn full() -> Files {
    let dir = tempfile::tempdir().unwrap();
    let (cert, key) = certificate();
    let security = Security {
        cluster_token_file: Some(write(&dir, "token", &format!("{TOKEN}\n"))),
        tls_cert_file: Some(write(&dir, "cert.pem", &cert)),
        tls_key_file: Some(write(&dir, "key.pem", &key)),
        tls_ca_file: Some(write(&dir, "ca.pem", &cert)),
        ..Security::default()
    };
    Files { dir, security }
}

struct Echo;

#[tonic::async_trait]
impl v1::raft_server::Raft for Echo {
    async fn append(&self, request: Request<v1::RaftMessage>) -> Result<Response<v1::RaftMessage>, Status> {
        Ok(Response::new(request.into_inner()))
    }
    async fn vote(&self, request: Request<v1::RaftMessage>) -> Result<Response<v1::RaftMessage>, Status> {
        Ok(Response::new(request.into_inner()))
    }
    async fn pre_vote(&self, request: Request<v1::RaftMessage>) -> Result<Response<v1::RaftMessage>, Status> {
        Ok(Response::new(request.into_inner()))
    }
    async fn take_over(&self, request: Request<v1::RaftMessage>) -> Result<Response<v1::RaftMessage>, Status> {
        Ok(Response::new(request.into_inner()))
    }
    /// Returns all payloads concatenated.
    async fn snapshot(
        &self,
        request: Request<tonic::Streaming<v1::RaftMessage>>,
    ) -> Result<Response<v1::RaftMessage>, Status> {
        let mut messages = request.into_inner();
        let mut received = Vec::new();
        while let Some(message) = messages.next().await {
            received.extend_from_slice(&message?.payload);
        }
        Ok(Response::new(v1::RaftMessage {
            payload: received.into(),
        }))
    }
    async fn probe(&self, _request: Request<v1::ProbeRequest>) -> Result<Response<v1::ProbeReply>, Status> {
        Err(Status::unimplemented("not part of this test"))
    }
}

async fn serve(credentials: &Credentials) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let service = credentials.guard(v1::raft_server::RaftServer::new(Echo));
    let server = credentials.server_builder().add_service(service);
    tokio::spawn(server.serve_with_incoming(credentials.incoming(listener)));
    format!("localhost:{port}")
}

fn client(credentials: &Credentials, address: &str) -> v1::raft_client::RaftClient<cairn_net::security::AuthChannel> {
    v1::raft_client::RaftClient::new(credentials.client_channel(address).unwrap())
}

/// Calls with a new connection.
async fn call(security: &Security, address: &str) -> Result<(), Status> {
    let credentials = security.load().unwrap();
    let message = v1::RaftMessage { payload: "x".into() };
    client(&credentials, address).append(message).await.map(|_| ())
}

/// Reads changed files in the background. The receiver has whether the files were rejected, and the number of changes.
fn watched(credentials: &Credentials) -> watch::Receiver<(bool, u32)> {
    let (sender, receiver) = watch::channel((false, 0));
    credentials.watch(move |refused, _, _| {
        sender.send_modify(|(latest, changes)| {
            *latest = refused;
            *changes += 1;
        });
    });
    receiver
}

async fn changed(files: &mut watch::Receiver<(bool, u32)>, wanted: (bool, u32)) {
    let is_found = tokio::time::timeout(HANG, files.wait_for(|found| *found == wanted))
        .await
        .is_ok();
    assert!(is_found, "expected {wanted:?}, found {:?}", *files.borrow());
}

#[test]
fn only_addresses_outside_loopback_need_token_and_tls() {
    let open = Security::default();
    for address in ["127.0.0.1:80", "127.9.9.9:0", "[::1]:80", "[::ffff:127.0.0.1]:80"] {
        open.check_bind(address.parse().unwrap()).unwrap();
    }
    for address in ["0.0.0.0:80", "[::]:80", "10.0.0.1:80", "[::ffff:10.0.0.1]:1"] {
        let message = open.check_bind(address.parse().unwrap()).unwrap_err().to_string();
        for word in ["cluster_token_file", "tls_cert_file", "tls_key_file", "127.0.0.1"] {
            assert!(message.contains(word), "{message} should contain {word}");
        }
        let only_token = Security {
            cluster_token_file: Some("t".into()),
            ..Security::default()
        };
        let message = only_token.check_bind(address.parse().unwrap()).unwrap_err().to_string();
        assert!(
            !message.contains("cluster_token_file") && message.contains("tls_cert_file"),
            "{message}"
        );
        full().security.check_bind(address.parse().unwrap()).unwrap();
        let mut scraped = full().security.clone();
        scraped.metrics_token_file = scraped.cluster_token_file.take();
        scraped.check_metrics_bind(address.parse().unwrap()).unwrap();
        scraped.check_bind(address.parse().unwrap()).unwrap_err();
    }
}

#[tokio::test]
async fn connection_to_another_host_needs_token_and_tls() {
    let open = Security::default().load().unwrap();
    for address in ["10.1.2.3:7100", "http://index-0.cairn:7100", "[2001:db8::1]:7100"] {
        let error = open.client_channel(address).unwrap_err();
        assert!(matches!(error, SecurityError::OpenCall { .. }), "{error}");
    }
    for address in ["127.0.0.1:1", "localhost:7100", "http://[::1]:7100/"] {
        open.client_channel(address).unwrap();
    }
    for address in ["", "127.0.0.1", "nonsense host:1", "127.0.0.1:0"] {
        assert!(
            matches!(open.client_channel(address).unwrap_err(), SecurityError::Address { .. }),
            "{address}"
        );
    }
}

fn check_rejected(security: Security, caller: Caller, words: &[&str]) {
    let message = security.load_for(caller).unwrap_err().to_string();
    for word in words {
        assert!(message.contains(word), "{message} should contain {word}");
    }
    assert!(!message.contains("0123"), "the error contains the token: {message}");
}

#[test]
fn incomplete_settings_and_invalid_files_are_reported() {
    let files = full();
    let with = |change: fn(&mut Security)| {
        let mut security = files.security.clone();
        change(&mut security);
        security
    };
    let node = Caller::IndexNode;
    check_rejected(with(|s| s.tls_key_file = None), node, &["tls_key_file"]);
    check_rejected(
        with(|s| s.cluster_token_file = Some("/nonexistent/token".into())),
        node,
        &["/nonexistent/token", "cluster_token_file"],
    );
    check_rejected(
        with(|s| s.tls_cert_file = s.tls_key_file.clone()),
        node,
        &["tls_cert_file", "certificate"],
    );
    check_rejected(
        with(|s| s.tls_ca_file = s.tls_key_file.clone()),
        node,
        &["tls_ca_file", "certificate"],
    );
    check_rejected(
        with(|s| {
            s.tls_ca_file = None;
            s.tls_require_client_cert = true;
        }),
        node,
        &["tls_require_client_cert", "tls_ca_file"],
    );
    check_rejected(
        with(|s| {
            s.agent_token_file = s.cluster_token_file.take();
        }),
        node,
        &["agent_token_file", "cluster_token_file"],
    );
    check_rejected(
        with(|s| s.agent_token_file = s.cluster_token_file.clone()),
        node,
        &["agent_token_file", "cluster_token_file", "another"],
    );
    check_rejected(
        with(|s| s.router_token_file = s.cluster_token_file.clone()),
        Caller::Agent,
        &["router_token_file", "agents", "agent_token_file"],
    );
    check_rejected(
        with(|s| s.tls_client_ca_file = s.tls_ca_file.clone()),
        node,
        &["tls_client_ca_file", "routers"],
    );
    let (_, key) = certificate();
    files.write("key.pem", &key);
    check_rejected(files.security.clone(), node, &["tls_key_file", "tls_cert_file"]);
    files.write(
        "key.pem",
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMIIB\n-----END ENCRYPTED PRIVATE KEY-----\n",
    );
    check_rejected(
        files.security.clone(),
        node,
        &["tls_key_file", "pass phrase", "openssl pkey"],
    );
}

#[tokio::test]
async fn port_accepts_only_callers_with_token_and_tls() {
    let files = full();
    let address = serve(&files.security.load().unwrap()).await;
    call(&files.security, &address).await.unwrap();

    let no_token = Security {
        cluster_token_file: None,
        ..files.security.clone()
    };
    let status = call(&no_token, &address).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::Unauthenticated);
    assert!(status.message().contains("cluster_token_file"), "{status}");

    let wrong_token = Security {
        cluster_token_file: Some(files.write("wrong", NEW_TOKEN)),
        ..files.security.clone()
    };
    assert_eq!(
        call(&wrong_token, &address).await.unwrap_err().code(),
        tonic::Code::Unauthenticated
    );

    let no_tls = Security {
        tls_ca_file: None,
        tls_cert_file: None,
        tls_key_file: None,
        ..files.security.clone()
    };
    call(&no_tls, &address).await.unwrap_err();
    let other_cluster = full();
    let wrong_ca = Security {
        tls_ca_file: other_cluster.security.tls_ca_file.clone(),
        ..files.security.clone()
    };
    let status = call(&wrong_ca, &address).await.unwrap_err();
    assert!(status.message().contains("tls_ca_file"), "{status}");
}

#[tokio::test]
async fn loopback_works_without_settings() {
    let open = Security::default();
    let address = serve(&open.load().unwrap()).await;
    call(&open, &address).await.unwrap();
}

#[tokio::test]
async fn client_certificate_is_required_if_configured() {
    let mut files = full();
    files.security.tls_require_client_cert = true;
    let address = serve(&files.security.load().unwrap()).await;
    call(&files.security, &address).await.unwrap();

    let no_cert = Security {
        tls_require_client_cert: false,
        tls_cert_file: None,
        tls_key_file: None,
        ..files.security.clone()
    };
    let status = call(&no_cert, &address).await.unwrap_err();
    assert!(
        status.message().contains("requires a client certificate") && status.message().contains("tls_cert_file"),
        "{status}"
    );

    // Signed by an authority that the server doesn't know.
    let other = full();
    let wrong_cert = Security {
        tls_cert_file: other.security.tls_cert_file.clone(),
        tls_key_file: other.security.tls_key_file.clone(),
        ..files.security.clone()
    };
    let status = call(&wrong_cert, &address).await.unwrap_err();
    assert!(status.message().contains("rejects this host's certificate"), "{status}");
}

#[tokio::test]
async fn replaced_certificate_is_used_for_new_connections_and_keeps_open_streams() {
    let files = full();
    let old_authority = files.write("old-ca.pem", &read(files.security.tls_ca_file.as_deref().unwrap()));
    let credentials = files.security.load().unwrap();
    let mut changes = watched(&credentials);
    let address = serve(&credentials).await;

    let (messages, queue) = mpsc::channel(4);
    let mut open_client = client(&credentials, &address);
    let stream = tokio::spawn(async move { open_client.snapshot(ReceiverStream::new(queue)).await });
    let send = async |text: &'static str| messages.send(v1::RaftMessage { payload: text.into() }).await.unwrap();
    send("before ").await;

    files.replace_certificate();
    changed(&mut changes, (false, 2)).await;
    call(&files.security, &address).await.unwrap();
    let trusts_old = Security {
        tls_ca_file: Some(old_authority),
        ..files.security.clone()
    };
    let status = call(&trusts_old, &address).await.unwrap_err();
    assert!(status.message().contains("tls_ca_file"), "{status}");

    send("after").await;
    drop(messages);
    let received = tokio::time::timeout(HANG, stream).await.unwrap().unwrap().unwrap();
    assert_eq!(received.into_inner().payload, "before after");
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap()
}

#[tokio::test]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn broken_key_changes_nothing_and_keeps_no_token() {
    let files = full();
    let key = read(&files.dir.path().join("key.pem"));
    let credentials = files.security.load().unwrap();
    let mut changes = watched(&credentials);
    let address = serve(&credentials).await;
    // With its own copies, the client doesn't read the broken files.
    let valid = Security {
        cluster_token_file: Some(files.write("valid-token", TOKEN)),
        tls_cert_file: None,
        tls_key_file: None,
        ..files.security.clone()
    };
    files.write("key.pem", "not a key");
    changed(&mut changes, (true, 2)).await;
    call(&valid, &address).await.unwrap();
    // The server's own credentials still work for outgoing calls, too.
    let message = v1::RaftMessage { payload: "x".into() };
    client(&credentials, &address).append(message).await.unwrap();
    std::fs::remove_file(files.dir.path().join("token")).unwrap();
    changed(&mut changes, (true, 3)).await;
    let status = call(&valid, &address).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::Unauthenticated);
    files.write("token", TOKEN);
    changed(&mut changes, (true, 4)).await;
    call(&valid, &address).await.unwrap();
    files.write("key.pem", &key);
    changed(&mut changes, (false, 5)).await;
}

#[tokio::test]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn token_rotates_in_three_steps_without_a_failed_call() {
    let (server_files, client_files) = (full(), full());
    let server = server_files.security.load().unwrap();
    let caller = Security {
        cluster_token_file: client_files.security.cluster_token_file.clone(),
        ..server_files.security.clone()
    };
    let sender = caller.load().unwrap();
    let (mut at_server, mut at_client) = (watched(&server), watched(&sender));
    let address = serve(&server).await;
    let (stop, stopped) = watch::channel(false);
    let mut calls = client(&sender, &address);
    let load = tokio::spawn(async move {
        let mut count = 0;
        while !*stopped.borrow() {
            let message = v1::RaftMessage { payload: "x".into() };
            calls.append(message).await.unwrap();
            count += 1;
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        count
    });
    let both = format!("{TOKEN}\n{NEW_TOKEN}\n");
    let new_first = format!("{NEW_TOKEN}\n{TOKEN}\n");
    for (changes, step) in [both, new_first, format!("{NEW_TOKEN}\n")].iter().enumerate() {
        let wanted = (false, u32::try_from(changes).unwrap() + 2);
        server_files.write("token", step);
        changed(&mut at_server, wanted).await;
        client_files.write("token", step);
        changed(&mut at_client, wanted).await;
    }
    stop.send_replace(true);
    let count = load.await.unwrap();
    assert!(count > 100, "only {count} calls");
    let old = Security {
        cluster_token_file: Some(server_files.write("old", TOKEN)),
        ..server_files.security.clone()
    };
    assert_eq!(
        call(&old, &address).await.unwrap_err().code(),
        tonic::Code::Unauthenticated
    );
}
