//! Routers and agents keep running while the index gets another history.

use std::path::{Path, PathBuf};
use std::process::Command;

use cairn_testkit::{copy_dir, eventually_blocking, fixture, free_port};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::{CAIRN, RoleProcess, get_json, post, run_json, signal};

const KEY_SEED: &str = "00000000000000a7";

/// Index nodes, two engines with an agent each, and a router.
struct Site {
    nodes: Vec<RoleProcess>,
    addresses: Vec<String>,
    index_program: PathBuf,
    key_seed: &'static str,
    engines: Vec<(String, RoleProcess)>,
    agents: Vec<RoleProcess>,
    router: (String, RoleProcess),
    /// Number of prompts so far. Prompt `n` went to engine `n % 2`.
    prompts: usize,
    folder: tempfile::TempDir,
}

fn prompt(number: usize) -> Value {
    json!({"model": "m", "prompt": vec![10 + number; 65], "max_tokens": 1})
}

fn address() -> String {
    format!("127.0.0.1:{}", free_port())
}

impl Site {
    fn start(nodes: usize) -> Self {
        Self::of_programs(nodes, CAIRN.as_ref(), CAIRN.as_ref())
    }

    fn of_programs(nodes: usize, index: &Path, router: &Path) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let addresses: Vec<String> = (0..nodes).map(|_| address()).collect();
        let urls: Vec<String> = addresses.iter().map(|address| format!("http://{address}")).collect();
        let server = |program: &Path, name, role, more: &str| {
            let listen = address();
            let config = format!("listen = {listen:?}\n{more}");
            let process = RoleProcess::run(Command::new(program), folder.path(), name, role, &config);
            (format!("http://{listen}"), process.unwrap())
        };
        let engine = |name| server(CAIRN.as_ref(), name, "engine", "model = \"m\"\n[timing]\nspeed = 0.0\n");
        let mut site = Self {
            nodes: Vec::new(),
            addresses,
            index_program: index.to_owned(),
            key_seed: KEY_SEED,
            engines: vec![engine("engine-0"), engine("engine-1")],
            agents: Vec::new(),
            router: server(router, "router", "router", &format!("index = {urls:?}\n")),
            prompts: 0,
            folder,
        };
        site.start_index();
        for at in 0..2 {
            let (name, engine) = (format!("agent-{at}"), &site.engines[at].0);
            let config = format!(
                "data_dir = {:?}\nindex = {urls:?}\n[[engine]]\nurl = {engine:?}\n",
                site.path(&name)
            );
            site.agents
                .push(RoleProcess::start(site.folder.path(), &name, "agent", &config));
            site.has_exact_workers(at + 1);
        }
        site.agrees();
        site
    }

    fn path(&self, name: &str) -> String {
        self.folder.path().join(name).display().to_string()
    }

    fn start_index(&mut self) {
        let member = |(id, address)| format!("{{id = {id}, address = {address:?}}}");
        let members = (1..).zip(&self.addresses).map(member).collect::<Vec<_>>().join(", ");
        for (id, address) in (1..).zip(&self.addresses) {
            let config = format!(
                "cluster = \"c\"\nnode_id = {id}\nlisten = {address:?}\ndata_dir = {:?}\nkey_seed = {:?}\nlease_ms = 60000\n\
                 min_free_disk_mib = 0\ninitial_members = [{members}]\n",
                self.path(&format!("data/{id}")),
                self.key_seed
            );
            let program = Command::new(&self.index_program);
            let node = RoleProcess::run(program, self.folder.path(), &format!("index-{id}"), "index", &config);
            self.nodes.push(node.unwrap());
        }
    }

    fn lose_index(&mut self) {
        self.nodes.clear();
        std::fs::remove_dir_all(self.path("data")).unwrap();
    }

    fn save(&self) {
        self.command(&["index", "snapshot", "save", &self.path("backup")]);
    }

    fn restore(&mut self) {
        self.lose_index();
        let (backup, config) = (self.path("backup"), self.path("index-1.toml"));
        run_json(&["index", "snapshot", "restore", &backup, "--config", &config, "--json"]);
        self.start_index();
    }

    /// Runs a command until the index has replied.
    fn command(&self, args: &[&str]) -> Value {
        eventually_blocking(args[0], || {
            let index = ["--json", "--index", &self.addresses[0]];
            let output = Command::new(CAIRN).args(args).args(index).output().unwrap();
            serde_json::from_slice::<Value>(&output.stdout).map_err(|_| output)
        })
    }

    fn router_status(&self) -> Value {
        get_json(&format!("{}/cairn/status", self.router.0))
    }

    /// Commits entries until the log has `entry`.
    fn advance_to(&self, entry: u64, policy: &str) {
        let applied = self.command(&["status"])["members"][0]["applied_index"]
            .as_u64()
            .unwrap();
        for _ in applied..entry {
            self.command(&["policy", "m", policy]);
        }
    }

    /// Takes index and router further than a replaced index gets by itself. Returns the router's entry.
    fn advance(&mut self) -> u64 {
        let entry = |site: &Self| site.router_status()["view"]["applied_index"].as_u64().unwrap();
        self.advance_to(entry(self) + 25, "least-tokens");
        self.agrees();
        entry(self)
    }

    fn has_exact_workers(&self, count: usize) -> Vec<Value> {
        eventually_blocking("the workers are exact", || {
            let workers = self.command(&["status"])["workers"].as_array().unwrap().clone();
            let is_done = workers.len() == count && workers.iter().all(|worker| worker["exact"] == true);
            if is_done { Ok(workers) } else { Err(workers) }
        })
    }

    /// Sends each engine a new prompt. Waits until the router knows where all prompts are, and equals the index.
    fn agrees(&mut self) {
        for (engine, _) in &self.engines {
            assert_eq!(post(&format!("{engine}/v1/completions"), &prompt(self.prompts)).0, 200);
            self.prompts += 1;
        }
        for number in (0..self.prompts).rev() {
            let holder = format!("{}#0", self.engines[number % 2].0);
            eventually_blocking("the router knows the prompt", || {
                let (status, decision) = post(&format!("{}/cairn/explain", self.router.0), &prompt(number));
                assert!(
                    status == 200 || self.prompts == 2,
                    "the router lost its pool: {decision}"
                );
                let candidates = decision["candidates"].as_array().into_iter().flatten();
                let holders = candidates
                    .filter(|each| each["gpu_tokens"] == 64)
                    .map(|each| &each["worker"]);
                (holders.eq([&json!(holder)]), decision)
            });
        }
        eventually_blocking("the view equals the index", || {
            let (view, node) = (
                self.router_status()["view"].take(),
                self.command(&["status"])["members"][0].take(),
            );
            let is_equal = ["applied_index", "digest"]
                .iter()
                .all(|field| view[field] == node[field]);
            (is_equal && view["state"] == "current", format!("{view}, {node}"))
        });
    }

    fn doctor_reports_the_router(&self) -> bool {
        let report = self.command(&["doctor", "--router", &self.router.0]);
        report["findings"].to_string().contains("differs from the index")
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn router_follows_a_restore_and_its_drains() {
    let mut site = Site::start(3);
    site.save();
    site.advance();
    site.restore();
    site.agrees();
    assert!(!site.doctor_reports_the_router());
    site.command(&["drain", &site.engines[0].0]);
    eventually_blocking("the router knows the drain", || {
        site.router_status()["workers"][0]["draining"] == true
    });
    assert_eq!(post(&format!("{}/v1/completions", site.router.0), &prompt(0)).0, 200);
    let last = run_json(&["explain", "--router", &site.router.0, "--last", "--json"]);
    assert_eq!(last["chosen"], format!("{}#0", site.engines[1].0));
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn same_backup_is_restored_behind_and_beyond_the_router() {
    let mut site = Site::start(1);
    site.save();
    for passes_router in [false, false, true] {
        let entry = site.advance();
        if passes_router {
            signal(site.router.1.pid(), Signal::STOP);
        }
        site.restore();
        if passes_router {
            site.advance_to(entry + 5, "kv");
            signal(site.router.1.pid(), Signal::CONT);
        }
        site.agrees();
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn index_is_rebuilt_with_swapped_ids_and_another_seed() {
    let mut site = Site::start(1);
    site.advance();
    // The second agent registers first, and gets the id and incarnation that the first agent had.
    signal(site.agents[0].pid(), Signal::STOP);
    site.lose_index();
    site.start_index();
    let first = site.has_exact_workers(1).remove(0);
    signal(site.agents[0].pid(), Signal::CONT);
    site.agrees();
    let kept = site.has_exact_workers(2).remove(0);
    assert_eq!(
        (&kept["source"], &kept["incarnation"]),
        (&first["source"], &first["incarnation"])
    );
    // The load reports of the older agent must not count as outdated reports of the worker that had the same id.
    let queried = || {
        site.router_status()["savings"]["engines"][0]["queried_tokens"]
            .as_u64()
            .unwrap_or(0)
    };
    let before = queried();
    eventually_blocking("the router counts the first engine's tokens", || {
        post(&format!("{}/v1/completions", site.engines[0].0), &prompt(0));
        queried() > before + 10 * 65
    });
    site.key_seed = "00000000000000b8";
    site.lose_index();
    site.start_index();
    site.agrees();
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn old_data_is_copied_back_and_forced_into_a_new_cluster() {
    let mut site = Site::start(3);
    site.nodes.clear();
    copy_dir(site.path("data"), site.path("copy"));
    site.start_index();
    site.advance();
    site.lose_index();
    copy_dir(site.path("copy"), site.path("data"));
    site.start_index();
    site.agrees();

    // The only node that is left had stopped long before the others.
    site.advance();
    site.lose_index();
    copy_dir(site.path("copy/1"), site.path("data/1"));
    run_json(&[
        "members",
        "force-new-cluster",
        "--config",
        &site.path("index-1.toml"),
        "--json",
    ]);
    site.start_index();
    site.agrees();
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn doctor_reports_a_router_with_another_history() {
    let mut site = Site::start(1);
    site.save();
    let entry = site.advance();
    // The router stays with the first index, and the commands go to a second index.
    let _first = site.nodes.pop();
    site.addresses = vec![address()];
    let config = format!(
        "cluster = \"c\"\nlisten = {:?}\ndata_dir = {:?}\nmin_free_disk_mib = 0\n",
        site.addresses[0],
        site.path("second")
    );
    let file = site.path("second.toml");
    std::fs::write(&file, &config).unwrap();
    run_json(&[
        "index",
        "snapshot",
        "restore",
        &site.path("backup"),
        "--config",
        &file,
        "--json",
    ]);
    let _second = RoleProcess::start(site.folder.path(), "second", "index", &config);
    for reached in [entry - 5, entry, entry + 5] {
        site.advance_to(reached, "kv");
        assert!(
            site.doctor_reports_the_router(),
            "index at {reached}, router at {entry}"
        );
    }
}

#[test]
#[ignore = "needs releases"]
fn restore_works_with_the_last_release_needs_releases() {
    let released = fixture("CAIRN_RELEASES").join("cairn-fcffbd0");
    let this = PathBuf::from(CAIRN);
    for (index, router) in [(&released, &this), (&this, &released)] {
        let mut site = Site::of_programs(1, index, router);
        site.save();
        site.advance();
        site.restore();
        site.agrees();
    }
}
