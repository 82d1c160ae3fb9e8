//! The endpoint picker with a scripted gateway, for what Envoy can't be made to send. `tests/gateway` has a real
//! gateway.

use std::net::SocketAddr;
use std::time::Duration;

use cairn_proto::message;
use cairn_router::{Config, PickerTls, Running, TenantConfig};
use cairn_testkit::engine::Engine;
use cairn_testkit::eventually;
use cairn_testkit::http::{get, send};
use envoy_types::pb::envoy::config::core::v3::{HeaderMap, HeaderValue, Metadata};
use envoy_types::pb::envoy::service::ext_proc::v3 as pb;
use envoy_types::pb::google::protobuf::{ListValue, Struct, Value, value::Kind};
use pb::body_mutation::Mutation;
use pb::external_processor_client::ExternalProcessorClient;
use pb::processing_request::Request;
use pb::processing_response::Response;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::targets::{TPOT, TTFT, listed};
use super::{config, config_for, router};

const DESTINATION: &str = "x-gateway-destination-endpoint";
const BODY: &str = r#"{"model":"m","prompt":"hi"}"#;

fn with_picker(mut config: Config) -> Config {
    (config.picker.listen, config.picker.health_listen) = ("127.0.0.1:0".into(), "127.0.0.1:0".into());
    (config.picker.tls, config.picker.shutdown_delay_ms) = (PickerTls::Off, 0);
    config
}

async fn connect(address: Option<SocketAddr>) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{}", address.unwrap()));
    endpoint.unwrap().connect().await.unwrap()
}

fn message(request: Request) -> pb::ProcessingRequest {
    message!(pb::ProcessingRequest { request: Some(request) })
}

/// Headers with text values, as sent by older gateways.
fn headers(fields: &[(&str, &str)]) -> pb::HttpHeaders {
    let field = |(key, value): &(&str, &str)| {
        message!(HeaderValue {
            key: (*key).into(),
            value: (*value).into(),
        })
    };
    let headers = fields.iter().map(field).collect();
    message!(pb::HttpHeaders {
        headers: Some(message!(HeaderMap { headers })),
    })
}

fn post(more: &[(&str, &str)]) -> pb::ProcessingRequest {
    let fields = [&[(":method", "POST"), (":path", "/v1/completions")], more].concat();
    message(Request::RequestHeaders(headers(&fields)))
}

fn body(text: &str, end_of_stream: bool) -> pb::HttpBody {
    message!(pb::HttpBody {
        body: text.into(),
        end_of_stream,
    })
}

/// A whole request and its response.
fn exchange(head: pb::ProcessingRequest) -> Vec<pb::ProcessingRequest> {
    let rest = [
        Request::RequestBody(body(BODY, true)),
        Request::ResponseHeaders(headers(&[(":status", "200")])),
        Request::ResponseBody(body("{}", true)),
    ];
    std::iter::once(head).chain(rest.map(message)).collect()
}

/// Sends messages and closes the stream. As a gateway does, sends a response only once the request has had an answer.
/// Returns the replies and how the stream ended.
async fn play(channel: &Channel, script: Vec<pb::ProcessingRequest>) -> (Vec<Response>, Result<(), Status>) {
    let (sender, receiver) = tokio::sync::mpsc::unbounded_channel();
    let mut client = ExternalProcessorClient::new(channel.clone());
    let sent = tokio_stream::wrappers::UnboundedReceiverStream::new(receiver);
    let (mut incoming, mut replies) = match client.process(sent).await {
        Ok(response) => (response.into_inner(), Vec::new()),
        Err(status) => return (Vec::new(), Err(status)),
    };
    for message in script {
        let ends_request = match &message.request {
            Some(Request::RequestBody(body)) => body.end_of_stream,
            other => matches!(other, Some(Request::RequestTrailers(_))),
        };
        let _ = sender.send(message);
        if ends_request && replies.is_empty() {
            match incoming.message().await {
                Ok(reply) => replies.extend(reply.and_then(|reply| reply.response)),
                Err(status) => return (replies, Err(status)),
            }
        }
    }
    drop(sender);
    loop {
        match incoming.message().await {
            Ok(Some(reply)) => replies.extend(reply.response),
            Ok(None) => return (replies, Ok(())),
            Err(status) => return (replies, Err(status)),
        }
    }
}

/// The changes of the request's headers, or the status of the picker's own response.
fn picked(replies: &[Response]) -> Result<pb::HeaderMutation, i32> {
    match &replies[0] {
        Response::RequestHeaders(reply) => Ok(reply.response.clone().unwrap().header_mutation.unwrap()),
        Response::ImmediateResponse(own) => Err(own.status.unwrap().code),
        other => panic!("{other:?}"),
    }
}

fn set(edits: &pb::HeaderMutation, name: &str) -> Option<String> {
    let mut fields = edits.set_headers.iter().filter_map(|option| option.header.clone());
    String::from_utf8(fields.find(|field| field.key == name)?.raw_value).ok()
}

fn chunk(reply: &Response) -> Option<pb::StreamedBodyResponse> {
    let (Response::RequestBody(reply) | Response::ResponseBody(reply)) = reply else {
        return None;
    };
    match reply.response.clone()?.body_mutation?.mutation? {
        Mutation::StreamedResponse(chunk) => Some(chunk),
        _ => None,
    }
}

async fn await_idle(router: &Running) {
    let is_idle = async || {
        let page = send(router.addr, get("/metrics")).await.body;
        page.contains("\ncairn_router_reservations 0\n") && page.contains("\ncairn_router_in_flight 0\n")
    };
    eventually("no reservation and no request", is_idle).await;
}

#[tokio::test]
async fn bodies_come_back_in_small_chunks_before_their_trailers() {
    let engine = Engine::start("m").await;
    let router = router(with_picker(config(&[&engine]))).await;
    let large = format!(r#"{{"model":"m","prompt":"hi","padding":"{}"}}"#, "x".repeat(130_000));
    let rest = [
        Request::RequestBody(body(&large[..10], false)),
        Request::RequestBody(body(&large[10..], false)),
        Request::RequestTrailers(Default::default()),
        Request::ResponseHeaders(headers(&[(":status", "200")])),
        Request::ResponseBody(body(&large, false)),
        Request::ResponseTrailers(Default::default()),
    ];
    let script = std::iter::once(post(&[])).chain(rest.map(message)).collect();
    let (replies, end) = play(&connect(router.picker_addr).await, script).await;
    end.unwrap();
    let destination = set(&picked(&replies).unwrap(), DESTINATION).unwrap();
    assert_eq!(format!("http://{destination}"), engine.url());
    assert!(matches!(
        replies[4..6],
        [Response::RequestTrailers(_), Response::ResponseHeaders(_)]
    ));
    assert!(matches!(replies[9..], [Response::ResponseTrailers(_)]));
    for part in [&replies[1..4], &replies[6..9]] {
        let chunks: Vec<_> = part.iter().filter_map(chunk).collect();
        assert!(
            chunks
                .iter()
                .all(|chunk| chunk.body.len() <= 62_000 && !chunk.end_of_stream)
        );
        assert!(chunks.into_iter().flat_map(|chunk| chunk.body).eq(large.bytes()));
    }
    await_idle(&router).await;
}

#[tokio::test]
async fn subset_hint_may_be_a_list_and_an_empty_one_allows_nothing() {
    let engines = [Engine::start("m").await, Engine::start("m").await];
    let router = router(with_picker(config(&[&engines[0], &engines[1]]))).await;
    let channel = connect(router.picker_addr).await;
    let pick = async |entries: &[&str]| {
        let value = |kind| message!(Value { kind: Some(kind) });
        let values = entries.iter().map(|entry| value(Kind::StringValue((*entry).into())));
        let list = value(Kind::ListValue(message!(ListValue {
            values: values.collect(),
        })));
        let fields = [(format!("{DESTINATION}-subset"), list)].into();
        let mut head = post(&[]);
        head.metadata_context = Some(message!(Metadata {
            filter_metadata: [("envoy.lb.subset_hint".into(), message!(Struct { fields }))].into(),
        }));
        picked(&play(&channel, exchange(head)).await.0).map(|edits| set(&edits, DESTINATION).unwrap())
    };
    for engine in &engines {
        let address = engine.url().replace("http://", "");
        eventually("this engine", async || pick(&["127.0.0.1:1", &address]).await.is_ok()).await;
        assert_eq!(pick(&[&address]).await, Ok(address));
    }
    assert_eq!(pick(&[]).await, Err(503));
}

#[tokio::test]
async fn paths_work_without_v1_and_with_a_slash() {
    let engine = Engine::start("m").await;
    let router = router(with_picker(config(&[&engine]))).await;
    let channel = connect(router.picker_addr).await;
    let head = |method, path| {
        message(Request::RequestHeaders(headers(&[
            (":method", method),
            (":path", path),
        ])))
    };
    for (sent, changed) in [
        ("/v1/completions", None),
        ("/completions", Some("/v1/completions")),
        ("/v1/completions/", Some("/v1/completions")),
        ("/completions/?a=1", Some("/v1/completions?a=1")),
    ] {
        let (replies, _) = play(&channel, exchange(head("POST", sent))).await;
        assert_eq!(set(&picked(&replies).unwrap(), ":path").as_deref(), changed, "{sent}");
    }

    // A chat needs messages, so only a body that is read as a chat is rejected.
    for sent in ["/chat/completions", "/v1/chat/completions/"] {
        let (replies, _) = play(&channel, exchange(head("POST", sent))).await;
        assert_eq!(picked(&replies), Err(400), "{sent}");
    }
    assert_eq!(picked(&play(&channel, vec![head("GET", "/models/")]).await.0), Err(200));
}

#[tokio::test]
async fn engine_with_a_host_name_is_no_destination() {
    let engine = Engine::start("m").await;
    let named = engine.url().replace("127.0.0.1", "localhost");
    let router = router(with_picker(config_for([named].into_iter()))).await;
    let (replies, _) = play(&connect(router.picker_addr).await, exchange(post(&[]))).await;
    let is_told = |own: &pb::ImmediateResponse| String::from_utf8_lossy(&own.body).contains("without host names");
    assert!(matches!(&replies[0], Response::ImmediateResponse(own) if is_told(own)));
}

#[tokio::test]
async fn tenant_needs_its_key_which_no_engine_gets() {
    const KEY: &str = "key-of-a-0123456789abcdef0123456789";
    let (engine, file) = (Engine::start("m").await, tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&file, KEY).unwrap();
    let mut config = with_picker(config(&[&engine]));
    config.tenant.push(TenantConfig::new("a", file.path().into()));
    let router = router(config).await;
    let channel = connect(router.picker_addr).await;
    assert_eq!(picked(&play(&channel, exchange(post(&[]))).await.0), Err(401));
    let (replies, _) = play(&channel, exchange(post(&[("x-api-key", KEY)]))).await;
    assert!(picked(&replies).unwrap().remove_headers.contains(&"x-api-key".into()));
    assert!(
        String::from_utf8(chunk(&replies[1]).unwrap().body)
            .unwrap()
            .contains("cache_salt")
    );
}

#[tokio::test]
async fn tenants_get_no_server_that_may_ignore_the_salt() {
    let key = |name: &str| format!("key-of-{name}-0123456789abcdef0123456789");
    let engine = Engine::start("m").await;
    engine.state.lock().owner = Some("llamacpp");
    let folder = tempfile::tempdir().unwrap();
    let mut config = with_picker(config(&[&engine]));
    for name in ["a", "b"] {
        let file = folder.path().join(name);
        std::fs::write(&file, key(name)).unwrap();
        config.tenant.push(TenantConfig::new(name, file));
    }

    let router = router(config).await;
    let channel = connect(router.picker_addr).await;
    let (replies, _) = play(&channel, exchange(post(&[("x-api-key", &key("a"))]))).await;
    assert_eq!(picked(&replies), Err(400));
}

#[tokio::test]
async fn engine_gets_its_own_name_and_the_client_its_alias() {
    let engine = Engine::start("served").await;
    let mut config = with_picker(config(&[&engine]));
    config.pool = vec![toml::from_str("name = 'served'\naliases = ['m']").unwrap()];
    let router = router(config).await;
    let mut script = exchange(post(&[]));
    let response = [
        Request::ResponseHeaders(headers(&[(":status", "200"), ("content-type", "application/json")])),
        Request::ResponseBody(body(r#"{"model":"ser"#, false)),
        Request::ResponseBody(body(r#"ved"}"#, true)),
    ];
    script.splice(2.., response.map(message));
    let (replies, _) = play(&connect(router.picker_addr).await, script).await;
    let text = |replies: &[Response]| {
        String::from_utf8(replies.iter().filter_map(chunk).flat_map(|chunk| chunk.body).collect()).unwrap()
    };
    assert!(text(&replies[..2]).contains(r#""model":"served""#));
    assert_eq!(text(&replies[2..]), r#"{"model":"m"}"#);
}

#[tokio::test]
async fn damaged_streams_leave_nothing_and_never_seem_complete() {
    let engine = Engine::start("m").await;
    let router = router(with_picker(config(&[&engine]))).await;
    let (channel, mut rng) = (connect(router.picker_addr).await, SmallRng::seed_from_u64(1));
    let mut strays = exchange(post(&[("no name", "x")]));
    strays.extend([pb::ProcessingRequest::default(), post(&[("a", "\n")])]);
    strays.extend(
        [
            Request::RequestHeaders(Default::default()),
            Request::RequestBody(body("{", false)),
            Request::RequestTrailers(Default::default()),
            Request::ResponseHeaders(headers(&[(":status", "none")])),
            Request::ResponseBody(body("data: ", false)),
        ]
        .map(message),
    );
    let mut counts = [0; 2];
    for _ in 0..300 {
        let mut script = exchange(post(&[]));
        for _ in 0..rng.random_range(1..3) {
            let at = rng.random_range(0..script.len());
            match rng.random_range(0..3) {
                0 => drop(script.remove(at)),
                1 => script.swap(at, 1),
                _ => script.insert(at, strays[rng.random_range(0..strays.len())].clone()),
            }
        }
        let (replies, end) = play(&channel, script.clone()).await;
        let is_complete = replies.last().is_some_and(|last| match last {
            Response::ResponseBody(_) => chunk(last).unwrap().end_of_stream,
            other => matches!(other, Response::ImmediateResponse(_)),
        });
        assert_eq!(end.is_ok(), is_complete, "{script:?}: {replies:?}, {end:?}");
        counts[usize::from(is_complete)] += 1;
    }
    assert!(counts.iter().all(|count| *count > 20), "{counts:?}");
    await_idle(&router).await;
}

#[tokio::test]
async fn only_liveness_passes_while_the_router_stops_and_still_picks() {
    const READY: [&str; 3] = ["", "readiness", "envoy.service.ext_proc.v3.ExternalProcessor"];
    let engine = Engine::start("m").await;
    let mut config = with_picker(config(&[&engine]));
    config.picker.shutdown_delay_ms = 3_600_000;
    let router = router(config).await;
    let channels = [
        connect(router.picker_addr).await,
        connect(router.picker_health_addr).await,
    ];
    let check = async |channel: &Channel, service: &str| {
        let request = HealthCheckRequest {
            service: service.into(),
        };
        let checked = HealthClient::new(channel.clone()).check(request).await;
        checked
            .map(|response| response.get_ref().status())
            .map_err(|status| status.code())
    };
    let expect = async |readiness| {
        for channel in &channels {
            for service in READY {
                assert_eq!(check(channel, service).await, Ok(readiness), "{service}");
            }
            assert_eq!(check(channel, "liveness").await, Ok(ServingStatus::Serving));
            assert_eq!(check(channel, "other").await, Err(Code::NotFound));
        }
    };
    expect(ServingStatus::Serving).await;
    let (_, at_health_port) = play(&channels[1], exchange(post(&[]))).await;
    assert_eq!(at_health_port.unwrap_err().code(), Code::Unimplemented);
    let watching = HealthClient::new(channels[0].clone())
        .watch(HealthCheckRequest::default())
        .await;
    let mut changes = watching.unwrap().into_inner();
    assert_eq!(
        changes.message().await.unwrap().unwrap().status(),
        ServingStatus::Serving
    );
    let stopping = tokio::spawn(router.stop_within(Duration::ZERO));
    assert_eq!(
        changes.message().await.unwrap().unwrap().status(),
        ServingStatus::NotServing
    );
    expect(ServingStatus::NotServing).await;
    picked(&play(&channels[0], exchange(post(&[]))).await.0).unwrap();
    stopping.abort();
}

#[tokio::test]
async fn invalid_target_is_ignored_and_the_other_one_has_its_outcome() {
    let engine = Engine::start("m").await;
    let router = router(with_picker(config(&[&engine]))).await;
    let channel = connect(router.picker_addr).await;
    for (id, value) in [("empty", ""), ("negative", "-1"), ("unit", "50ms"), ("two", "50,60")] {
        let head = post(&[("x-request-id", id), (TTFT, "3600000"), (TPOT, value)]);
        let mut script = exchange(head);
        script[2] = message(Request::ResponseHeaders(headers(&[(":status", "500")])));
        let (replies, end) = play(&channel, script).await;
        end.unwrap();
        picked(&replies).unwrap();
        let targets = listed(router.addr, id).await;
        assert_eq!(
            serde_json::json!([targets["ttft_ms"], targets["tpot_ms"], targets["outcome"]]),
            serde_json::json!([3_600_000, null, "unserved"])
        );
    }
}
