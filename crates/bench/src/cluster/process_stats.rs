//! What processes use: CPU time, memory and disk. How busy the machine is.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::param::clock_ticks_per_second;
use rustix::time::{ClockId, clock_gettime};

/// Pause between two calibration loops, and between two samples of memory use.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(25);
/// Iterations of the calibration loop: about a millisecond.
const CALIBRATION_ITERATIONS: u64 = 500_000;

/// CPU time of all threads of a process; zero if unavailable.
pub fn cpu_of(pid: u32) -> Duration {
    let line = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // Fields 14 and 15 are user and system time in clock ticks. Field 2, the name in parentheses, may contain spaces.
    let fields = line.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace();
    let ticks: u64 = fields
        .skip(11)
        .take(2)
        .filter_map(|field| field.parse::<u64>().ok())
        .sum();
    Duration::from_secs_f64(ticks as f64 / clock_ticks_per_second() as f64)
}

/// CPU time of the calling thread.
pub fn thread_cpu() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// A thread that runs a fixed loop again and again, and compares wall time with CPU time.
pub struct Slowdown {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<f64>,
}

impl Slowdown {
    /// Starts the thread.
    pub fn start() -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let (mut wall, mut cpu) = (Duration::ZERO, Duration::ZERO);
            while !stopped.load(Ordering::Relaxed) {
                let (start, cpu_start) = (Instant::now(), thread_cpu());
                let result = (0..CALIBRATION_ITERATIONS).fold(0x9e37_79b9_7f4a_7c15u64, |x, i| {
                    (x ^ i).wrapping_mul(0xbf58_476d_1ce4_e5b9).rotate_left(17)
                });
                std::hint::black_box(result);
                wall += start.elapsed();
                cpu += thread_cpu().saturating_sub(cpu_start);
                std::thread::sleep(SAMPLE_INTERVAL);
            }
            wall.as_secs_f64() / cpu.as_secs_f64().max(1e-9)
        });
        Self { stop, thread }
    }

    /// Stops the thread; returns wall time divided by CPU time, 1 on an idle machine.
    pub fn stop(self) -> f64 {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap_or(1.0)
    }
}

/// Resident memory of a process, plus the pages that child processes copied; 0 if unavailable.
pub fn memory_bytes(pid: u32) -> u64 {
    let own = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let mut kib = field_kib(&own, "VmRSS:");
    for task in std::fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten()
    {
        let children = std::fs::read_to_string(task.path().join("children")).unwrap_or_default();
        for child in children.split_whitespace() {
            let maps = std::fs::read_to_string(format!("/proc/{child}/smaps_rollup")).unwrap_or_default();
            kib += field_kib(&maps, "Private_Dirty:");
        }
    }
    kib << 10
}

/// Size of the files below `dir`. Files that are deleted meanwhile don't count.
pub fn disk_bytes(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| Some((entry.path(), entry.metadata().ok()?)))
        .map(|(path, file)| if file.is_dir() { disk_bytes(&path) } else { file.len() })
        .sum()
}

fn field_kib(text: &str, name: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|rest| rest.split_whitespace().next()?.parse().ok())
        .unwrap_or(0)
}

/// Runs `work` and returns the result, with the highest memory use of a process meanwhile relative to before.
pub async fn memory_growth<T>(pid: u32, work: impl Future<Output = T>) -> (T, f64) {
    let before = memory_bytes(pid).max(1);
    let stop = Arc::new(AtomicBool::new(false));
    let stopped = stop.clone();
    let sampling = tokio::task::spawn_blocking(move || {
        let mut highest = before;
        while !stopped.load(Ordering::Relaxed) {
            highest = highest.max(memory_bytes(pid));
            std::thread::sleep(SAMPLE_INTERVAL);
        }
        highest
    });
    let result = work.await;
    stop.store(true, Ordering::Relaxed);
    let highest = sampling.await.unwrap_or(before);
    (result, highest as f64 / before as f64)
}
