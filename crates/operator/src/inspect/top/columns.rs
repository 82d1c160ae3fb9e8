//! The columns of the table: texts and sort order.

use std::cmp::Ordering;

use cairn_router::pages::fleet::Worker;
use clap::ValueEnum;

use super::fleet::percent;

/// A column. The order is that of the table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum)]
pub enum Column {
    /// The engine's URL and the rank.
    Worker,
    /// Whether the worker takes requests.
    State,
    /// The worker's pool.
    Pool,
    /// The worker's role.
    Role,
    /// Requests from all routers.
    InFlight,
    /// Requests without a first token.
    Waiting,
    /// KV cache used by running requests.
    KvInUse,
    /// Cached tokens in GPU memory.
    GpuCache,
    /// Cached tokens in CPU memory.
    CpuCache,
    /// Cached tokens in shared storage.
    Shared,
    /// Whether the index knows the caches exactly.
    CacheData,
}

impl Column {
    /// All columns, from left to right.
    pub const ALL: [Self; 11] = [
        Self::Worker,
        Self::State,
        Self::Pool,
        Self::Role,
        Self::InFlight,
        Self::Waiting,
        Self::KvInUse,
        Self::GpuCache,
        Self::CpuCache,
        Self::Shared,
        Self::CacheData,
    ];

    /// All columns, the most important first. A narrow terminal has no space for the last columns.
    pub const BY_IMPORTANCE: [Self; 11] = [
        Self::Worker,
        Self::State,
        Self::InFlight,
        Self::Waiting,
        Self::GpuCache,
        Self::CacheData,
        Self::KvInUse,
        Self::Pool,
        Self::CpuCache,
        Self::Shared,
        Self::Role,
    ];

    /// The column's heading.
    pub fn title(self) -> &'static str {
        match self {
            Self::Worker => "WORKER",
            Self::State => "STATE",
            Self::Pool => "POOL",
            Self::Role => "ROLE",
            Self::InFlight => "IN FLIGHT",
            Self::Waiting => "WAITING",
            Self::KvInUse => "KV IN USE",
            Self::GpuCache => "GPU CACHE",
            Self::CpuCache => "CPU CACHE",
            Self::Shared => "SHARED",
            Self::CacheData => "CACHE DATA",
        }
    }

    /// Whether the column is numeric. Numbers are right-aligned and sorted in descending order.
    pub fn is_number(self) -> bool {
        match self {
            Self::Worker | Self::State | Self::Pool | Self::Role | Self::CacheData => false,
            Self::InFlight | Self::Waiting | Self::KvInUse | Self::GpuCache | Self::CpuCache | Self::Shared => true,
        }
    }

    /// The text of a worker's cell.
    pub fn text(self, worker: &Worker) -> String {
        let cached = worker.cached.unwrap_or_default();
        match self {
            Self::Worker => worker.worker.clone(),
            Self::State => worker.state.replace('_', " "),
            Self::Pool => worker.pool.clone(),
            Self::Role => worker.role.clone(),
            Self::InFlight => worker.in_flight.to_string(),
            Self::Waiting => worker.waiting.to_string(),
            Self::KvInUse => worker
                .kv_usage
                .map_or_else(|| "-".to_owned(), |share| percent(share.into())),
            Self::GpuCache => match cached.gpu_capacity_tokens {
                0 => short(cached.gpu_tokens),
                capacity => percent(cached.gpu_tokens as f64 / capacity as f64),
            },
            Self::CpuCache => short(cached.cpu_tokens),
            Self::Shared => short(cached.shared_tokens),
            Self::CacheData => worker.sync_state.replace('_', " "),
        }
    }

    fn number(self, worker: &Worker) -> f64 {
        let number = match self {
            Self::InFlight => Some(worker.in_flight.into()),
            Self::Waiting => Some(worker.waiting.into()),
            Self::KvInUse => worker.kv_usage.map(f64::from),
            // By share where the capacity is known, as in the table.
            Self::GpuCache => worker
                .cached
                .map(|cached| cached.gpu_tokens as f64 / cached.gpu_capacity_tokens.max(1) as f64),
            Self::CpuCache => worker.cached.map(|cached| cached.cpu_tokens as f64),
            Self::Shared => worker.cached.map(|cached| cached.shared_tokens as f64),
            Self::Worker | Self::State | Self::Pool | Self::Role | Self::CacheData => None,
        };
        number.unwrap_or(-1.0)
    }

    /// The order of two workers by this column, then by name.
    pub fn compare(self, a: &Worker, b: &Worker) -> Ordering {
        let order = if self.is_number() {
            self.number(b).total_cmp(&self.number(a))
        } else {
            self.text(a).cmp(&self.text(b))
        };
        order.then_with(|| a.worker.cmp(&b.worker))
    }
}

/// A number of tokens, such as `48K`; `-` if 0.
fn short(tokens: u64) -> String {
    match tokens {
        0 => "-".to_owned(),
        1..1_000 => tokens.to_string(),
        1_000..1_000_000 => format!("{}K", tokens / 1_000),
        _ => format!("{:.1}M", tokens as f64 / 1e6),
    }
}

/// All workers as text, with the titles in the first row.
pub fn table(workers: &[Worker]) -> Vec<Vec<String>> {
    let titles = Column::ALL.map(|column| column.title().to_owned()).to_vec();
    let row = |worker: &Worker| Column::ALL.map(|column| column.text(worker)).to_vec();
    std::iter::once(titles).chain(workers.iter().map(row)).collect()
}
