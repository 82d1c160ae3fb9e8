//! Kills a member at every step of building, receiving, installing and publishing a snapshot and of purging the log.
//!
//! A step is a system call that changes a file. After each kill the member must start again, twice, and reach the state
//! of the other members. `CAIRN_SNAPSHOT_CRASH_STEPS=all` tests every step; by default a fixed random selection is
//! tested. `CAIRN_CRASH_ROUNDS` is the least number of kills, with further random selections if a single selection
//! isn't enough.
#![cfg(target_os = "linux")]

mod socket;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairn_index::{Incarnation, RegisterOutcome, Reply, codec};
use cairn_raft_store::{Consensus, DiskLimits, Options, Peer, Retention};
use cairn_testkit::{Process, env_or, eventually, fixture};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::harness::Nobody;
use crate::{commands, syscall_shim};

/// Environment variables of the child: the directory of the group, and the step at which the child is killed.
const DIR: &str = "CAIRN_TEST_CRASH_DIR";
const STEP: &str = "CAIRN_TEST_CRASH_STEP";
/// The member that is killed.
const VICTIM: u64 = 3;
/// More entries than a snapshot needs, so that the log before is purged.
const WRITES: u64 = 45;

fn socket(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("{id}.socket"))
}

async fn start(dir: &Path, id: u64) -> Consensus {
    // The victim must not become the leader: only the other members propose commands.
    let election = if id == VICTIM { 60_000 } else { 1_500 };
    let options = Options {
        heartbeat: Duration::from_millis(50),
        election: Duration::from_millis(election),
        disk: DiskLimits {
            free_bytes_min: 0,
            quota_bytes: None,
        },
        retention: Retention {
            snapshot_after_entries: 20,
            keep_log_for: Duration::ZERO,
            check_every: Duration::from_millis(20),
            ..Retention::default()
        },
        ..Options::new(dir.join(id.to_string()), "c", id, 100 + id)
    };
    let member = Consensus::open(options, Arc::new(socket::Sockets), Arc::new(Nobody));
    let member = member.await.unwrap();
    socket::serve(member.clone(), &socket(dir, id));
    member
}

/// The body of the child: runs the victim until killed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "other tests start it"]
async fn child_process() {
    let dir = fixture(DIR);
    let data = dir.join(VICTIM.to_string());
    std::fs::create_dir_all(&data).unwrap();
    syscall_shim::enable(&data);
    if let Ok(step) = std::env::var(STEP) {
        syscall_shim::kill_after(step.parse().unwrap(), "snapshots/");
    }

    let _member = start(&dir, VICTIM).await;
    std::future::pending::<()>().await;
}

fn start_victim(dir: &Path, step: Option<u32>) -> Process {
    let mut command = cairn_testkit::child_process(module_path!());
    command.env(DIR, dir).envs(step.map(|step| (STEP, step.to_string())));
    Process::spawn(command.stdout(Stdio::null()))
}

struct Group {
    dir: tempfile::TempDir,
    members: Vec<Consensus>,
    incarnation: Incarnation,
    seq: u64,
}

impl Group {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let members = vec![start(dir.path(), 1).await, start(dir.path(), 2).await];
        let peer = |id| Peer {
            address: socket(dir.path(), id).display().to_string(),
            store: 100 + id,
        };
        let peers = (1..=VICTIM).map(|id| (id, peer(id))).collect();
        members[0].initialise(peers).await.unwrap();
        let mut group = Self {
            dir,
            members,
            incarnation: Incarnation(0),
            seq: 0,
        };
        match group.commit(&commands::registration()).await {
            Reply::Register(RegisterOutcome::Registered { incarnation, .. }) => group.incarnation = incarnation,
            other => panic!("{other:?}"),
        }
        group
    }

    async fn commit(&self, command: &cairn_index::Command) -> Reply {
        let bytes = Bytes::from(codec::encode_command(command));
        eventually("a write commits", async || {
            let leaders = self.members.iter().filter(|member| member.view().leads);
            let leader = leaders.max_by_key(|member| member.view().term)?;
            Some(leader.propose(bytes.clone()).await.unwrap().wait().await.ok()?.reply)
        })
        .await
    }

    async fn write(&mut self, count: u64) {
        for _ in 0..count {
            self.seq += 1;
            let batch = commands::next_batch(self.incarnation, self.seq);
            self.commit(&batch).await;
        }
    }

    /// Waits until the victim has the state of the other members. Returns `false` if the victim was killed before.
    async fn victim_catches_up(&self, victim: &mut Process) -> bool {
        let address = socket(self.dir.path(), VICTIM).display().to_string();
        eventually("the member catches up", async || {
            let states = self
                .members
                .iter()
                .map(|member| member.read(|s| (s.applied().0, s.digest().0)));
            let newest = states.max().unwrap();
            match socket::status(&address).await {
                Ok(state) if state == newest => return Some(true),
                Ok((applied, digest)) => assert!(applied != newest.0 || digest == newest.1, "the digests differ"),
                Err(_) if victim.try_wait().unwrap().is_some() => return Some(false),
                Err(_) => {}
            }
            None
        })
        .await
    }

    /// Starts the victim twice. Writes in between show records that should have been purged: the second start finds a
    /// gap.
    async fn check_restarts(&mut self, what: &str) {
        for start in ["first", "second"] {
            let mut victim = start_victim(self.dir.path(), None);
            let caught_up = self.victim_catches_up(&mut victim).await;
            assert!(caught_up, "the member fails at the {start} start {what}");
            self.write(3).await;
            assert!(self.victim_catches_up(&mut victim).await, "the member fails {what}");
        }
    }
}

/// Runs `scenario` with the kill at one step after the other, until the victim survives.
async fn kill_at_each_step(scenario: &str, behind: bool) {
    let all = std::env::var("CAIRN_SNAPSHOT_CRASH_STEPS").is_ok_and(|steps| steps == "all");
    // A slow victim can outlive the time in which the test waits for the next step.
    let rounds: u32 = env_or("CAIRN_CRASH_ROUNDS", 3);
    let mut rng = SmallRng::seed_from_u64(11);
    let mut group = Group::start().await;
    group.check_restarts("before any kill").await;
    let (mut step, mut kills, mut survivals) = (0, 0, 0);
    loop {
        if behind {
            // The log is purged before the victim starts, so that the victim needs a snapshot.
            group.write(WRITES).await;
        }
        let mut victim = start_victim(group.dir.path(), Some(step));
        if !behind {
            // The victim builds a snapshot locally.
            group.victim_catches_up(&mut victim).await;
            group.write(WRITES).await;
        }
        let mut survived = group.victim_catches_up(&mut victim).await;
        // A purge or the build can follow after the last entry was applied.
        let begun = Instant::now();
        while survived && begun.elapsed() < Duration::from_millis(300) {
            survived = victim.try_wait().unwrap().is_none();
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        drop(victim);
        group
            .check_restarts(&format!("after a kill at step {step} of {scenario}"))
            .await;
        if survived && kills >= rounds {
            break;
        }
        if survived {
            survivals += 1;
            assert!(survivals < 20 + rounds, "the victim was killed only {kills} times");
            step = rng.random_range(0..8);
            continue;
        }
        kills += 1;
        // The first steps write and publish the snapshot; most of the later steps are writes to the log.
        step += if all { 1 } else { 1 + rng.random_range(0..=step / 2) };
    }
    eprintln!("{scenario}: {kills} kills, {step} steps");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn member_killed_while_it_receives_a_snapshot_starts_again() {
    kill_at_each_step("receiving a snapshot", true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn member_killed_while_it_builds_a_snapshot_starts_again() {
    kill_at_each_step("building a snapshot", false).await;
}
