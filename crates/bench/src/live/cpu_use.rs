//! How busy the machine's CPUs are while something is measured.

use std::future::Future;
use std::time::Duration;

use anyhow::Context;

/// Interval of the samples.
const INTERVAL: Duration = Duration::from_secs(1);
/// If the CPUs are busier than this in a tenth of the time, processes wait for a CPU and TTFT includes that wait.
const TOO_BUSY: f64 = 0.8;

/// Share of the time that the CPUs are busy, in each interval. Time that a virtual machine waits for its host counts as busy.
#[derive(Debug, Default)]
pub struct CpuUse(Vec<f64>);

impl CpuUse {
    /// Adds the intervals of another run.
    pub fn merge(&mut self, other: CpuUse) {
        self.0.extend(other.0);
    }

    /// Mean over all intervals.
    pub fn mean(&self) -> f64 {
        self.0.iter().sum::<f64>() / self.0.len().max(1) as f64
    }

    /// The share that a tenth of the intervals reach.
    pub fn busiest_tenth(&self) -> f64 {
        cairn_numbers::quantile(self.0.iter().copied(), 0.9).unwrap_or_default()
    }

    /// Whether the results are unreliable because processes waited for a CPU.
    pub fn is_too_high(&self) -> bool {
        self.busiest_tenth() > TOO_BUSY
    }
}

/// Runs `work` and measures the CPUs meanwhile.
pub async fn during<T>(work: impl Future<Output = T>) -> anyhow::Result<(T, CpuUse)> {
    let mut work = std::pin::pin!(work);
    let mut used = CpuUse::default();
    let mut before = times()?;
    loop {
        let finished = tokio::time::timeout(INTERVAL, work.as_mut()).await;
        let now = times()?;
        let (busy, total) = (now.0.saturating_sub(before.0), now.1.saturating_sub(before.1));
        if total > 0 {
            used.0.push(busy as f64 / total as f64);
        }
        before = now;
        if let Ok(result) = finished {
            return Ok((result, used));
        }
    }
}

/// Busy time and total time of all CPUs since boot, in clock ticks.
fn times() -> anyhow::Result<(u64, u64)> {
    let text = std::fs::read_to_string("/proc/stat").context("cannot read the CPU times in /proc/stat")?;
    parse(&text).context("/proc/stat has no CPU times")
}

fn parse(text: &str) -> Option<(u64, u64)> {
    // user, nice, system, idle, iowait, irq, softirq, steal; guest times are part of user and nice.
    let fields: Vec<u64> = text
        .lines()
        .next()?
        .strip_prefix("cpu ")?
        .split_whitespace()
        .take(8)
        .map(|field| field.parse().ok())
        .collect::<Option<_>>()?;
    let total = fields.iter().sum::<u64>();
    Some((total - fields.get(3)? - fields.get(4)?, total))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_and_waiting_for_disks_are_not_busy() {
        let text = "cpu  100 10 50 800 40 0 5 15 7 0\ncpu0 1 1 1 1 1 1 1 1 1 1\n";
        assert_eq!(parse(text), Some((180, 1_020)));
        assert_eq!(parse("intr 1 2 3"), None);
    }

    #[test]
    fn a_tenth_of_busy_seconds_is_too_much() {
        let mut used = CpuUse(vec![0.4; 19]);
        used.merge(CpuUse(vec![0.99]));
        assert!(!used.is_too_high());
        used.merge(CpuUse(vec![0.99; 2]));
        assert!(used.is_too_high());
    }
}
