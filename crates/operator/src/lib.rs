//! The commands with which operators inspect and change a running fleet.
//!
//! - `inspect` has the short commands, and the addresses and credentials that all commands use.
//! - `apply` stores the cluster's configuration, and `history` shows what operators have changed.
//! - `config` writes the files of a cluster on several hosts.
//! - `doctor` checks a fleet for faults.
//! - `index` saves and restores the index.
//! - `record` writes the requests of routers as a trace.
//! - `survey` reads the KV events of engines that Cairn doesn't serve yet.
//! - `trial` lets Cairn and another router take turns on one fleet.

mod apply;
mod author;
mod client_changes;
mod config;
mod doctor;
mod history;
mod index;
mod inspect;
mod period;
mod record;
mod survey;
mod trial;

pub use apply::{ApplyArgs, run as apply};
pub use config::{ConfigArgs, run as config};
pub use doctor::{DoctorArgs, run as doctor};
pub use history::{HistoryArgs, run as history};
pub use index::{IndexArgs, run as index};
pub use inspect::drain::{DrainArgs, run as drain};
pub use inspect::explain::{ExplainArgs, run as explain};
pub use inspect::members::{MembersArgs, run as members};
pub use inspect::policy::{PolicyArgs, run as policy};
pub use inspect::report::{ReportArgs, run as report};
pub use inspect::retire::{RetireArgs, run as retire};
pub use inspect::status::{StatusArgs, run as status};
pub use inspect::top::{TopArgs, run as top};
pub use record::{RecordArgs, run as record};
pub use survey::{SurveyArgs, run as survey};
pub use trial::{TrialArgs, run as trial};
