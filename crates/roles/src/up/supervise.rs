//! Starts all processes in order, restarts processes that exit, and stops all in reverse order.

use std::future::Future;
use std::pin::Pin;
use std::time::{Duration, Instant};

use anyhow::Context;
use cairn_cli::output;
use cairn_cli::role_process::{RoleProcess, RoleSpec, log_tail};
use futures::stream::{FuturesUnordered, StreamExt};

use super::hints::Hints;
use super::plan::Plan;
use super::{load, report, tier};
use crate::signals::ShutdownSignals;

/// Time that each process has for a graceful shutdown: the 30 s that a role gives open streams, and 5 s for everything
/// else. A second signal skips the wait.
const STOP_GRACE: Duration = Duration::from_secs(35);
/// Pause before a process that exited is started again.
const RESTART_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of restarts of one process within [`RESTART_WINDOW`]; one more stops the whole cluster.
const RESTARTS_MAX: usize = 10;
/// Period over which restarts are counted for [`RESTARTS_MAX`].
const RESTART_WINDOW: Duration = Duration::from_secs(60);

type Watch = Pin<Box<dyn Future<Output = (usize, anyhow::Result<RoleProcess>)>>>;

/// A shutdown request during startup: reported as an error, although nothing failed.
#[derive(Debug)]
struct Interrupted {
    signal: &'static str,
    before: &'static str,
}

impl std::fmt::Display for Interrupted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "received {} before the cluster was {}", self.signal, self.before)
    }
}

impl std::error::Error for Interrupted {}

/// Runs the cluster until a shutdown request. A temporary data directory is kept only after a failure.
pub async fn run(plan: Plan, json: bool) -> anyhow::Result<()> {
    let outcome = serve(&plan, json).await;
    match &outcome {
        Err(error) if !error.is::<Interrupted>() => plan.keep(),
        Ok(()) | Err(_) => plan.clean_up(),
    }
    outcome
}

async fn serve(plan: &Plan, json: bool) -> anyhow::Result<()> {
    let mut signals = ShutdownSignals::listen(false).context("cannot install signal handlers")?;
    let begun = Instant::now();
    let outcome = tokio::select! {
        up = start_all(plan) => up,
        signal = signals.next() => Err(Interrupted { signal, before: "started" }.into()),
    };
    let processes = outcome?;
    let (model, hit) = tokio::select! {
        ready = prepare(plan, &processes) => ready?,
        signal = signals.next() => {
            stop_all(processes.into_iter().map(Some).collect()).await;
            let before = "ready";
            return Err(Interrupted { signal, before }.into());
        }
    };
    let key_file = plan.tenant_key_file(&model);
    let load = plan
        .load
        .as_ref()
        .map(|load| load.start(&plan.router_urls(), &model, key_file));
    let load = load.transpose()?;
    let hints = Hints::new(plan, &model, hit.as_deref())?;
    report::print(plan, &processes, &hints, begun.elapsed(), json);
    keep_alive(processes, load, &mut signals).await
}

/// Waits until the routers serve. Returns the model's name, and the story of a hit if simulated engines have a tier.
async fn prepare(plan: &Plan, processes: &[RoleProcess]) -> anyhow::Result<(String, Option<String>)> {
    if let Some(file) = &plan.applied {
        file.apply(plan).await?;
    }
    report::wait_until_serving(plan, processes).await?;
    let model = report::served_model(plan).await;
    // Each tenant has its own files, and only its key could ask for them.
    if !plan.simulated || plan.tier.is_none() || plan.has_tenants {
        return Ok((model, None));
    }
    let hit = tier::show_hit(plan, &model).await?;
    report::wait_until_serving(plan, processes).await?;
    Ok((model, Some(hit)))
}

async fn start_all(plan: &Plan) -> anyhow::Result<Vec<RoleProcess>> {
    let mut running = Vec::new();
    // The processes of a stage start in parallel: index nodes need each other to elect a leader.
    for stage in plan.stages() {
        let started = futures::future::join_all(stage.into_iter().map(RoleProcess::start)).await;
        for process in started {
            running.push(process?);
        }
    }
    Ok(running)
}

/// Restarts processes that exit, until a shutdown request or until a process exits too often.
async fn keep_alive(
    processes: Vec<RoleProcess>,
    load: Option<load::Running>,
    signals: &mut ShutdownSignals,
) -> anyhow::Result<()> {
    let load = load.map(|load| tokio::spawn(load.watch()));
    let mut restarts: Vec<Vec<Instant>> = vec![Vec::new(); processes.len()];
    let stopping = tokio_util::sync::CancellationToken::new();
    let mut watches: FuturesUnordered<Watch> = FuturesUnordered::new();
    for (slot, process) in processes.into_iter().enumerate() {
        watches.push(Box::pin(watch(slot, process, stopping.clone())));
    }
    let outcome = loop {
        tokio::select! {
            signal = signals.next() => {
                output::note(format!("received {signal}; stopping the cluster"));
                break Ok(());
            }
            Some((slot, restarted)) = watches.next() => {
                let process = match restarted {
                    Ok(process) => process,
                    Err(error) => break Err(error),
                };
                let recent = &mut restarts[slot];
                recent.retain(|at| at.elapsed() < RESTART_WINDOW);
                recent.push(Instant::now());
                if recent.len() > RESTARTS_MAX {
                    let error = anyhow::anyhow!(
                        "{} exited {} times within {RESTART_WINDOW:?}:\n{}",
                        process.spec.name,
                        recent.len(),
                        log_tail(&process.spec.log)
                    );
                    watches.push(Box::pin(watch(slot, process, stopping.clone())));
                    break Err(error);
                }
                output::note(format!("{} was restarted (pid {})", process.spec.name, process.pid().unwrap_or_default()));
                watches.push(Box::pin(watch(slot, process, stopping.clone())));
            }
        }
    };
    // Routers wait for open streams, so the load ends first.
    if let Some(task) = load {
        task.abort();
    }
    stopping.cancel();
    let mut left: Vec<Option<RoleProcess>> = (0..restarts.len()).map(|_| None).collect();
    while let Some((slot, process)) = watches.next().await {
        if let Ok(process) = process {
            left[slot] = Some(process);
        }
    }
    let force = async { signals.next().await };
    tokio::select! {
        () = stop_all(left) => {}
        signal = force => output::note(format!("received {signal} again; killing the remaining processes")),
    }
    outcome
}

/// Waits until the process exits and returns the replacement, or returns the process itself once `stopping` is set.
async fn watch(
    slot: usize,
    mut process: RoleProcess,
    stopping: tokio_util::sync::CancellationToken,
) -> (usize, anyhow::Result<RoleProcess>) {
    let status = tokio::select! {
        status = process.exited() => status,
        () = stopping.cancelled() => return (slot, Ok(process)),
    };
    output::note(format!("{} exited ({status}); restarting it", process.spec.name));
    let spec: RoleSpec = process.spec.clone();
    drop(process);
    tokio::select! {
        () = tokio::time::sleep(RESTART_DELAY) => {}
        () = stopping.cancelled() => return (slot, Err(anyhow::anyhow!("{} was not running at shutdown", spec.name))),
    }
    (slot, RoleProcess::start(spec).await)
}

/// Stops routers first and engines last; processes of one role stop in parallel.
async fn stop_all(mut processes: Vec<Option<RoleProcess>>) {
    for role in ["router", "agent", "index", "engine"] {
        let same_role: Vec<RoleProcess> = processes
            .iter_mut()
            .filter_map(|slot| slot.take_if(|process| process.spec.role == role))
            .collect();
        futures::future::join_all(same_role.into_iter().map(|process| async move {
            let name = process.spec.name.clone();
            if !process.stop(STOP_GRACE).await {
                output::note(format!("{name} did not exit within {STOP_GRACE:?} and was killed"));
            }
        }))
        .await;
    }
}
