//! A fake Kubernetes API: lists Pods and streams their changes, over plain HTTP on loopback.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

#[derive(Default)]
struct Store {
    version: u64,
    pods: BTreeMap<String, Value>,
    /// Changes by version, from the oldest one that a watch can continue at.
    changes: BTreeMap<u64, Value>,
    /// Watches from earlier versions fail.
    oldest: u64,
    /// The server returns status 503.
    down: bool,
    lists: u64,
}

pub struct FakeKubernetes {
    addr: SocketAddr,
    store: Arc<Mutex<Store>>,
    /// Wakes the watches. An increase of the second number breaks them.
    wake: Arc<watch::Sender<(u64, u64)>>,
    _task: AbortOnDropHandle<()>,
}

impl FakeKubernetes {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let (store, wake) = (Arc::<Mutex<Store>>::default(), Arc::new(watch::Sender::new((0, 0))));
        let (for_task, wakes) = (store.clone(), wake.subscribe());
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, for_task.clone(), wakes.clone()));
            }
        });
        Self {
            addr,
            store,
            wake,
            _task: AbortOnDropHandle::new(task),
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

    pub fn set_down(&self, down: bool) {
        self.store.lock().down = down;
        self.break_watches();
    }

    /// Number of lists so far.
    pub fn lists(&self) -> u64 {
        self.store.lock().lists
    }
}

async fn serve(mut stream: TcpStream, store: Arc<Mutex<Store>>, mut wakes: watch::Receiver<(u64, u64)>) {
    let mut target = String::new();
    let mut lines = BufReader::new(&mut stream).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        if let Some(rest) = line.strip_prefix("GET ") {
            target = rest.split(' ').next().unwrap().to_owned();
        }
        if line.is_empty() {
            break;
        }
    }
    let breaks = wakes.borrow_and_update().1;
    let url = url::Url::parse(&format!("http://x{target}")).unwrap();
    let query: BTreeMap<_, _> = url.query_pairs().into_owned().collect();
    assert_eq!(query["labelSelector"], "app=vllm");
    assert_eq!(query["fieldSelector"], "spec.nodeName=node-1");
    if store.lock().down {
        let _ = respond(&mut stream, "503 Service Unavailable", &json!({"message": "starting"})).await;
        return;
    }
    let Some(from) = query.get("resourceVersion").filter(|_| query.contains_key("watch")) else {
        let list = {
            let mut store = store.lock();
            store.lists += 1;
            let items: Vec<&Value> = store.pods.values().collect();
            json!({"metadata": {"resourceVersion": store.version.to_string()}, "items": items})
        };
        let _ = respond(&mut stream, "200 OK", &list).await;
        return;
    };
    let mut position: u64 = from.parse().unwrap();
    let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ntransfer-encoding: chunked\r\n\r\n";
    if stream.write_all(head.as_bytes()).await.is_err() {
        return;
    }
    loop {
        let (changes, expired) = {
            let store = store.lock();
            let changes: Vec<(u64, Value)> = store
                .changes
                .range(position + 1..)
                .map(|(n, c)| (*n, c.clone()))
                .collect();
            (changes, position < store.oldest)
        };
        if expired {
            let error = json!({"type": "ERROR", "object": {"kind": "Status", "status": "Failure", "code": 410}});
            let _ = chunk(&mut stream, &error).await;
            return;
        }
        for (version, change) in changes {
            if chunk(&mut stream, &change).await.is_err() {
                return;
            }
            position = version;
        }
        // Without the last chunk, the client sees a broken response.
        if wakes.changed().await.is_err() || wakes.borrow().1 != breaks {
            return;
        }
    }
}

async fn respond(stream: &mut TcpStream, status: &str, body: &Value) -> std::io::Result<()> {
    let body = body.to_string();
    let head = format!(
        "HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
        body.len()
    );
    stream.write_all(format!("{head}{body}").as_bytes()).await
}

async fn chunk(stream: &mut TcpStream, event: &Value) -> std::io::Result<()> {
    let line = format!("{event}\n");
    stream
        .write_all(format!("{:x}\r\n{line}\r\n", line.len()).as_bytes())
        .await
}
