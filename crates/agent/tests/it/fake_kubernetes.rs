//! A fake Kubernetes API: lists Pods and streams changes, over plain HTTP on loopback.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_testkit::http::{Body, reply, serve, streamed};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

#[derive(Default)]
struct Store {
    version: u64,
    pods: BTreeMap<String, Value>,
    /// Changes by version, from the oldest version that a watch can continue at.
    changes: BTreeMap<u64, Value>,
    /// Watches from earlier versions fail.
    oldest: u64,
    /// The server returns status 503.
    down: bool,
    /// The status in the error of a watch from an earlier version; `None` for 410.
    watch_error: Option<u16>,
    /// The next request for Pods gets status 429 with `Retry-After: 1`.
    throttles: bool,
    throttled_at: Option<Instant>,
    /// The time from that response to the next request.
    pause: Option<Duration>,
    lists: u64,
    /// Number of patches, which all lack the right.
    patches: u64,
    /// Ports of the `InferencePool` `ns/pool`; `None` if the pool doesn't exist.
    pool: Option<Vec<u16>>,
    /// The label `zone` of `node-1`; `None` if the agent may not read nodes.
    zone: Option<String>,
}

pub struct FakeKubernetes {
    addr: SocketAddr,
    store: Arc<Mutex<Store>>,
    /// Wakes the watches. An increase of the second number breaks the watches.
    wake: Arc<watch::Sender<(u64, u64)>>,
    _task: AbortOnDropHandle<()>,
}

impl FakeKubernetes {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let (store, wake) = (Arc::<Mutex<Store>>::default(), Arc::new(watch::Sender::new((0, 0))));
        let (for_task, wakes) = (store.clone(), wake.subscribe());
        let task = serve(listener, move |request| {
            std::future::ready(respond(request.uri(), for_task.clone(), wakes.clone()))
        });
        Self {
            addr,
            store,
            wake,
            _task: task,
        }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.addr)
    }

    /// Adds or changes a Pod with an engine on this port.
    pub fn put(&self, name: &str, port: u16, change: impl FnOnce(&mut Value)) {
        let mut pod = json!({
            "metadata": {"name": name, "namespace": "ns", "uid": format!("uid-{name}"), "labels": {"app": "vllm"},
                         "annotations": {"cairn/port": port.to_string()}},
            "spec": {"nodeName": "node-1", "containers": [{"name": "engine"}]},
            "status": {"phase": "Running", "podIP": "127.0.0.1", "conditions": [{"type": "Ready", "status": "True"}]},
        });
        change(&mut pod);
        let known = self.store.lock().pods.contains_key(name);
        self.change(if known { "MODIFIED" } else { "ADDED" }, name, pod);
    }

    /// Creates, changes or deletes the `InferencePool` `ns/pool`.
    pub fn set_pool(&self, ports: Option<&[u16]>) {
        self.store.lock().pool = ports.map(<[u16]>::to_vec);
    }

    /// Labels `node-1`, and lets the agent read it.
    pub fn set_zone(&self, zone: &str) {
        self.store.lock().zone = Some(zone.to_owned());
    }

    pub fn delete(&self, name: &str) {
        let pod = self.store.lock().pods[name].clone();
        self.change("DELETED", name, pod);
    }

    fn change(&self, kind: &str, name: &str, mut pod: Value) {
        let mut store = self.store.lock();
        store.version += 1;
        let version = store.version;
        pod["metadata"]["resourceVersion"] = json!(version.to_string());
        store.changes.insert(version, json!({"type": kind, "object": pod}));
        if kind == "DELETED" {
            store.pods.remove(name);
        } else {
            store.pods.insert(name.to_owned(), pod);
        }
        drop(store);
        self.wake.send_modify(|(changes, _)| *changes += 1);
    }

    /// Breaks all connections.
    pub fn break_watches(&self) {
        self.wake.send_modify(|(_, breaks)| *breaks += 1);
    }

    /// Forgets all changes so far, so that a watch from before fails.
    pub fn expire(&self) {
        let mut store = self.store.lock();
        store.changes.clear();
        store.version += 1;
        store.oldest = store.version;
    }

    /// Sets the status with which such a watch fails.
    pub fn set_watch_error(&self, status: u16) {
        self.store.lock().watch_error = Some(status);
    }

    /// Asks the next client for a pause of one second.
    pub fn throttle(&self) {
        self.store.lock().throttles = true;
    }

    /// The pause that this client has made.
    pub fn pause(&self) -> Option<Duration> {
        self.store.lock().pause
    }

    pub fn set_down(&self, down: bool) {
        self.store.lock().down = down;
        self.break_watches();
    }

    /// Number of refused patches so far.
    pub fn patches(&self) -> u64 {
        self.store.lock().patches
    }

    /// Number of lists so far.
    pub fn lists(&self) -> u64 {
        self.store.lock().lists
    }
}

fn throttled(store: &mut Store) -> Option<http::Response<Body>> {
    if let Some(at) = store.throttled_at.take() {
        store.pause = Some(at.elapsed());
    }
    if !std::mem::take(&mut store.throttles) {
        return None;
    }
    store.throttled_at = Some(Instant::now());
    let mut response = reply(429, json!({"message": "too many requests"}));
    response.headers_mut().insert("retry-after", 1.into());
    Some(response)
}

fn respond(uri: &http::Uri, store: Arc<Mutex<Store>>, mut wakes: watch::Receiver<(u64, u64)>) -> http::Response<Body> {
    if uri.path() == "/apis/inference.networking.k8s.io/v1/namespaces/ns/inferencepools/pool" {
        let Some(ports) = store.lock().pool.clone() else {
            return reply(404, json!({"message": "not found"}));
        };
        let ports: Vec<Value> = ports.iter().map(|port| json!({"number": port})).collect();
        let spec = json!({"selector": {"matchLabels": {"app": "vllm"}}, "targetPorts": ports});
        return reply(200, json!({"spec": spec}));
    }
    if uri.path() == "/api/v1/nodes/node-1" {
        return match &store.lock().zone {
            Some(zone) => reply(200, json!({"metadata": {"labels": {"zone": zone}}})),
            None => reply(403, json!({"message": "cannot get resource nodes"})),
        };
    }
    if uri.path().starts_with("/api/v1/namespaces/ns/pods/") {
        store.lock().patches += 1;
        return reply(403, json!({"message": "cannot patch resource pods"}));
    }
    let breaks = wakes.borrow_and_update().1;
    let query: BTreeMap<_, _> = url::form_urlencoded::parse(uri.query().unwrap().as_bytes()).collect();
    assert_eq!(query["labelSelector"], "app=vllm");
    assert_eq!(query["fieldSelector"], "spec.nodeName=node-1");
    if store.lock().down {
        return reply(503, json!({"message": "starting"}));
    }
    if let Some(response) = throttled(&mut store.lock()) {
        return response;
    }
    let Some(from) = query.get("resourceVersion").filter(|_| query.contains_key("watch")) else {
        let mut store = store.lock();
        store.lists += 1;
        let items: Vec<&Value> = store.pods.values().collect();
        let list = json!({"metadata": {"resourceVersion": store.version.to_string()}, "items": items});
        return reply(200, list);
    };
    let mut position: u64 = from.parse().unwrap();
    let (sender, body) = streamed();
    tokio::spawn(async move {
        loop {
            let changes = store.lock().changes.clone().split_off(&(position + 1));
            if position < store.lock().oldest {
                let code = store.lock().watch_error.unwrap_or(410);
                let error = json!({"type": "ERROR", "object": {"kind": "Status", "status": "Failure", "code": code}});
                return sender.send(Some(format!("{error}\n"))).await;
            }
            for (version, change) in changes {
                sender.send(Some(format!("{change}\n"))).await?;
                position = version;
            }
            if wakes.changed().await.is_err() || wakes.borrow().1 != breaks {
                return sender.send(None).await;
            }
        }
    });
    http::Response::new(body)
}
