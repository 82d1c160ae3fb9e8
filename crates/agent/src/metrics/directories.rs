//! The metrics of directories.

use cairn_telemetry::SharedRegistry;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Label {
    directory: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct TroubleLabel {
    directory: String,
    trouble: &'static str,
}

/// The metrics of all directories; cheap to clone.
#[derive(Clone, Default)]
pub struct DirectoryMetrics {
    bytes: Family<Label, Gauge>,
    deleted_files: Family<Label, Counter>,
    dropped_prompts: Family<Label, Counter>,
    troubles: Family<TroubleLabel, Gauge>,
}

/// The metrics of one directory.
pub(crate) struct OfDirectory {
    pub(crate) bytes: Gauge,
    pub(crate) deleted_files: Counter,
    pub(crate) dropped_prompts: Counter,
}

impl DirectoryMetrics {
    pub(crate) fn register(&self, registry: &SharedRegistry) {
        registry.with(|r| {
            r.register(
                "cairn_agent_directory_bytes",
                "Size of the KV files in a directory that this agent sweeps",
                self.bytes.clone(),
            );
            r.register(
                "cairn_agent_directory_deleted_files",
                "KV files deleted to keep a directory within its size",
                self.deleted_files.clone(),
            );
            r.register(
                "cairn_agent_directory_dropped_prompts",
                "Prompts whose use of a directory wasn't counted, because too many waited",
                self.dropped_prompts.clone(),
            );
            r.register(
                "cairn_agent_directory_trouble",
                "1 while a directory has this problem",
                self.troubles.clone(),
            );
        });
    }

    pub(crate) fn set_trouble(&self, directory: &str, trouble: &'static str, is_present: bool) {
        let label = TroubleLabel {
            directory: directory.to_owned(),
            trouble,
        };
        self.troubles.get_or_create(&label).set(is_present.into());
    }

    pub(crate) fn of(&self, directory: &str) -> OfDirectory {
        let directory = directory.to_owned();
        let label = Label { directory };
        OfDirectory {
            bytes: self.bytes.get_or_create(&label).clone(),
            deleted_files: self.deleted_files.get_or_create(&label).clone(),
            dropped_prompts: self.dropped_prompts.get_or_create(&label).clone(),
        }
    }
}
