//! Tokens and certificates are replaced in a cluster under load.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use cairn_net::security::{Caller, Security};
use cairn_proto::v1;
use cairn_testkit::tls::Authority;
use cairn_testkit::{Signal, eventually_blocking, free_port, metric};

use crate::credentials::cluster::{ALL_ROLES, Host, NAMES, admin, agent, index_node, router};
use crate::support::load::Load;
use crate::support::{RoleProcess, get, roles, run_error, signal};

/// Written to a log by each process after reading changed token files.
const READ_AGAIN: &str = "read changed tokens";

/// Calls every node as an operator does, until stopped. Returns the observed Raft terms.
struct Operator {
    stop: Arc<AtomicBool>,
    replies: Arc<AtomicU64>,
    thread: std::thread::JoinHandle<BTreeSet<u64>>,
}

impl Operator {
    fn start(security: Security, ports: Vec<u16>) -> Self {
        let (stop, replies) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (until, count) = (stop.clone(), replies.clone());
        let work = async move {
            let mut nodes: Vec<_> = ports
                .iter()
                .map(|port| admin(&security, Caller::Operator, *port))
                .collect();
            let mut seen = BTreeSet::new();
            while !until.load(Ordering::Relaxed) {
                for node in &mut nodes {
                    let status = node.status(v1::StatusRequest {}).await.unwrap().into_inner();
                    assert_ne!(status.leader, 0, "the index has no leader");
                    let terms = status.members.iter().map(|member| member.term);
                    seen.extend(terms.max());
                    count.fetch_add(1, Ordering::Relaxed);
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            seen
        };
        let runtime = tokio::runtime::Runtime::new().unwrap();
        Self {
            stop,
            replies,
            thread: std::thread::spawn(move || runtime.block_on(work)),
        }
    }

    fn stop(self) -> BTreeSet<u64> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn tokens_and_certificates_rotate_under_load_without_a_failed_call() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let authority = Authority::default();
    let ports = [free_port(), free_port(), free_port()];
    let host = |name: &str, roles: &'static [&'static str]| Host::new(at, name, &authority, roles);
    let nodes = [host("a", ALL_ROLES), host("b", ALL_ROLES), host("c", ALL_ROLES)];
    let (agents, routers, operators) = (host("g", &["agent"]), host("r", &["router"]), host("o", &["operator"]));

    let mut processes: Vec<RoleProcess> = std::thread::scope(|scope| {
        let start = |(id, host): (usize, &Host)| {
            let security = host.security_with_certificate();
            scope.spawn(move || index_node(at, id, &ports, &security))
        };
        let starting: Vec<_> = (1..).zip(&nodes).map(start).collect();
        starting.into_iter().map(|node| node.join().unwrap()).collect()
    });
    let (_engine, engine) = roles::engine(at, "engine", "[timing]\nspeed = 0.0\n");
    processes.push(agent(at, &ports, &engine, &agents.security()));
    processes.push(router(at, &ports, &routers.security()));
    let agent_metrics = format!("http://{}/metrics", processes[3].ready["ops"].as_str().unwrap());
    let router = processes[4].url();
    let router_metrics = format!("{router}/metrics");
    eventually_blocking("the worker is exact and the router has it", || {
        let exact = metric(&get(&agent_metrics).1, "cairn_agent_exact") > 0.0;
        exact && get(&format!("{router}/readyz")).0 == 200
    });
    let disconnections = || {
        let page = get(&router_metrics).1;
        let switches = |labels: &str| metric(&page, &format!("cairn_router_view_switches_total{labels}"));
        // A router also leaves a node that a busy machine hasn't run for a second. Credentials have no part in that.
        let timed = ["silent", "slow", "stale"].map(|reason| switches(&format!("{{reason=\"{reason}\"}}")));
        let timed: f64 = timed.iter().sum();
        println!("the router has left {timed} slow nodes");
        let losses = metric(&get(&agent_metrics).1, "cairn_agent_index_losses_total");
        (losses, switches("") - timed)
    };
    let (before, load) = (disconnections(), Load::start(vec![router.clone()], 20));
    let operator = Operator::start(operators.security(), ports.to_vec());
    eventually_blocking("operators get replies", || operator.replies.load(Ordering::Relaxed) > 6);

    let hosts: Vec<&Host> = nodes.iter().chain([&agents, &routers]).collect();
    for (step, ages) in [&["old", "new"][..], &["new", "old"], &["new"]].into_iter().enumerate() {
        assert_eq!(disconnections(), before, "the agent or the router lost its index node");
        operators.write_tokens(ages);
        for (process, host) in processes.iter().zip(&hosts) {
            host.write_tokens(ages);
            if step == 1 {
                authority.certify(&host.path, NAMES);
            }
            // Without the signal, the process finds the change itself.
            if step != 1 {
                signal(process.pid(), Signal::HUP);
            }
        }
        for (at, process) in processes.iter().enumerate() {
            // The agent and the router have only the authority, which stays.
            let has_new_certificate = step > 0 && at < nodes.len();
            eventually_blocking("the process has read its files again", || {
                let log = process.logged();
                log.matches(READ_AGAIN).count() > step
                    && (!has_new_certificate || log.contains("read changed certificates"))
            });
        }
        let (requests, replies) = (load.succeeded(), operator.replies.load(Ordering::Relaxed));
        eventually_blocking("requests and calls succeed after this step", || {
            let replied = operator.replies.load(Ordering::Relaxed) > replies + 10;
            replied && load.succeeded() > requests + 10
        });
    }
    // The streams that the old tokens have opened end with them, and are opened again.
    eventually_blocking("both have connected again, once", || {
        disconnections() == (before.0 + 1.0, before.1 + 1.0)
            && metric(&get(&agent_metrics).1, "cairn_agent_exact") > 0.0
    });
    let summary = load.stop();
    assert!(summary.failures.is_empty() && summary.retried == 0, "{summary:?}");
    let terms = operator.stop();
    assert_eq!(terms.len(), 1, "there was an election: {terms:?}");

    operators.write_tokens(&["old"]);
    let error = operators.operate(run_error, &["status", "--index", &format!("127.0.0.1:{}", ports[0])]);
    assert!(error.contains("wrong token"), "{error}");
    for process in &processes {
        assert!(
            !process.logged().contains("-token-of-the-"),
            "{:?} contains a token",
            process.log
        );
    }
}
